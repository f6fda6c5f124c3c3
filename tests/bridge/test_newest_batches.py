"""Tests how the bridge notices a rollback or a deleted stream while edges stay connected."""

import pytest

from tidegate_bridge.errors import CoreRefused, CoreUnreachable
from tidegate_bridge.uplink.newest_batches import NewestBatches, doubted_streams
from tidegate_wire.kafka.batch_lookup import Location, Place, Probe
from tidegate_wire.kafka.messages import ErrorCode

EVENTS, OTHER = ("events", 0), ("other", 1)
UNSEEN, PRESENT, DELETED, LOST = (Location(place=place) for place in Place)
NO_LEADER, REFUSED = CoreUnreachable("no leader"), CoreRefused("no right", ErrorCode.topic_authorization_failed)


def probe(key, offset):
    return Probe(key[0], "edge-1", key[1], 7, offset)


@pytest.fixture
def tenures():
    return {EVENTS: 1, OTHER: 1}


@pytest.fixture
def batches(tenures):
    batches = NewestBatches(lambda stream, partition: tenures[stream, partition])
    batches.note(probe(EVENTS, 700))
    batches.note(probe(OTHER, 50))
    return batches


def verify(batches, answer, keys=(EVENTS, OTHER)):
    """Give one answer to every probe. Return the lost batch, and the edges whose postponed checks can be made."""
    lookup = batches.begin(keys)
    answers = dict.fromkeys(lookup.probes(), answer)
    return batches.note_answers(lookup, answers), sorted(batches.take_checkable_edges(lookup, answers))


def test_the_batch_with_the_highest_offset_is_looked_up(batches):
    batches.note(probe(EVENTS, 701))
    batches.note(probe(EVENTS, 701)._replace(producer_id=8))
    batches.note(probe(EVENTS, 600))
    assert batches.begin([EVENTS]).probes() == [probe(EVENTS, 701)]


@pytest.mark.parametrize("answer", [PRESENT, DELETED, UNSEEN, REFUSED])
def test_a_partition_is_verified_until_its_tenure_changes(batches, tenures, answer):
    assert sorted(batches.unverified()) == [EVENTS, OTHER]
    assert verify(batches, answer) == (None, [])
    assert batches.unverified() == []
    tenures[OTHER] = 2
    assert (batches.unverified(), batches.losses) == ([OTHER], 0)
    assert batches.is_verified("events", 1), "nothing was acknowledged there"


def test_no_partition_is_verified_without_an_answer_from_its_present_leader(batches, tenures):
    assert verify(batches, NO_LEADER) == (None, [])
    assert sorted(batches.unverified()) == [EVENTS, OTHER]
    tenures[OTHER] = None
    lookup = batches.begin([EVENTS, OTHER])
    tenures[EVENTS] = 2
    batches.note_answers(lookup, dict.fromkeys(lookup.probes(), PRESENT))
    assert sorted(batches.unverified()) == [EVENTS, OTHER]


def test_a_lost_batch_is_one_rollback_after_which_all_batches_are_forgotten(batches):
    verify(batches, PRESENT)
    for losses in (1, 2):
        earlier = batches.begin([OTHER])
        assert verify(batches, LOST) == (probe(EVENTS, 700), [])
        assert batches.note_answers(earlier, {probe(OTHER, 50): LOST}) is None
        assert (batches.losses, batches.newest) == (losses, {})
        batches.note(probe(EVENTS, 700))
        batches.note(probe(OTHER, 50))
        assert sorted(batches.unverified()) == [EVENTS, OTHER]


def test_a_partition_that_no_longer_exists_is_a_rollback(batches):
    assert batches.note_partition_counts({"other": 2}) is None
    assert batches.note_partition_counts({"events": 1, "other": 1}) == probe(OTHER, 50)
    assert (batches.losses, batches.newest) == (1, {})


@pytest.mark.parametrize("topic_id", ["new", None])
def test_another_topic_id_is_a_loss_in_that_stream_alone(batches, topic_id):
    assert batches.note_topic_ids({"events": "old", "other": "same", "unknown": None}) == []
    batches.postpone("edge-1", probe(EVENTS, 5), is_urgent=True)
    assert batches.note_topic_ids({"events": topic_id, "other": "same"}) == ["events"]
    assert batches.note_topic_ids({"events": "new"}) == []
    assert (batches.losses, batches.unverified()) == (1, [OTHER])


def test_a_stream_that_was_deleted_before_its_id_was_known_is_a_loss_if_it_had_batches(batches):
    batches.postpone("edge-1", probe(("postponed", 0), 5), is_urgent=False)
    missing = ["events", "postponed", "unused"]
    batches.note_missing(missing)
    assert batches.note_topic_ids({**dict.fromkeys(missing), "other": "id"}) == ["events", "postponed"]


def test_a_stream_may_have_been_deleted_unless_its_batch_is_present():
    answers = {"a": PRESENT, "b": LOST, "c": DELETED, "d": NO_LEADER}
    assert doubted_streams({probe((name, 0), 5): answer for name, answer in answers.items()}) == {"b", "c", "d"}


@pytest.mark.parametrize(
    ("is_urgent", "answer", "is_checkable", "stays_urgent"),
    [
        (True, UNSEEN, True, False),
        (True, NO_LEADER, False, True),
        (True, REFUSED, False, False),
        (False, UNSEEN, False, False),
        (False, PRESENT, True, False),
    ],
)
def test_a_postponed_check_is_made_once_its_obstacle_is_gone(tenures, is_urgent, answer, is_checkable, stays_urgent):
    batches = NewestBatches(lambda *key: tenures[key])
    batches.postpone("a", probe(EVENTS, 5), is_urgent=is_urgent)
    batches.postpone("b", probe(EVENTS, 5), is_urgent=False)
    batches.postpone("c", probe(OTHER, 5), is_urgent=is_urgent)
    assert len(batches.unverified()) == 2 * is_urgent
    assert verify(batches, answer) == (None, ["a", "b", "c"] if is_checkable else [])
    assert batches.postponed(is_urgent=True) == [EVENTS, OTHER] * stays_urgent
    assert batches.postponed(is_urgent=False) == [EVENTS, OTHER] * (not is_checkable and not stays_urgent)


def test_a_postponed_check_waits_for_the_newest_sample(batches):
    for sample in (probe(EVENTS, 5), probe(EVENTS, 9), probe(EVENTS, 9)._replace(edge="b"), probe(EVENTS, 7)):
        batches.postpone("a", sample, is_urgent=False)
    assert batches.begin([EVENTS]).probes() == [probe(EVENTS, 700), probe(EVENTS, 9)]


def test_a_late_answer_does_not_end_a_check_that_was_postponed_since(batches):
    batches.postpone("a", probe(EVENTS, 5), is_urgent=True)
    earlier = batches.begin([EVENTS])
    assert verify(batches, PRESENT) == (None, ["a"])
    batches.postpone("b", probe(EVENTS, 5), is_urgent=True)
    assert batches.take_checkable_edges(earlier, dict.fromkeys(earlier.probes(), PRESENT)) == []
    assert batches.unverified() == [EVENTS]
