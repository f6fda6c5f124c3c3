"""Tests which refusals a bridge reports."""

from tidegate_bridge.status.refusals import CONNECTION, KEPT_S, TEMPORARY_S, Refusals


def test_a_refusal_names_its_stream_whatever_the_reason_says():
    refusals = Refusals()
    refusals.refused("mill", "events", "the core may have lost events", 0)
    refusals.refused("pump", CONNECTION, "its certificate has expired", 0)
    assert refusals.current(0) == {
        "mill": "stream events: the core may have lost events",
        "pump": "its certificate has expired",
    }


def test_a_refusal_ends_when_its_stream_is_accepted_or_it_is_not_repeated():
    refusals = Refusals()
    for edge in ("mill", "pump"):
        refusals.refused(edge, "events", "no", 0)
    refusals.accepted("mill", "events")
    refusals.accepted("pump", "alarms")
    assert (list(refusals.current(KEPT_S - 1)), refusals.current(KEPT_S)) == (["pump"], {})


def test_a_temporary_error_counts_only_once_it_has_lasted():
    refusals = Refusals()
    for now_s, counts in ((0, False), (TEMPORARY_S - 1, False), (TEMPORARY_S, True)):
        refusals.refused("mill", "events", "no leader", now_s, is_temporary=True)
        assert bool(refusals.current(now_s)) == counts
