"""Rolls the core back at random under a real bridge and edge, and plants bugs that must be found."""

from __future__ import annotations

from unittest.mock import patch

import pytest

from tests.simulator.campaign import replay_command
from tests.simulator.invariants import Violation
from tests.simulator.resend_seeds import ACCOUNTED, COMPLETE, ONCE, TRUE_LOSS, run_resend_seed
from tidegate_edge.event_log.recovery import epochs
from tidegate_edge.event_log.resend import repair
from tidegate_edge.uplink import missing_events
from tidegate_edge.uplink.checks import Checks

pytestmark = pytest.mark.slow

SEEDS_MAX = 20
LONG_SEEDS = (*range(1, 8), 26, 104, 1074, 1124, 1410, 1416)


def verdicts_are_ignored():
    real = Checks._judge
    return patch.object(Checks, "_judge", lambda self, name, asked, _verdict: real(self, name, asked, None))


def losses_get_no_record():
    return patch.object(repair, "_record_loss", lambda *_, **__: None)


def events_that_the_core_has_are_resent_too():
    return patch.object(epochs, "covered", lambda *_: set())


def kept_events_are_reported_as_lost():
    return patch.object(missing_events, "count_kept", lambda *_: 0)


MUTANTS = {
    verdicts_are_ignored: (COMPLETE,),
    losses_get_no_record: (COMPLETE, ACCOUNTED),
    events_that_the_core_has_are_resent_too: (ONCE,),
    kept_events_are_reported_as_lost: (TRUE_LOSS,),
}


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in LONG_SEEDS)])
def test_every_acknowledged_event_is_in_the_stream_once_or_in_a_loss_record(seed) -> None:
    try:
        run = run_resend_seed(seed)
    except AssertionError as error:
        error.add_note(f"to see it again: {replay_command('resend', seed)}")
        raise
    assert run.happened["core_ready"] > 1


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.__name__)
def test_a_planted_bug_is_found(mutant) -> None:
    with mutant():
        for seed in range(SEEDS_MAX):
            try:
                run_resend_seed(seed)
            except Violation as violation:
                if violation.invariant in MUTANTS[mutant]:
                    return
    pytest.fail(f"{mutant.__name__} was not found by {SEEDS_MAX} seeds")
