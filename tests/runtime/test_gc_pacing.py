"""Tests that the garbage collector's threshold follows the heap, and that a quiet process collects too."""

import asyncio
import gc
import sys
import time
import weakref
from types import SimpleNamespace

import psutil
import pytest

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


@pytest.mark.parametrize("cause", ["objects", "buffers", "time"])
async def test_a_large_heap_is_collected_in_full_only_when_it_grows_or_after_a_long_time(monkeypatch, cause):
    def old():
        pass

    pauses, collect, now_s = [], gc_pacing.collect, [0.0]
    monkeypatch.setattr(gc_pacing, "INTERVAL_S_MIN", 0.01)
    monkeypatch.setattr(gc_pacing, "time", SimpleNamespace(monotonic=lambda: now_s[0], thread_time=time.thread_time))
    monkeypatch.setattr(gc_pacing, "collect", lambda: pauses.append(collect()) or 0.4)
    collecting = asyncio.create_task(gc_pacing.keep_collecting_with_few_pauses())
    try:
        await until(lambda: pauses, "the first full collection")

        def young():
            pass

        old.itself, young.itself, old_alive, young_alive = old, young, weakref.ref(old), weakref.ref(young)
        del young
        await until(lambda: young_alive() is None, "a young cycle is collected")
        assert len(pauses) == 1
        if cause == "objects":
            old.held = [object() for _ in range(sys.getallocatedblocks() // 5)]
        elif cause == "buffers":
            old.held = b"x" * max(psutil.Process().memory_info().rss // 5, 2**26)
        else:
            now_s[0] += gc_pacing.POSTPONED_S_MAX
        del old
        await until(lambda: old_alive() is None, "the old cycle is collected")
    finally:
        await cancel_and_wait([collecting])
