"""Runs an edge with all its policies through bad days, and plants bugs that must be found."""

from collections import Counter
from unittest.mock import AsyncMock, patch

import pytest

from tests.simulator.campaign import run_seed
from tests.simulator.edge_seeds import (
    ACCOUNTED,
    ALARMS_PASS,
    LAST_VALUE,
    ONCE_IN_ORDER,
    UNUSABLE,
    USABLE,
    run_edge_seed,
)
from tests.simulator.invariants import Violation
from tidegate_broker.connections.waiting import WaitingEvents
from tidegate_edge.devices.broker_store import BrokerStore
from tidegate_edge.event_log.room import Room
from tidegate_edge.event_log.transaction import Transaction
from tidegate_edge.uplink.window import Window

pytestmark = pytest.mark.slow

SEEDS_MAX = 40
SEEDS = range(10)
SCENARIOS = {
    *("crash", "power cut", "clean stop", "clock step", "hub reconnects", "event_log.appends_wait"),
    *(f"link {weather.name}" for weather in (*USABLE, *UNUSABLE)),
    *("loss backlog full", "loss expired", "loss rate limit"),
}
"""What must happen in at least one of the seeds."""


def all_streams_wait_for_the_last_one_to_get_a_producer_id():
    real = Window._streams_for_new_producer

    def streams(self):
        return frozenset() if any(one.batch_sets for one in self._streams.values()) else real(self)

    return patch.object(Window, "_streams_for_new_producer", streams)


def higher_priorities_have_no_room_of_their_own():
    return patch.object(Room, "rank", lambda *_: 0)


def held_events_are_never_released():
    return patch.object(BrokerStore, "release_held", AsyncMock())


def drops_get_no_loss_record():
    return patch.object(Transaction, "add_loss", lambda *_, **__: None)


def waiting_events_are_stored_newest_first():
    real = WaitingEvents.add

    def add(self, message, *arguments):
        real(self, message, *arguments)
        queue = self.queues[self._host.stream_of(message.topic)]
        queue.move_to_end(next(reversed(queue)), last=False)

    return patch.object(WaitingEvents, "add", add)


MUTANTS = {
    all_streams_wait_for_the_last_one_to_get_a_producer_id: ALARMS_PASS,
    higher_priorities_have_no_room_of_their_own: ALARMS_PASS,
    held_events_are_never_released: LAST_VALUE,
    drops_get_no_loss_record: ACCOUNTED,
    waiting_events_are_stored_newest_first: ONCE_IN_ORDER,
}


def test_alarms_pass_last_values_arrive_and_every_message_is_accounted_for() -> None:
    happened = sum((run_seed("edge", seed).happened for seed in SEEDS), Counter())
    assert SCENARIOS - happened.keys() == set()


@pytest.mark.long
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.__name__)
def test_a_planted_bug_is_found(mutant) -> None:
    with mutant():
        for seed in range(SEEDS_MAX):
            try:
                run_edge_seed(seed)
            except Violation as violation:
                if violation.invariant == MUTANTS[mutant]:
                    return
    pytest.fail(f"{mutant.__name__} was not found by {SEEDS_MAX} seeds")
