"""Tests how a repair counts the events that leave the log before they are resent, and what it reports."""

import json
from dataclasses import replace

import pytest

from tidegate_edge.event_log.resend.repair_state import NO_REPAIR, REPORTED_MS, Missing, Repair, Rewinding, Withheld
from tidegate_wire.uplink.receipts import Resend
from tidegate_wire.uplink.resumption import Delivered

WITHHELD = (Withheld(1, 20, 1, 8, 9), Withheld(31, 40, 31, 5, 6))
REPAIR = Repair("deleted", 100, 200, 2, 30, 4, 1, 90, "too many", held_ms=50, lost_ms=60, withheld=WITHHELD)


@pytest.mark.parametrize(
    "rewinding",
    [None, Rewinding((), 5, 6, None), Rewinding((Delivered(1, 2, 3, 4),), 5, 6, Missing(1, 9, 3, 70, 2), 7, 8)],
)
def test_a_repair_is_read_back_with_its_types(rewinding):
    repair = REPAIR._replace(recovering=WITHHELD[:1], rewinding=rewinding, regained=(Delivered(5, 6),))
    assert repr(Repair.decode(json.loads(json.dumps(repair)))) == repr(repair)


@pytest.mark.parametrize(("first_delivered", "left"), [(13, [8, 5]), (14, [7, 5]), (20, [1, 5]), (21, [5]), (41, [])])
def test_withheld_events_that_have_left_the_log_are_lost_and_given_up(first_delivered, left):
    repair, gone = REPAIR.as_of(first_delivered, 90), 13 - sum(left)
    assert [withheld.events for withheld in repair.withheld] == left
    assert repair._replace(withheld=WITHHELD) == REPAIR._replace(lost=4 + gone, given_up=1 + gone)


def test_events_that_still_wait_when_the_backlog_has_passed_them_are_lost():
    assert REPAIR.as_of(1, 91) == REPAIR._replace(waiting=0, lost=34)


def test_released_events_are_reported_as_waiting():
    times = {"noticed_ms": 100, "held_ms": 50, "lost_ms": 60}
    plain = Resend(stream="events", cause="deleted", returned=2, waiting=30, lost=4, **times)
    assert REPAIR._replace(withheld=()).report("events", 300) == plain
    assert REPAIR.report("events", 300) == replace(plain, withheld=13, withheld_reason="too many")
    assert REPAIR._replace(is_released=True).report("events", 300) == replace(plain, waiting=43)


def test_a_repair_is_reported_until_a_day_after_its_end():
    ended, late_ms = REPAIR._replace(waiting=0, withheld=()), 200 + REPORTED_MS
    assert ended.report("events", late_ms - 1)
    assert ended._replace(waiting=1).report("events", late_ms)
    assert ended._replace(withheld=WITHHELD).report("events", late_ms)
    assert ended.report("events", late_ms) is NO_REPAIR.report("events", 0) is None
