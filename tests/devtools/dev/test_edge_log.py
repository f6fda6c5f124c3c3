"""Tests reading the stored and buffered counts from the event log of a running edge."""

from pathlib import Path

from tests.edge.support import event, open_log
from tidegate_devtools.dev.data_dir import DataDir, EdgeLog, Stored
from tidegate_edge.event_log import AddBatchSet, EncodedBatch, EventLog, SettleBatchSet
from tidegate_edge.event_log.changes import Flush
from tidegate_wire.identifiers import BatchSequence, EventSequence, ProducerEpoch, ProducerId


def test_without_a_file_nothing_is_stored(tmp_path: Path) -> None:
    assert EdgeLog(tmp_path / "event-log.db").read() == Stored()
    assert list(tmp_path.iterdir()) == []


async def settle(log: EventLog, first: int, last: int) -> None:
    """Cut a batch, as the uplink does, and have it acknowledged by the core."""
    batch = EncodedBatch(
        partition=0, base_sequence=BatchSequence(0), record_count=last - first + 1, record_batch=b"x", crc=1
    )
    (cut,) = await log.change(
        AddBatchSet(
            stream="events",
            read_from=EventSequence(first),
            first_sequence=EventSequence(first),
            last_sequence=EventSequence(last),
            device_partitions=0,
            producer_id=ProducerId(7),
            producer_epoch=ProducerEpoch(0),
            batches=[batch],
        )
    )
    await log.change(SettleBatchSet(cut=cut.cut))
    await log.change(Flush())


async def test_what_the_edge_stores_and_frees_is_seen_while_it_runs_and_afterwards(tmp_path: Path) -> None:
    path = DataDir(tmp_path).edge_log
    edge_log = EdgeLog(path)
    async with open_log(path.parent) as log:
        assert edge_log.read() == Stored()
        await log.append([event(number) for number in range(1, 101)])
        assert edge_log.read() == Stored(last_sequence=100, buffered=100)
        await settle(log, 1, 60)
        assert edge_log.read() == Stored(last_sequence=100, buffered=40)
        assert edge_log.read().committed == 60
    assert edge_log.read() == EdgeLog(path).read() == Stored(last_sequence=100, buffered=40)


async def test_a_drained_log_still_knows_how_far_it_came(tmp_path: Path) -> None:
    path = DataDir(tmp_path).edge_log
    async with open_log(path.parent) as log:
        await log.append([event(1), event(2)])
        await settle(log, 1, 2)
    assert EdgeLog(path).read() == Stored(last_sequence=2, buffered=0)
