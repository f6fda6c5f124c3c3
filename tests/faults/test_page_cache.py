"""Data that is only in the page cache never counts as stored."""

import os
import shutil

import pytest

from tests.edge.support import EDGE, event, open_log, stored
from tests.support.power_cut import PowerCutDisks
from tidegate_edge.errors import EventLogFailed
from tidegate_edge.event_log.recovery.read_only import ReadOnlyLog
from tidegate_runtime.files import replace_file
from tidegate_sinks.parquet.stores import Folder

pytestmark = [pytest.mark.slow, pytest.mark.peer("mkfs.xfs", "mkfs.ext4")]


@pytest.fixture
def disks(tmp_path):
    with PowerCutDisks(tmp_path, 1, size_mb=32) as disks:
        yield disks


def test_a_saved_file_survives_a_power_cut(disks):
    """The file is new, because ext4 itself flushes a file that replaces another."""
    replace_file(file := disks.paths[1] / "accounts.json", b"whole", mode=0o600)
    disks.cut()
    disks.power_on()
    assert file.read_bytes() == b"whole"


def test_a_parquet_file_survives_a_power_cut(disks):
    store = Folder(disks.paths[1])
    store.write("events/day/0.parquet", b"whole", scratch="partial")
    disks.cut()
    disks.power_on()
    assert store.read("events/day/0.parquet") == b"whole"


async def test_an_edge_forwards_no_event_that_its_failed_disk_lacks(disks, tmp_path, monkeypatch):
    """The device got no PUBACK for that event, and will publish it again."""
    monkeypatch.setattr("tidegate_edge.event_log.writer.FLUSH_AFTER_S", 1000)  # nothing writes while files are copied
    async with open_log(tmp_path / "edge") as log:
        for number in (1, 2):
            await log.append([event(number)])
        card = shutil.copytree(tmp_path / "edge", disks.paths[1] / "edge")
    for path in card.iterdir():
        with path.open("rb") as file:
            os.fsync(file)
    disks.erase(1, event(2).payload)

    log = await ReadOnlyLog.open_after(EventLogFailed("a sync has failed"), card, edge=EDGE, streams=["events"])
    try:
        assert [one["sequence"] for one in await stored(log)] == [1]
    finally:
        await log.close()
