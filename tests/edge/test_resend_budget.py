"""Tests which lost events an edge resends by itself."""

import pytest

from tidegate_edge.event_log.resend.repair_state import NO_REPAIR, Missing, Repair, Withheld
from tidegate_edge.uplink.resend_budget import DAY_S, RESENDS_A_DAY_MAX, ResendBudget
from tidegate_wire.uplink.receipts import Shortfall

MISSING = Missing(first=10, last=19, events=10, from_ms=0, resend_from=10)


def obstacle(budget, now_s=0.0, stream="events", cause=Shortfall.ROLLED_BACK, repair=NO_REPAIR):
    return budget.obstacle(now_s, stream, cause, MISSING, repair)


def test_only_a_rollback_or_another_cluster_is_repaired_without_a_command():
    causes = (Shortfall.ROLLED_BACK, Shortfall.OTHER_CLUSTER, Shortfall.DELETED, "of a later version")
    assert [obstacle(ResendBudget(None), cause=cause) for cause in causes] == [None] * 2 + [
        "the stream was deleted"
    ] * 2


@pytest.mark.parametrize(("last", "reason"), [(9, None), (10, "earlier")])
def test_a_rewind_does_not_release_events_that_are_withheld(last, reason):
    repair = Repair(withheld_reason="earlier", withheld=(Withheld(1, last, 1, last, last),))
    assert obstacle(ResendBudget(None), repair=repair) == reason


def test_a_stream_is_resent_only_so_often_within_a_day():
    budget = ResendBudget(None)
    for count in range(RESENDS_A_DAY_MAX):
        assert (obstacle(budget, 100.0 + count), budget.spend(100.0 + count, "events", 10**12)) == (None, "")
    assert "20 times within a day" in obstacle(budget, 99.0 + DAY_S)
    assert obstacle(budget, 99.0 + DAY_S, "other") is None
    assert obstacle(budget, 100.0 + DAY_S) is None


def test_the_resends_of_all_streams_share_the_bytes_of_a_day():
    budget = ResendBudget(1_000)
    assert budget.spend(0.0, "events", 600) == ""
    assert "about 401 bytes would exceed the site's resend_bytes_max of 1,000" in budget.spend(1.0, "other", 401)
    assert budget.spend(2.0, "other", 400) == ""
    assert (obstacle(budget, DAY_S), budget.spend(DAY_S, "events", 600)) == (None, "")
