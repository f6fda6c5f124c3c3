"""The Parquet sink, with DuckDB as the reader and MinIO as the S3 server."""

import asyncio
import json
import shutil

import pyarrow.fs
import pyarrow.parquet
import pytest

from tests.sinks.parquet_rig import numbered, select
from tests.sinks.rig import (
    DEADLINE_S,
    NOT_JSON,
    PARTITION,
    SOURCES,
    batch_of,
    copy_to_end,
    event,
    hostile_events,
    minio,
    sink,
    tidegate,
)
from tests.support.ports import free_ports
from tests.support.waiting import wait_until
from tidegate.errors import IntegrityError, RefusedError
from tidegate_sinks.parquet.settings import ParquetSettings
from tidegate_sinks.parquet.stores import Folder
from tidegate_sinks.parquet.target import ParquetTarget
from tidegate_sinks.target import TargetUnavailableError


async def resumed(folder, **settings):
    target = ParquetTarget(ParquetSettings(core=["127.0.0.1:1"], to=str(folder), **settings))
    await target.open()
    offset = (await target.start_offsets([PARTITION], SOURCES))[PARTITION]
    return target, 0 if offset == "earliest" else offset


async def test_duckdb_reads_hostile_events(tmp_path):
    events = hostile_events()
    target, _ = await resumed(tmp_path)
    await target.write(batch_of(events))
    rows = select(tmp_path, "epoch_ms(receive_time), payload, device, json, epoch_ms(event_time)")
    assert [row[1:3] for row in rows] == [(one.payload, one.device) for one in events]
    assert [row[1] for row in rows if row[3] is None] == NOT_JSON


@pytest.mark.slow
def test_topic_filters_choose_the_events_and_the_sink_continues_after_the_others(core, tmp_path):
    stream = core.new_stream()
    core.produce(stream, 12)
    copy_to_end("parquet", core, stream, "--to", tmp_path, "--topic", "+/+/d-1", "--topic", "plant/7/d-2/#")
    assert select(tmp_path) == [(1,), (2,), (5,), (6,), (9,), (10,)]
    assert [json.loads(path.read_text())["next_offset"] for path in tmp_path.rglob("*.json")] == [3] * 4


@pytest.mark.parametrize("text", ["", "a/#/b", "a+", "$share/g/a"])
def test_a_wrong_topic_filter_is_refused(text):
    with pytest.raises(ValueError, match=r"not a topic filter|shared subscription"):
        ParquetSettings(core=["127.0.0.1:1"], to="archive", topic=[text])


async def test_a_truncated_file_does_not_count_as_written(tmp_path, monkeypatch):
    events, write = [event(offset) for offset in range(30)], Folder.write

    def truncating_write(self, path, content, *, scratch):
        write(self, path, content[:-100] if path.endswith(".parquet") else content, scratch=scratch)
        if path.endswith(".parquet"):
            raise TargetUnavailableError("the upload broke")

    with monkeypatch.context() as patch:
        patch.setattr(Folder, "write", truncating_write)
        with pytest.raises(TargetUnavailableError):
            await (await resumed(tmp_path))[0].write(batch_of(events[:10]))
    target, offset = await resumed(tmp_path)
    assert offset == 0
    await target.write(batch_of(events))
    assert select(tmp_path) == numbered(30)


async def test_a_large_batch_is_encoded_in_row_groups(tmp_path, monkeypatch):
    monkeypatch.setattr("tidegate_sinks.parquet.files.ROW_GROUP_BYTES", 1_000)
    events = [event(offset, b'"%0148d"' % offset) for offset in range(10)]
    await (await resumed(tmp_path))[0].write(batch_of(events))
    assert pyarrow.parquet.read_metadata(next(tmp_path.rglob("*.parquet"))).num_row_groups == 3
    assert select(tmp_path, "payload, json") == [(one.payload, one.payload.decode()) for one in events]


async def test_a_former_owner_of_a_partition_adds_no_duplicates(tmp_path):
    events = [event(offset) for offset in range(30)]
    (former, _), (owner, _) = await resumed(tmp_path), await resumed(tmp_path)
    await owner.write(batch_of(events[:10]))
    await former.write(batch_of(events[:20]))
    await owner.write(batch_of(events[10:]))
    assert select(tmp_path) == numbered(30)


async def test_files_may_be_moved_away_but_a_damaged_progress_file_is_an_error(tmp_path):
    target, _ = await resumed(tmp_path)
    await target.write(batch_of([event(0), event(1)]))
    shutil.rmtree(tmp_path / "events")
    assert (await resumed(tmp_path))[1] == 2
    next(tmp_path.rglob("*.json")).write_text("[")
    with pytest.raises(IntegrityError, match="is damaged"):
        await resumed(tmp_path)


async def numbers_after_runs(folder, *raws, name="c"):
    """Write each value in a run of its own, and return the numbers in all files."""
    for raw in raws:
        target, offset = await resumed(folder, values=True)
        await target.write(batch_of([event(offset, json.dumps({name: raw}).encode())]))
    return [number for _, number in select(folder, 'sequence, "values"[1].value')]


