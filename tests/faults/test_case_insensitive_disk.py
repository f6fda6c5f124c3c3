"""Streams whose names differ only in case, on a disk that ignores case."""

import json
import os
import subprocess
from collections import Counter
from contextlib import ExitStack

import pyarrow.parquet
import pytest

from tests.cli.commands.stream_checks import Operator
from tests.cli.commands.tidegate import tidegate
from tests.sinks.rig import create_stream, event, running_core
from tests.support.commits import V0_6_0, parts_of
from tests.support.peers import require_peer
from tests.support.waiting import wait_until
from tidegate_core.cluster import backup
from tidegate_sinks.parquet.stores import Folder
from tidegate_sinks.parquet.target import PartitionFiles
from tidegate_sinks.target import Source

pytestmark = [pytest.mark.slow, pytest.mark.peer("mount.exfat-fuse")]

EVENTS = {"Plant": 3, "plant": 5, "PLANT": 7}


def run(program, *arguments):
    return subprocess.run([require_peer(program), *arguments], check=True, stdout=subprocess.PIPE, text=True).stdout


@pytest.fixture
def exfat(tmp_path):
    if os.geteuid():
        pytest.skip("mounting exFAT needs root")
    image, folder = tmp_path / "exfat.img", tmp_path / "exfat"
    folder.mkdir()
    image.touch()
    os.truncate(image, 64 * 2**20)
    run("mkfs.exfat", image)
    with ExitStack() as stack:
        device = run("losetup", "--find", "--show", image).strip()
        stack.callback(run, "losetup", "--detach", device)
        run("mount.exfat-fuse", device, folder)
        stack.callback(run, "umount", folder)
        yield folder


def test_a_backup_keeps_the_streams_apart(exfat, tmp_path):
    formats = []
    with running_core(tmp_path) as core:
        for stream, count in EVENTS.items():
            create_stream(core, stream).produce(stream, count, partitions=1)
            backup.back_up(tmp_path / "data", folder := exfat / str(count))
            formats.append(json.loads((folder / "node-1/backup.json").read_bytes())["format_version"])
    assert formats == [1, 2, 2], "earlier versions can read every backup that has no such names"
    (copy,) = backup.read_copies(folder)
    backup.check(folder, copy)
    backup.restore(folder, copy, tmp_path / "restored/data")
    with running_core(tmp_path / "restored") as core:

        def events():
            return {name: Operator(core.address).json(f"stream describe {name}")["events"] for name in EVENTS}

        wait_until(lambda: events() == EVENTS, 60, "each stream has its own events")


@pytest.mark.parametrize("has_topic_ids", [True, False])
def test_the_parquet_sink_writes_each_event_once(exfat, has_topic_ids):
    for _ in range(2):
        for stream, count in EVENTS.items():
            files = PartitionFiles(Folder(exfat), Source(stream, "cluster", stream if has_topic_ids else ""), 0, None)
            files.append([event(offset, device=stream) for offset in range(count)], 0)
    # With a path, one of Arrow's threads may still have the file open when the disk is unmounted.
    contents = [pyarrow.BufferReader(file.read_bytes()) for file in exfat.rglob("*.parquet")]
    rows = [row for content in contents for row in pyarrow.parquet.read_table(content).to_pylist()]
    assert Counter(row["device"] for row in rows) == EVENTS


@pytest.mark.long
def test_backups_without_such_names_pass_between_this_version_and_the_release(exfat, tmp_path):
    released = {"PYTHONPATH": V0_6_0.python_path()}
    with parts_of(released["PYTHONPATH"]), running_core(tmp_path) as core:
        create_stream(core, "Plant").produce("Plant", 3, partitions=1)
    for name, writer, reader in (("old", released, {}), ("new", {}, released)):
        for verb, data, env in (("backup", "data", writer), ("restore", name, reader)):
            done = tidegate("cluster", verb, str(exfat / name), "--data-dir", str(tmp_path / data), env=env)
            assert done.returncode == 0, done.stderr
        assert (tmp_path / name / "Plant-0").is_dir()
