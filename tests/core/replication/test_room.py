"""Tests that `DiskSpace` reports a shortage once, and its end once."""

import os
from pathlib import Path
from typing import NamedTuple

import pytest
from structlog.testing import capture_logs

from tidegate_core.cluster.replication.placement.node_health import LOOK_S, DiskSpace


class Usage(NamedTuple):
    free: int


class Disk:
    """A file system and a clock that the test moves."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, path: Path, free_bytes_min: int) -> None:
        self.free_bytes = 10 * free_bytes_min
        self.fails = False
        self.now_s = 0.0
        self.room = DiskSpace(path, free_bytes_min, lambda: self.now_s)
        monkeypatch.setattr("tidegate_core.cluster.replication.placement.node_health.shutil.disk_usage", self._usage)

    def _usage(self, path: os.PathLike[str]) -> Usage:
        if self.fails:
            raise OSError
        return Usage(self.free_bytes)

    def is_short_with(self, free_bytes: int) -> bool:
        self.free_bytes = free_bytes
        self.now_s += LOOK_S
        return self.room.is_short


def test_it_is_short_below_the_minimum_and_until_there_is_twice_as_much(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    disk = Disk(monkeypatch, tmp_path, 100)
    with capture_logs() as said:
        assert [disk.is_short_with(free) for free in (1000, 100, 99, 100, 199, 200, 100, 0)] == [
            False,
            False,
            True,
            True,
            True,
            False,
            False,
            True,
        ]
    assert [line["event"] for line in said] == ["disk_nearly_full", "disk_has_room_again", "disk_nearly_full"]
    assert said[0]["free_bytes"] == 99
    assert "free some space" in said[0]["hint"]


def test_it_looks_now_and_then_only(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    disk = Disk(monkeypatch, tmp_path, 100)
    assert not disk.room.is_short
    disk.free_bytes = 0
    disk.now_s = LOOK_S / 2
    assert not disk.room.is_short
    disk.now_s = LOOK_S
    assert disk.room.is_short


def test_a_file_system_that_can_not_be_asked_is_as_it_was(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    disk = Disk(monkeypatch, tmp_path, 100)
    assert disk.is_short_with(0)
    disk.fails = True
    assert disk.is_short_with(1000)
    disk.fails = False
    assert not disk.is_short_with(1000)


def test_without_a_minimum_it_is_never_short(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    disk = Disk(monkeypatch, tmp_path, 0)
    assert not disk.is_short_with(0)
