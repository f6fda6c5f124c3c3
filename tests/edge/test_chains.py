"""Tests what the edge does with a batch after an acknowledgement or an error, and when its rows leave the log."""

from itertools import permutations

import pytest

from tests.edge.sender_rig import PRODUCER, Rig
from tidegate_edge.uplink.in_flight import Pause
from tidegate_edge.uplink.outputs import Settle
from tidegate_edge.uplink.sender import PRODUCER_GONE, STREAM_NOT_ALLOWED
from tidegate_wire.uplink.receipts import CHECK_AGAIN


@pytest.fixture
def rig():
    return Rig()


def returned(*numbers):
    return [Settle(cut=number, returned=frozenset({number})) for number in numbers]


def test_rows_are_freed_once_and_only_when_their_set_and_all_earlier_ones_are_stored():
    for order in permutations(range(4)):
        rig, freed = Rig(), []
        flights = [rig.add(1), rig.add(2, cut=1, partition=1), rig.add(3), rig.add(4, partition=1)]
        for count, at in enumerate(order, 1):
            rig.answer(flights[at], offset=at)
            freed += rig.settlements()
            complete = [cut for cut, batches in ((1, 2), (3, 3), (4, 4)) if {*range(batches)} <= {*order[:count]}]
            assert freed == [Settle(cut=cut) for cut in complete]
        assert freed[0].offsets == {1: 0, 2: 1}
        assert (rig.chains.sent_count, rig.chains.by_key, rig.stream.producer) == (0, {}, PRODUCER)
        assert (rig.stream.due_rows, rig.sender.priorities.bytes_ahead(0)) == (0, 0)


def test_a_batch_set_is_forgotten_once_the_log_has_settled_it(rig):
    flights = [rig.add(number) for number in (1, 2, 3)]
    rig.add(4, stream="other")
    assert [cut.stream for cut in rig.stream.batch_sets.values()] == ["events"] * 3
    rig.answer(flights[0])
    rig.chains.settled(1)
    assert (list(rig.chains.by_number), rig.stream.span, rig.stream.has_earlier_batches) == ([2, 3, 4], 2, False)


@pytest.mark.parametrize("field", ["partition", "producer_id", "producer_epoch", "base_sequence"])
@pytest.mark.parametrize("code", [None, "invalid_record"])
def test_an_answer_to_another_batch_changes_nothing(rig, field, code):
    flight = rig.add(1)
    rig.answer(flight, code, **{field: 77})
    assert (flight.is_sent, rig.settlements()) == (True, [])


@pytest.mark.parametrize(
    ("code", "retriable"), [(CHECK_AGAIN, True), ("not_leader_or_follower", True), (STREAM_NOT_ALLOWED, False)]
)
def test_a_temporary_error_gives_nothing_up(rig, code, retriable):
    flights = [rig.add(1), rig.add(2)]
    rig.answer(flights[0], code, retriable=retriable)
    assert (rig.settlements(), rig.chains.sent_count, rig.chain(flights[0]).next_to_send()) == ([], 0, flights[0])


@pytest.mark.parametrize("code", sorted(PRODUCER_GONE))
def test_the_rows_of_a_forgotten_producer_are_batched_again(rig, code):
    rig.answer(rig.add(1), code)
    assert (rig.settlements(), rig.stream.producer, rig.stream.due_rows) == (returned(1), None, 10)


def test_a_refused_batch_is_given_up_alone_and_the_later_ones_still_need_their_answers(rig):
    refused, later = rig.add(1), rig.add(2)
    later.out_of_order = (1, 0.0)
    rig.answer(refused, "invalid_record")
    facts = {"stream": "events", "first_sequence": 100, "last_sequence": 109, "records": 10}
    assert rig.notices() == [("uplink.batch_refused", facts | {"code": "invalid_record", "reason": "a test"})]
    assert (rig.settlements(), rig.stream.producer, rig.stream.due_rows) == ([], None, 0)
    assert (rig.chain(later).is_broken, later.is_sent, later.out_of_order) == (True, False, None)
    rig.answer(later)
    assert rig.settlements() == [Settle(cut=2), Settle(cut=1, refused={1: "invalid_record: a test"})]


