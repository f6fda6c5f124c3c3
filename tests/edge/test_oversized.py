"""Tests whether a batch that is too large is probed, returned to the log, or refused."""

import pytest

from tests.edge.sender_rig import Rig
from tidegate_edge.uplink.link import Ceiling
from tidegate_edge.uplink.oversized import OversizedBatches, SizeLimit

LIMIT = SizeLimit(1_000, "max.message.bytes")
EXCESS = "1001 bytes, but the limit is 1000; to allow more, raise max.message.bytes"


class SizeRig(Rig):
    def __init__(self):
        super().__init__()
        self.ceiling = Ceiling()
        self.oversized = OversizedBatches(self.streams, self.chains, self.ceiling)

    def waiting(self, number, tries=0, **fields):
        flight = self.add(number, is_sent=False, **fields)
        flight.tries = tries
        return flight

    def fit(self, flight):
        self.oversized.fit(200.0, self.chain(flight), LIMIT)


@pytest.fixture
def rig():
    return SizeRig()


@pytest.mark.parametrize(("encoded_bytes", "target_bytes"), [(0, 500), (3_000, 1_500)])
def test_a_refusal_holds_back_the_batch_and_later_ones_and_halves_new_batches_once(rig, encoded_bytes, target_bytes):
    flights = [rig.add(1), rig.add(2, record_count=2), rig.add(3)]
    flights[1].encoded_bytes = encoded_bytes
    rig.oversized.refused(flights[1], "too large")
    rig.oversized.refused(flights[1], "again")
    assert [flight.is_sent for flight in flights] == [True, False, False]
    assert (flights[1].too_large, rig.stream.target_bytes_max) == ("too large", target_bytes)
    assert rig.notices() == [("uplink.batches_smaller", {"stream": "events", "records": 2, "reason": "too large"})]


def test_a_single_event_is_given_up_and_leaves_the_batch_size_alone(rig):
    flight = rig.add(1, record_count=1)
    rig.oversized.refused(flight, "by far")
    assert (rig.stream.target_bytes_max, rig.notices()) == (None, [])
    rig.fit(flight)
    assert (flight.fate, flight.reason) == ("refused", "message_too_large: by far")


def test_only_unsent_batches_above_the_limit_are_held_and_only_the_first_of_a_chain_is_decided(rig):
    flights = [rig.add(1, size_bytes=1_001), rig.waiting(2), rig.waiting(3, size_bytes=1_001)]
    rig.fit(flights[0])
    rig.fit(flights[0])
    assert [(flight.too_large, flight.fate) for flight in flights] == [("", None), ("", None), (EXCESS, None)]
    assert len(rig.notices()) == 1


@pytest.mark.parametrize(("size_bytes", "records", "is_held"), [(600, 2, False), (601, 2, True), (601, 1, False)])
def test_a_batch_of_several_events_may_exceed_the_ceiling_by_half(rig, size_bytes, records, is_held):
    rig.ceiling.failed(100.0, 800)
    flight = rig.waiting(1, size_bytes=size_bytes, record_count=records)
    rig.fit(flight)
    assert flight.fate == ("returned" if is_held else None)
    assert flight.too_large == ("batches of 601 bytes do not get through the broker or the link" if is_held else "")


def test_a_batch_that_the_core_may_have_is_probed_afresh_and_once(rig):
    first = rig.waiting(1, tries=1, size_bytes=1_001)
    first.out_of_order, rig.chain(first).retries = (1, 0.0), 3
    rig.fit(first)
    assert (first.is_probing, first.fate, first.out_of_order, rig.chain(first).retries) == (True, None, None, 0)
    rig.chains.mark_sent(300.0, first)
    rig.fit(first)
    assert (first.is_sent, first.fate) == (True, None)


def test_a_probe_takes_back_the_whole_chain_and_is_not_held_for_the_size_of_its_batch(rig):
    first, second = rig.add(1, size_bytes=1_001), rig.add(2)
    rig.oversized.probe(rig.chain(first))
    rig.fit(first)
    assert (first.is_sent, second.is_sent, first.too_large, second.is_probing) == (False, False, "", False)


@pytest.mark.parametrize(("tries", "is_absent"), [(0, False), (2, True)])
def test_a_batch_that_the_core_lacks_is_returned_with_the_later_ones(rig, tries, is_absent):
    first, second = rig.waiting(1, tries, size_bytes=1_001), rig.waiting(2)
    first.is_absent = is_absent
    rig.fit(first)
    if tries:
        rig.oversized.refused(first, "its probe is too large")
    assert (first.fate, second.fate, rig.chains.possible_duplicates) == ("returned", "returned", 0)


@pytest.mark.parametrize(("tries", "duplicates", "second_fate"), [(1, 0, "returned"), (2, 10, None)])
def test_if_its_probe_is_too_large_only_a_resent_batch_may_be_duplicated(rig, tries, duplicates, second_fate):
    first, second = rig.waiting(1, tries), rig.add(2)
    chain = rig.chain(first)
    rig.oversized.refused(first, "too large")
    rig.fit(first)
    rig.oversized.refused(first, "its probe is too large")
    assert (first.fate, second.fate, rig.chains.possible_duplicates) == ("returned", second_fate, duplicates)
    assert chain.is_broken == bool(duplicates)


def test_a_batch_whose_probe_is_too_large_is_returned_as_a_possible_duplicate(rig):
    flight = rig.add(1)
    rig.oversized.probe(rig.chain(flight))
    rig.oversized.refused(flight, "too large")
    ((event, facts),) = rig.notices()
    assert (flight.fate, event) == ("returned", "uplink.may_store_twice")
    assert facts["reason"] == "the batch is too large to be sent again unchanged"
