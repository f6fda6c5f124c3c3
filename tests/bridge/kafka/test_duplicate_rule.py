"""Tests how the bridge recognises a retransmission on a cluster that forgets producers."""

import time
from dataclasses import replace
from itertools import product
from types import SimpleNamespace

import pytest

from tests.bridge.batches import TIME_MS, checked
from tidegate_bridge.errors import CoreRefused
from tidegate_bridge.kafka.batch_search import Found, StoredBatch
from tidegate_bridge.kafka.duplicate_rule import (
    RECENT_S,
    Clocks,
    Evidence,
    Finding,
    LastBatch,
    is_doubted,
    judge_search,
    later_of,
    needs_check,
    needs_search,
    recall,
    with_progress,
)
from tidegate_bridge.kafka.duplicates import Duplicates
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.records import SEQUENCE_MAX
from tidegate_wire.uplink.resumption import Mark

DAY_MS = 86_400_000
STORED_S = 100.0
ONE_EVENT = checked(7, 0)


def batch(base_sequence, count=10, **header):
    header = ONE_EVENT.header._replace(base_sequence=base_sequence, record_count=count, **header)
    return replace(ONE_EVENT, header=header, last_sequence=base_sequence + count)


def last(base_sequence, offset=500, *, may_be_duplicate=False):
    return LastBatch(base_sequence, 10, ONE_EVENT.header.crc, offset, STORED_S, may_be_duplicate)


def clocks(*, age_ms=0, since_s=0.0, expiration_ms=DAY_MS + 1):
    return Clocks(STORED_S + since_s, TIME_MS + age_ms, expiration_ms)


def offset_of(finding):
    return finding.result.base_offset if finding.result and finding.result.error_code is ErrorCode.none else None


class ForgetfulCluster:
    """A partition with a producer's first batches of 10 records, at the offsets 0, 100 and so on."""

    def __init__(self, stored, *, recorded, deleted=0, is_readable=True):
        self.limits = SimpleNamespace(producer_expiration_ms=DAY_MS)
        self.batches = [StoredBatch(10 * index, 10, 100 * index) for index in range(stored)]
        self.mark = Mark(10 * recorded, 100 * (recorded - 1)) if recorded else None
        self.start, self.is_readable = 100 * deleted, is_readable

    def is_last_recorded(self, batch):
        return self.mark is not None and self.mark.sequence == batch.last_sequence

    async def position(self, _batch):
        return self.mark, 0

    async def find(self, stream, partition, producer, floor):
        assert (stream, partition, producer) == ("telemetry", 0, (7, 0))
        if not self.is_readable:
            raise CoreRefused(stream, ErrorCode.topic_authorization_failed)
        batches = tuple(stored for stored in self.batches if stored.offset >= max(floor, self.start))
        return Found(batches, is_complete=floor >= self.start)

    def forget(self):
        pass


async def test_only_a_stored_batch_is_acknowledged_and_none_is_stored_twice_without_a_warning():
    for stored, recorded, remembered, deleted, sent, is_readable in product(*[range(4)] * 5, (True, False)):
        if max(recorded, remembered, deleted, sent) > stored:
            continue
        case = f"{stored=} {recorded=} {remembered=} {deleted=} {sent=} {is_readable=}"
        cluster = ForgetfulCluster(stored, recorded=recorded, deleted=deleted, is_readable=is_readable)
        duplicates = Duplicates(cluster, cluster, cluster)
        for index in range(remembered):
            duplicates.note_stored(batch(10 * index), 100 * index, may_be_duplicate=False)
        assert duplicates.needs_check(batch(10 * sent)), case
        finding = await duplicates.check(batch(10 * sent))
        if sent == stored:
            assert finding.result is None, case
        elif is_readable and sent >= deleted:
            assert offset_of(finding) == 100 * sent, case
        else:
            assert offset_of(finding) in (None, 100 * sent), case
            assert finding.result or finding.may_be_duplicate, case
        assert not (finding.may_be_duplicate and is_readable and not deleted), case


async def test_after_a_rollback_the_bridge_acknowledges_no_batch_from_its_memory():
    cluster = ForgetfulCluster(0, recorded=0)
    duplicates = Duplicates(cluster, cluster, cluster)
    duplicates.note_stored(batch(0), 0, may_be_duplicate=True)
    assert duplicates.may_be_duplicate(batch(0))
    duplicates.forget()
    assert await duplicates.check(batch(0)) == Finding()


