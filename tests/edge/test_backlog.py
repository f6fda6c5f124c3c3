"""Tests that a batch set which was encoded ahead is used only if it still matches the request."""

from dataclasses import replace

import pytest

from tests.edge.support import event, open_log
from tests.support.waiting import until
from tidegate_edge.event_log import Refusal, RefuseEvent
from tidegate_edge.uplink.backlog import Backlog
from tidegate_edge.uplink.encoder import BatchEncoder
from tidegate_edge.uplink.outputs import BuildBatchSet
from tidegate_edge.uplink.oversized import SizeLimit
from tidegate_wire.records import BatchHeader

LIMIT = SizeLimit(4_000, "a test's")
WANTED = BuildBatchSet(
    stream="events",
    partitions=1,
    by_device=False,
    producer_id=1,
    producer_epoch=0,
    base_sequences={},
    target_bytes=4_000,
    rows_max=1_000,
    batch_bytes_max=4_000,
)


@pytest.mark.parametrize(
    ("change", "dropped", "encodings"),
    [({}, 0, 1), ({}, 1, 2), ({"producer_id": 2, "base_sequences": {0: 0}}, 0, 2), ({"target_bytes": 900}, 0, 2)],
)
async def test_the_next_cut_is_encoded_while_one_is_synced(tmp_path, monkeypatch, change, dropped, encodings):
    firsts, cut = [], BatchEncoder.cut
    monkeypatch.setattr(BatchEncoder, "cut", lambda *given: firsts.append(given[2].sequences[0]) or cut(*given))
    async with open_log(tmp_path) as log:
        await log.append([event(number) for number in range(500)])
        backlog = Backlog(log, "e")
        (first,), _ = await backlog.cut(WANTED, LIMIT)
        following = first.last_sequence + 1
        await until(lambda: firsts == [1, following], "the next cut is encoded")
        if dropped:
            refusal = Refusal(reason="a test", record_batch=b"")
            await log.change(
                RefuseEvent(stream="events", read_from=following, sequence=following, partition=0, refusal=refusal)
            )
        wanted = replace(WANTED, **{"base_sequences": {0: first.record_count}} | change)
        (second,), encoded_bytes = await backlog.cut(wanted, LIMIT)
        header = BatchHeader.parse(await backlog.record_batch(second))
    assert (header.producer_id, header.base_sequence) == (wanted.producer_id, wanted.base_sequences[0])
    assert second.first_sequence == following + dropped
    assert encoded_bytes <= wanted.target_bytes
    assert sum(following <= one <= second.first_sequence for one in firsts) == encodings
