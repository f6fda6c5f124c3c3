"""Tests which batch of a chain may be sent and when, and what the log is told about a batch set."""

import math
from collections import deque

import pytest

from tests.edge.window_script import a_batch
from tidegate_edge.uplink.in_flight import (
    COMPRESSION_MAX,
    GATHERED_BYTES,
    OUT_OF_ORDER_MS,
    BatchSet,
    Chain,
    ChainKey,
    InFlightBatch,
    Pause,
    StreamWindow,
)


def a_flight(number, **fields):
    return InFlightBatch(a_batch(number, base=10 * number), tries=1, **fields)


def a_chain(*flights, **fields):
    return Chain(ChainKey.of(flights[0].batch), deque(flights), **fields)


def test_a_chain_is_one_producer_in_one_partition():
    assert ChainKey.of(a_batch(1)) == (9, 0, "events", 0)


def test_pauses_double_up_to_a_limit_and_end_early_on_a_steadier_connection():
    pause, seen = Pause(), []
    for worked_ms in (0.0, 4_000.0, 1_000.0):
        pause.extend(100.0, worked_ms, 30_000.0)
        seen.append((pause.until_ms, pause.steady_ms))
    assert seen == [(10_100.0, 5_000.0), (20_100.0, 8_000.0), (30_100.0, 8_000.0)]
    chain = a_chain(a_flight(1, pause=pause), not_before_ms=50.0)
    assert (chain.ready_ms(200.0, 8_199.0), chain.ready_ms(200.0, 8_200.0)) == (30_100.0, 50.0)
    assert a_chain(a_flight(1), not_before_ms=-math.inf).ready_ms(200.0, 200.0) == -math.inf


@pytest.mark.parametrize(("is_probing", "meant"), [(False, [10]), (True, [1])])
def test_an_ack_is_for_either_the_batch_or_its_probe(is_probing, meant):
    flight = a_flight(1, is_probing=is_probing)
    assert [records for records in (1, 2, 10) if flight.is_meant_by(records)] == meant


@pytest.mark.parametrize(
    ("number", "fields", "position"),
    [
        (1, {}, 0),
        (1, {"is_sent": True}, 1),
        (0, {"is_sent": True}, None),
        (1, {"too_large": "by far"}, None),
        (1, {"too_large": "by far", "is_probing": True}, 0),
        (1, {"is_sent": True, "is_probing": True}, None),
    ],
)
def test_nothing_follows_a_first_batch_an_oversized_one_or_a_probe(number, fields, position):
    chain = a_chain(a_flight(number, **fields), a_flight(2))
    assert chain.next_to_send() is (None if position is None else chain.flights[position])
    assert chain.first_sent() is (chain.flights[0] if "is_sent" in fields else None)


@pytest.mark.parametrize("is_broken", [False, True])
def test_out_of_order_is_final_only_for_a_later_transmission_of_the_first_batch(is_broken):
    first, second = a_flight(1), a_flight(2)
    chain = a_chain(first, second, retries=3, is_broken=is_broken)
    assert not chain.stays_out_of_order(100.0, second)
    assert (chain.retries, second.out_of_order) == (3, None)
    assert not chain.stays_out_of_order(100.0, first)
    assert chain.retries == 0
    assert not chain.stays_out_of_order(100.0 + OUT_OF_ORDER_MS, first)
    first.tries += 1
    assert chain.stays_out_of_order(99.0 + OUT_OF_ORDER_MS, first) is is_broken
    assert chain.stays_out_of_order(100.0 + OUT_OF_ORDER_MS, first)


def test_the_log_learns_the_fate_of_each_batch_of_a_set():
    flights = [a_flight(1, fate="stored", offset=0), a_flight(2)]
    batch_set = BatchSet(1, 0, "events", 9, flights)
    assert (batch_set.is_resolved(), batch_set.is_stored()) == (False, False)
    flights[1].fate = "stored"
    assert (batch_set.is_resolved(), batch_set.is_stored()) == (True, True)
    flights += [a_flight(3, fate="returned", stored_records=1, offset=7), a_flight(4, fate="refused", reason="why")]
    assert (batch_set.is_resolved(), batch_set.is_stored()) == (True, False)
    outcome = batch_set.outcome()
    assert (outcome.cut, outcome.returned, outcome.refused) == (1, {3}, {4: "why"})
    assert (outcome.stored_records, outcome.offsets) == ({3: 1}, {1: 0, 3: 7})


def test_rows_found_at_startup_are_due_and_later_ones_wait_from_the_arrival_of_the_oldest():
    stream = StreamWindow("events", False, gather_ms=1_000.0)
    assert stream.gathered_ms() == 0
    steps = [  # the time and the rows, then the due rows, since when there are rows, and the end of the delay
        (10.0, 5, 5, 10.0, 0),
        (20.0, 8, 5, 10.0, 0),
        (30.0, 4, 1, 10.0, 0),
        (40.0, 1, 0, 10.0, 1_020.0),
        (50.0, 0, 0, 10.0, 1_020.0),
        (60.0, 1, 0, 60.0, 1_060.0),
    ]
    for now_ms, rows, *expected in steps:
        stream.count_rows(now_ms, rows)
        assert [stream.due_rows, stream.unbatched_since_ms, stream.gathered_ms()] == expected
    stream.event_bytes = GATHERED_BYTES / 2
    stream.count_rows(70.0, 2)
    assert stream.gathered_ms() == 0


@pytest.mark.parametrize(
    ("encoded_bytes", "size_bytes", "expected"),
    [(25, 10, (2.5, 1.0, 250)), (5, 15, (1.0, 1.5, 100)), (1_000, 10, (100.0, 1.0, 100 * COMPRESSION_MAX))],
)
def test_the_next_batch_is_sized_by_the_compression_of_the_last(encoded_bytes, size_bytes, expected):
    stream = StreamWindow("events", False)
    stream.measured(10, encoded_bytes, size_bytes)
    assert (stream.event_bytes, stream.link_event_bytes, stream.target_bytes(100)) == expected


def test_each_refusal_at_least_halves_the_batch_size():
    stream = StreamWindow("events", False)
    for encoded_bytes, target_bytes in ((400, 100), (101, 50), (400, 25), (1, 1)):
        stream.too_large(encoded_bytes)
        assert stream.target_bytes(100) == target_bytes
