"""Tests that the garbage collector's threshold follows the heap."""

import gc

from tidegate_runtime import gc_pacing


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