def test_returned_rows_go_back_newest_first_when_no_answer_is_open_and_no_batch_is_being_built(rig):
    first, second, _ = (rig.add(number) for number in (1, 2, 3))
    second.stored_records = 1
    rig.chains.return_from(rig.chain(second), second)
    assert (rig.settlements(), rig.stream.due_rows) == ([], 19)
    rig.answer(first)
    assert rig.settlements(cutting="events") == [Settle(cut=1)]
    assert rig.settlements() == [*returned(3), Settle(cut=2, returned=frozenset({2}), stored_records={2: 1})]
    stored = rig.add(4)
    rig.answer(stored)
    assert rig.settlements() == [], "it waits for the log to settle the earlier sets"


def test_only_batches_that_were_never_sent_are_returned_without_an_answer(rig):
    flights = [rig.add(1), rig.add(2, is_sent=False), rig.add(3, is_sent=False, stream="other")]
    rig.chains.send_again(flights)
    rig.stream.producer = None
    rig.chains.return_unsent()
    assert [flight.fate for flight in flights] == [None, "returned", None]
    assert rig.chains.unanswered_events() == 10


def test_in_another_cluster_all_batches_are_returned_and_no_producer_id_is_kept(rig):
    rig.add(1)
    rig.add(2, is_sent=False)
    rig.chains.return_all()
    assert (rig.settlements(), rig.streams["other"].producer) == (returned(2, 1), None)


@pytest.mark.parametrize(("held", "lost"), [(20, (2, 3)), (21, (3,)), (30, (3,)), (31, ()), (2**31 + 30, (3,))])
@pytest.mark.parametrize("is_acknowledged", [False, True])
def test_after_a_rollback_the_batches_from_the_cores_count_on_are_returned(rig, held, lost, is_acknowledged):
    unaffected = rig.add(1, cut=2, partition=1)
    flights = [rig.add(2), rig.add(3)]
    for flight in flights * is_acknowledged:
        rig.answer(flight)
    flights[1].stored_records = int(bool(lost))
    rig.chains.return_lost(rig.stream, {(9, 0): held})
    assert (rig.stream.producer, flights[1].stored_records) == (None, 0)
    for flight in (unaffected, *flights):
        rig.answer(flight)
    settlements = rig.settlements()
    assert sorted(settle.cut for settle in settlements) == [2, 3]
    assert {number for settle in settlements for number in settle.returned} == {*lost}


def test_possible_duplicates_are_counted_only_for_retransmissions(rig):
    flights = [rig.add(number) for number in (1, 2, 3)]
    rig.chains.send_again(flights[1:])
    for flight in flights[1:]:
        rig.chains.mark_sent(150.0, flight)
    for flight in flights:
        rig.answer(flight, may_be_duplicate=True)
    assert rig.chains.possible_duplicates == 20
    event, facts = rig.notices()[0]
    assert (event, facts["stream"]) == ("uplink.may_store_twice", "events")
    assert (facts["first_sequence"], facts["last_sequence"]) == (200, 209)
    assert "can't find out" in facts["reason"]


def test_each_transmission_waits_for_its_own_puback(rig):
    flight, _ = rig.add(1), rig.add(2, is_sent=False)
    assert (rig.chains.is_sending_since(100.0), rig.chains.is_sending_since(101.0)) == (False, True)
    rig.sender.confirmed(110.0, 1)
    assert rig.chains.unconfirmed() == []
    rig.chains.send_again([flight])
    assert flight.confirmed_ms is None
    rig.chains.mark_sent(150.0, flight)
    assert (rig.chains.unconfirmed(), flight.tries, flight.first_sent_ms) == ([flight], 2, 100.0)


def test_a_stream_is_retrying_after_an_error_or_while_a_batch_is_stuck(rig):
    flight, other = rig.add(1), rig.add(2, stream="other")
    rig.answer(other, CHECK_AGAIN, retriable=True)
    assert [rig.chains.is_retrying(stream) for stream in rig.streams.values()] == [False, True]
    flight.pause = Pause()
    assert rig.chains.is_retrying(rig.stream)
