"""Tests kill -9 and failing disks in real processes: no acknowledged event is lost or duplicated, and sequences have no
gaps.
"""

import asyncio
import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.edge.courier import Core, drained
from tests.edge.format1 import write_format1
from tests.edge.support import event, open_log, stored
from tests.support.peers import require_peer
from tests.support.seeds import seeded
from tidegate_edge.event_log.opening import FILE_NAME

OLD_EVENTS = 100


async def survives(directory, call, action):
    """Migrate a log, append, send and close, with a fault at a system call; then start again. Returns the child."""
    write_format1(directory, [event(n) for n in range(1, OLD_EVENTS + 1)], cuts=[(1, 10), (11, 30)])
    ledger = directory / "ledger"
    ledger.write_text(f"stored {OLD_EVENTS}\n")
    command = [require_peer("strace"), "-f", "-o", str(directory / "calls"), f"--trace={call}"]
    command += [f"--inject={call}:{action}", sys.executable, "-m", "tests.edge.crash_child", directory, ledger]
    child = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=100)
    core, acknowledged = Core(), 0
    for word, value in map(str.split, ledger.read_text().split("\n")[:-1]):
        if word == "sent":
            core.produce("events", 0, bytes.fromhex(value))
        else:
            acknowledged = int(value)
    async with open_log(directory) as log:
        await drained(log, core)
    numbers = [json.loads(record.value)["sequence"] for record in core.records["events"]]
    assert numbers == core.sequences() == list(range(1, max(acknowledged, len(numbers)) + 1)), action
    assert not list(directory.glob("damaged*")), action
    return child


@pytest.mark.peer("strace")
@pytest.mark.parametrize("first", range(1, 400, 50))
async def test_nothing_acknowledged_is_lost_or_doubled_by_kill_9_at_any_write(tmp_path, first):
    child = await survives(tmp_path, "pwrite64", f"signal=KILL:when={first + seeded().randrange(50)}")
    assert child.returncode == -9, child.stderr


@pytest.mark.peer("strace")
async def test_a_failing_fsync_ends_the_log_and_nothing_is_acknowledged_after_it(tmp_path):
    """The fault comes after the log has been opened. Which of the two calls SQLite uses depends on its build."""
    child = await survives(tmp_path, "fsync,fdatasync", f"error=EIO:when={seeded().randrange(35, 45)}+")
    assert "EventLogFailed" in child.stderr
    assert "SQLITE_IOERR_FSYNC" in child.stderr


@pytest.mark.peer("strace")
@pytest.mark.parametrize(("error", "code"), [("EDQUOT", 0), ("ENOSPC", 0), ("EIO", 1)])
async def test_writes_that_fail_for_want_of_room_are_waited_out_and_others_are_not(tmp_path, error, code):
    first = seeded().randrange(300, 380)
    child = await survives(tmp_path, "pwrite64", f"error={error}:when={first}..{first + 3}")
    assert child.returncode == code, child.stderr


@pytest.mark.slow
async def test_a_copy_of_the_files_at_any_instant_is_a_whole_log(tmp_path: Path) -> None:
    """What a power cut leaves, but for the sectors that were not flushed: the files as they are in the middle."""
    data = tmp_path / "data"
    async with open_log(data) as log:
        for group in range(20):
            await log.append([event(group * 100 + n) for n in range(1, 101)])
            copy = tmp_path / f"copy-{group}"
            copy.mkdir()
            for name in (FILE_NAME, f"{FILE_NAME}-wal"):
                shutil.copy(data / name, copy / name)
    for group in range(20):
        async with open_log(tmp_path / f"copy-{group}") as log:
            assert [item["sequence"] for item in await stored(log)] == list(range(1, group * 100 + 101))
