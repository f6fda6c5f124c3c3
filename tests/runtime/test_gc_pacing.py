"""Tests that the garbage collector's threshold follows the heap, and that a quiet process collects too."""

import asyncio
import gc
import weakref

from tests.support.waiting import until
from tidegate_runtime import gc_pacing
from tidegate_runtime.tasks import cancel_and_wait


def test_the_threshold_follows_the_heap_and_is_restored(monkeypatch):
    usual, blocks = gc.get_threshold(), [10**7]
    monkeypatch.setattr(gc_pacing.sys, "getallocatedblocks", lambda: blocks[0])
    with gc_pacing.paced_collections():
        assert gc.get_threshold()[0] == 10**7 // gc_pacing.BLOCKS_PER_THRESHOLD
        blocks[0] = 0
        gc.collect()
        assert gc.get_threshold() == usual
        blocks[0] = 10**8
        gc.collect()
        assert gc.get_threshold()[0] == 10**8 // gc_pacing.BLOCKS_PER_THRESHOLD
    assert gc.get_threshold() == usual


async def test_a_quiet_process_collects_an_old_cycle(monkeypatch):
    def cycle():
        pass

    monkeypatch.setattr(gc_pacing, "INTERVAL_S_MIN", 0.01)
    cycle.itself, alive = cycle, weakref.ref(cycle)
    gc.collect()
    del cycle
    collecting = asyncio.create_task(gc_pacing.keep_collecting(reads_batches=True))
    try:
        await until(lambda: alive() is None, "the cycle is collected")
        assert gc.get_threshold()[0] == gc_pacing.BATCH_OBJECTS
    finally:
        await cancel_and_wait([collecting])


def test_a_large_heap_is_collected_less_often():
    assert [gc_pacing.interval_s(cpu_s) for cpu_s in (0.001, 0.1, 30)] == [10, 50, 600]
