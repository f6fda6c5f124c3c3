"""Tests that a node drops the state of the producer ids that bridges have retired, and of no others."""

from uuid import uuid4

from tests.core.log.support import ALONE, NODE, NOW_MS, commit, lead_alone, make_batch, values
from tests.support.waiting import until
from tidegate_core.log.config import LogConfig
from tidegate_core.partition.data_dir import DataDir
from tidegate_core.partition.log_manager import LogManager
from tidegate_wire.uplink.event import PRODUCERS_STREAM


async def test_a_tombstone_drops_one_producer_and_the_others_still_have_their_duplicates_recognised(tmp_path):
    async with await LogManager.open(
        DataDir.claim(tmp_path, node_id=NODE),
        config_of=lambda _: LogConfig(),
        clock_ms=lambda: NOW_MS,
        upkeep_interval_s=0.01,
    ) as logs:
        events, owners = (logs.create(name, 0, LogConfig(), uuid4(), ALONE) for name in ("events", PRODUCERS_STREAM))
        lead_alone(events)
        lead_alone(owners)
        batches = {number: make_batch(values(1), producer=(number, 0, 0)) for number in (1, 2, 3)}
        offsets = {number: await commit(events, batch) for number, batch in batches.items()}
        await commit(events, make_batch([(b"1", None)]))
        for retired in (2, 3):
            others = [(b"1", b"{}"), (None, None), (b"x", None), (b"9" * 5_000, None)]
            await commit(owners, make_batch([*others, (b"%d" % retired, None)]))
            await until(lambda retired=retired: events.producers.get(retired) is None, "upkeep forgets the producer")
        assert [number for number, _ in events.producers.items()] == [1]
        assert await commit(events, batches[1]) == offsets[1]
