"""Rolls the core back at random under a real bridge and edge, and plants bugs that must be found."""

from collections import Counter
from unittest.mock import patch

import pytest

from tests.simulator.campaign import run_seed
from tests.simulator.invariants import Violation
from tests.simulator.resend_seeds import ACCOUNTED, COMPLETE, ONCE, TRUE_LOSS, run_resend_seed
from tidegate_edge.event_log.recovery import epochs
from tidegate_edge.event_log.resend import repair
from tidegate_edge.uplink import missing_events
from tidegate_edge.uplink.checks import Checks

pytestmark = pytest.mark.slow

SEEDS_MAX = 20
SCENARIOS = {
    (0, 2, 3): {
        "core returns to a snapshot",
        "core returns to a backup",
        "bridge outlives the core",
        "bridge restarts with the core",
    },
    (1, 5, 7): {
        "core returns to an empty disk",
        "edge restore",
        "rollback with the edge",
        "core crash",
        "bridge crash",
        "event_log.appends_wait",
        "events in loss records",
    },
    (4, 104): {"core returns to a newer state after an older one"},
    (6, 11, 26): {
        "core returns while the edge resends",
        "edge stops while the edge resends",
        "edge is restored while the edge resends",
    },
    (1074, 1124, 1410, 1416): {"operator releases withheld events"},
}
"""The fixed seeds, and what must happen in at least one seed of each group.

A seed fixes the faults, but the product's timing decides whether one interrupts a resend. So at least two seeds of a
group reach each such scenario. `python -m tests.simulator --level resend --seed N` prints what happens in a seed.
"""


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


@pytest.mark.parametrize("seeds", SCENARIOS, ids=lambda seeds: "-".join(map(str, seeds)))
def test_every_acknowledged_event_is_in_the_stream_once_or_in_a_loss_record(seeds) -> None:
    happened = sum((run_seed("resend", seed).happened for seed in seeds), Counter())
    assert SCENARIOS[seeds] - happened.keys() == set()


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