@pytest.mark.parametrize(
    ("raws", "expected"),
    [
        ([-18, "offline", False, -18], [-18, None, None, -18]),
        ([4.5, 327.67, 327.67], [4.5, None, None]),
        ([-120, -127], [-120, -127]),
        ([True, "offline", False], [1, None, 0]),
        (["Online", "Offline"], [1, 0]),
    ],
)
async def test_a_restart_changes_no_verdict_on_a_probe(tmp_path, raws, expected):
    assert await numbers_after_runs(tmp_path, *raws) == expected


async def test_the_past_of_a_field_with_any_name_outlasts_the_data_files(tmp_path):
    await numbers_after_runs(tmp_path, -18, name="c\ud800")
    shutil.rmtree(tmp_path / "events")
    assert await numbers_after_runs(tmp_path, False, name="c\ud800") == [None]


@pytest.mark.parametrize("damage", [b"[", b"\xff", b"{}", b'[[["a", "b", "c"], {"c": []}]]'])
async def test_damaged_pasts_are_written_anew(tmp_path, damage):
    await numbers_after_runs(tmp_path, -18)
    next(tmp_path.rglob("*.pasts")).write_bytes(damage)
    assert await numbers_after_runs(tmp_path, -19, False) == [-18, -19, None]


async def test_a_second_attempt_at_a_file_starts_from_the_same_past(tmp_path, monkeypatch):
    (target, _), write = await resumed(tmp_path, values=True), Folder.write
    batch = batch_of([event(0, b'{"c": "offline"}'), event(1, b'{"c": true}')])

    def failing_write(self, path, content, *, scratch):
        if path.endswith(".parquet"):
            raise TargetUnavailableError("the upload broke")
        write(self, path, content, scratch=scratch)

    with monkeypatch.context() as patch:
        patch.setattr(Folder, "write", failing_write)
        with pytest.raises(TargetUnavailableError):
            await target.write(batch)
    await target.write(batch)
    assert await numbers_after_runs(tmp_path) == [0, 1]


async def test_a_file_in_place_of_the_folder_is_a_clear_error(tmp_path):
    (tmp_path / "archive").touch()
    with pytest.raises(RefusedError, match="Not a directory"):
        await resumed(tmp_path / "archive")


@pytest.mark.slow
def test_files_close_by_size_and_by_time_and_hold_each_event_once_through_kills(core, tmp_path):
    stream, archive = core.new_stream(), tmp_path / "archive"
    core.produce(stream, 10_001)
    options = ("--to", archive, "--batch-bytes-max", "4096", "--batch-wait-s", "1")
    for files in (5, 40):
        with sink("parquet", core, stream, tmp_path, *options):
            wait_until(lambda files=files: len(list(archive.rglob("*.parquet"))) >= files, DEADLINE_S, "files appear")
    with sink("parquet", core, stream, tmp_path, "--to", archive, "--batch-wait-s", "0.5") as last:
        core.produce(stream, 1, first=10_002)
        wait_until(lambda: len(select(archive)) >= 10_002, DEADLINE_S, "the last file closes by time")
        assert last.terminate() == 0
    assert select(archive) == numbered(10_002)


@pytest.mark.peer("minio")
def test_s3_gets_each_event_once_through_an_outage_and_a_kill(core, tmp_path):
    stream, ports, secret = core.new_stream(), free_ports(2), tmp_path / "secret"
    login = ["--s3-endpoint", f"http://127.0.0.1:{ports[0]}", "--s3-region", "us-east-1"]
    login += ["--s3-access-key", "tidegate", "--s3-secret-key-file", secret]
    options = ["--to", "s3://sensors/archive", *login]

    def file_count(s3):
        files = s3.get_file_info(pyarrow.fs.FileSelector("sensors", recursive=True))
        return sum(file.path.endswith(".parquet") for file in files)

    core.produce(stream, 1_000)
    with minio(tmp_path, *ports) as s3:
        s3.create_dir("sensors")
        for password, bucket, reason in (
            ("wrong", "sensors", "SignatureDoesNotMatch"),
            ("correct-horse", "none", "NoSuchBucket"),
        ):
            secret.write_text(password)
            refused = tidegate("sink", "parquet", "--core", core.address, "--to", f"s3://{bucket}", *login)
            assert (refused.returncode, reason in refused.stderr) == (4, True), refused.stderr
        copy_to_end("parquet", core, stream, *options)
        for prefix, is_new in (("archive", False), ("arch", True), ("arch", True)):
            settings = ParquetSettings(
                core=[core.address],
                to=f"s3://sensors/{prefix}",
                s3_endpoint=login[1],
                s3_region="us-east-1",
                s3_access_key="tidegate",
                s3_secret_key_file=secret,
            )
            asyncio.run((target := ParquetTarget(settings)).open())
            assert asyncio.run(target.copies_all_streams()) == is_new
        before = file_count(s3)
    core.produce(stream, 2_000, first=1_001)
    with sink("parquet", core, stream, tmp_path, *options, "--batch-events-max", "100") as running:
        running.wait_for_log("sink_waits_for_target", DEADLINE_S)
        with minio(tmp_path, *ports) as s3:
            wait_until(lambda: file_count(s3) > before, DEADLINE_S, "the sink continues")
            running.kill()
            copy_to_end("parquet", core, stream, *options)
            (tmp_path / "copy").mkdir()
            pyarrow.fs.copy_files("sensors/archive", str(tmp_path / "copy"), source_filesystem=s3)
    assert select(tmp_path / "copy") == numbered(3_000)