async def test_the_recorded_progress_recognises_a_new_batch_without_a_search():
    cluster = ForgetfulCluster(2, recorded=2, is_readable=False)
    duplicates, now_ms = Duplicates(cluster, cluster, cluster), time.time_ns() // 1_000_000
    assert not duplicates.needs_check(batch(20, max_timestamp_ms=now_ms))
    assert duplicates.needs_check(batch(10, max_timestamp_ms=now_ms))
    assert offset_of(await duplicates.check(batch(10, max_timestamp_ms=now_ms))) == 100


@pytest.mark.parametrize(
    ("sequence", "known", "now", "if_recorded", "otherwise"),
    [
        (0, None, clocks(expiration_ms=None), True, False),
        (10, None, clocks(expiration_ms=None, age_ms=99 * DAY_MS), False, False),
        (10, None, clocks(), True, False),
        (10, last(0), clocks(since_s=RECENT_S - 1), False, False),
        (10, last(0), clocks(since_s=RECENT_S), True, False),
        (20, last(0), clocks(), True, False),
        (4, last(SEQUENCE_MAX - 5), clocks(), False, False),
        (10, last(0), clocks(age_ms=DAY_MS // 2), False, False),
        (10, last(0), clocks(age_ms=DAY_MS // 2 + 1), True, True),
    ],
)
def test_a_batch_is_checked_if_it_is_old_or_is_the_last_recorded_one(sequence, known, now, if_recorded, otherwise):
    sent = batch(sequence)
    assert needs_check(sent, known, now, [sent].__contains__) == if_recorded
    assert needs_check(sent, known, now, [].__contains__) == otherwise


@pytest.mark.parametrize(
    ("known", "stored", "is_later"),
    [(0, 1, True), (10, 0, False), (10, 10, False), (SEQUENCE_MAX, 9, True), (0, 2**30 - 1, True), (0, 2**30, False)],
)
def test_a_late_answer_does_not_replace_the_memory_of_a_later_batch(known, stored, is_later):
    assert later_of(last(known, offset=1), last(stored, offset=2)).offset == 1 + is_later
    assert later_of(None, last(stored)) == last(stored)


def test_only_the_very_same_batch_is_recognised_from_memory():
    doubted = last(20, may_be_duplicate=True)
    assert recall(batch(20).header, doubted, STORED_S) == Evidence(Finding((ErrorCode.none, 500, "")))
    assert is_doubted(batch(20).header, doubted)
    assert not is_doubted(batch(20).header, last(20))
    assert not is_doubted(batch(20).header, None)
    for other in (batch(10), batch(20, count=1), batch(20, crc=1)):
        assert recall(other.header, doubted, STORED_S) == Evidence(needs_progress=True)
        assert not is_doubted(other.header, doubted)


def test_a_later_batch_is_searched_for_after_the_remembered_one():
    assert recall(batch(30).header, last(20), STORED_S) == Evidence(floor=510)
    assert recall(batch(30).header, last(20), STORED_S + RECENT_S) == Evidence(floor=510, needs_progress=True)
    assert recall(batch(40).header, last(20), STORED_S) == Evidence(floor=510, needs_progress=True)


@pytest.mark.parametrize(
    ("floor", "mark", "evidence"),
    [
        (0, None, Evidence(floor=50)),
        (70, Mark(30, None), Evidence(floor=70)),
        (70, Mark(29, 90), Evidence(floor=90)),
        (70, Mark(29, 60), Evidence(floor=70)),
        (70, Mark(31, 90), Evidence(floor=70, is_overtaken=True)),
    ],
)
def test_the_progress_narrows_the_search_unless_its_batch_is_lost_or_later(floor, mark, evidence):
    assert with_progress(Evidence(floor=floor), 30, mark, 50) == evidence


def test_only_an_old_batch_is_searched_for():
    assert needs_search(Evidence(), batch(0).header, clocks(age_ms=DAY_MS))
    assert not needs_search(Evidence(), batch(0).header, clocks())
    assert not needs_search(Evidence(), batch(0).header, clocks(age_ms=DAY_MS, expiration_ms=None))


@pytest.mark.parametrize(
    ("evidence", "found"),
    [
        (Evidence(), (StoredBatch(10, 10, 4), StoredBatch(20, 1, 14))),
        (Evidence(), (StoredBatch(30, 10, 14),)),
        (Evidence(is_overtaken=True), ()),
    ],
    ids=["its first record", "a later batch", "later progress"],
)
def test_a_used_sequence_is_out_of_order_and_not_acknowledged(evidence, found):
    finding = judge_search(evidence, batch(20).header, Found(found, is_complete=True))
    assert finding.result.error_code is ErrorCode.out_of_order_sequence_number
