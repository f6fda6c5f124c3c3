"""Backs up a running node's data directory, restores it, and reports what a set of backups is missing.

    BACKUP/node-N/               as the data directory, each partition as a crash would have left it
    BACKUP/node-N/backup.json    its node and time, the end of each log, and the CRC-32C of each file
    BACKUP/node-N/offset-mark    the highest client offset, which earlier versions would refuse in backup.json

A backup may be written or copied to a disk that ignores case, such as exFAT. So if two partitions differ only in case,
the folder of the second gets a suffix, and the manifest records its real name.

The nodes need not be backed up at the same moment. A restored node detects the rollback and votes only in unanimous
elections (ADR 0023), so the replica with the longest log leads each partition. If records can be missing, the
partition's offsets then jump ahead (ADR 0055).
"""

import fcntl
import json
import os
import shutil
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime
from functools import partial
from itertools import count
from pathlib import Path
from typing import Final

from crc32c import crc32c

from tidegate_core.cluster.metadata.restored import read_image
from tidegate_core.cluster.offset_marks import MARK_NAME, encode_mark
from tidegate_core.errors import PartitionDamaged
from tidegate_core.log.checkpoint import SyncedEnd, load_checkpoint
from tidegate_core.log.control import read_hidden
from tidegate_core.log.files import DELETED_SUFFIX, PARTIAL_SUFFIX, DamagedFile, replace_file, sync_directory
from tidegate_core.log.identity import IDENTITY_NAME, METADATA_TOPIC, load_identity
from tidegate_core.log.leaps import Mark
from tidegate_core.log.reserve import RESERVE_NAME
from tidegate_core.log.segment import SEGMENT_SUFFIX, crc_fits, read_forward
from tidegate_core.log.snapshots import RESET_NAME
from tidegate_core.log.swap import CLEANED_SUFFIX, SWAP_SUFFIX
from tidegate_core.partition.data_dir import LOCK_NAME, META_NAME, prepare_directory, read_meta
from tidegate_core.partition.restore_note import RestoreNote
from tidegate_runtime.enrolment import SITES_STREAM, SYNC_HINT
from tidegate_runtime.files import allow_open_files
from tidegate_wire.errors import ConfigError, IntegrityError
from tidegate_wire.identifiers import NodeId
from tidegate_wire.records import HEADER_BYTES
from tidegate_wire.uplink.event import EDGES_STREAM, PRODUCERS_STREAM

FORMAT_VERSION: Final = 2
"""Format 2 adds `renamed`. A backup that renames nothing has format 1, so that earlier versions can restore it."""
MANIFEST_NAME: Final = "backup.json"

TRIES: Final = 8
RETRY_S: Final = 0.1
"""The pause before copying a partition again that was truncated or compacted during the copy."""

_CHUNK_BYTES: Final = 1024 * 1024
_METADATA: Final = f"{METADATA_TOPIC}-0"
_COPIED_FIRST: Final = ("__consumer_offsets-", f"{PRODUCERS_STREAM}-", f"{EDGES_STREAM}-")
"""These record the progress of consumers and edges, which must not be ahead of the copied streams."""
_PASSING: Final = frozenset({PARTIAL_SUFFIX, DELETED_SUFFIX, CLEANED_SUFFIX})
_NAMED_MAX: Final = 8
_RENAMED_CHARS_MAX: Final = 240
"""This leaves room for the suffix in a file name of 255 characters."""


@dataclass(slots=True)
class LogCopy:
    """The extent of one partition's log in a backup."""

    topic_id: str
    last_epoch: int = -1
    end_offset: int = 0
    records: int = 0
    controls: list[int] = field(default_factory=list)
    """The offsets of control records, which clients never see."""


@dataclass(slots=True, kw_only=True)
class NodeCopy:
    """The manifest of one node's backup. Partitions are named after their directories."""

    cluster_id: str
    node_id: int
    time_ms: int
    """When copying began."""
    logs: dict[str, LogCopy] = field(default_factory=dict)
    placement: dict[str, tuple[str, Sequence[int]]] = field(default_factory=dict)
    """Topic id and replicas of all partitions of the cluster, as this node knew them."""
    crcs: dict[str, int] = field(default_factory=dict)
    size_bytes: int = 0
    renamed: dict[str, str] = field(default_factory=dict)
    """The partitions whose folder in the backup has another name, by that name."""

    @property
    def name(self) -> str:
        """The name of its folder in the backup."""
        return f"node-{self.node_id}"

    @property
    def moment(self) -> str:
        """`time_ms` as readable text."""
        return f"{datetime.fromtimestamp(self.time_ms / 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"


# --- making a copy


def back_up(data_dir: Path, backup: Path) -> NodeCopy:
    """Copy a node into its folder in `backup`, verifying every batch. The folder appears atomically.

    Raises ConfigError if `data_dir` is not a node's, the copy exists, or a file can't be read or written. Raises
    IntegrityError if a log is damaged.
    """
    with _file_errors(f"{data_dir} can't be copied to {backup}"):
        node_id = node_of(data_dir)
        meta = None if node_id is None else read_meta(data_dir, NodeId(node_id))
        if meta is None or not meta.get("cluster_id"):
            raise ConfigError(
                f"{data_dir} is not the data directory of a cluster node", hint="give the core's --data-dir or --config"
            )
        copy = NodeCopy(cluster_id=meta["cluster_id"], node_id=meta["node_id"], time_ms=time.time_ns() // 1_000_000)
        _keep_apart(backup, data_dir)
        if (backup / copy.name).exists():
            raise ConfigError(f"{backup / copy.name} already exists", hint="use a new folder for each backup")
        allow_open_files()
        with _staging(backup / f"{copy.name}{PARTIAL_SUFFIX}") as target:
            _copy_node(data_dir, target, copy)
            fields = {"format_version": FORMAT_VERSION if copy.renamed else 1, **asdict(copy)}
            if not copy.renamed:
                del fields["renamed"]
            replace_file(target / MANIFEST_NAME, json.dumps(fields | {"crc32c": _crc(fields)}).encode(), durable=True)
            target.rename(backup / copy.name)
            sync_directory(backup)
    return copy


def node_of(data_dir: Path) -> int | None:
    """Return the id of the node that owns a data directory, if it records one."""
    with suppress(FileNotFoundError, NotADirectoryError, ValueError, KeyError, TypeError):
        return int(json.loads((data_dir / META_NAME).read_bytes())["node_id"])
    return None


def _copy_node(data_dir: Path, target: Path, copy: NodeCopy) -> None:
    """Copy the streams, then the metadata (so that it covers their producer ids), then any new partitions."""
    taken, highest = {_METADATA}, 0
    for _ in range(2):
        names = {path.parent.name for path in data_dir.glob(f"*/{IDENTITY_NAME}")} - copy.logs.keys()
        for name in sorted(names, key=lambda name: (name == _METADATA, not name.startswith(_COPIED_FIRST), name)):
            if name.rpartition("-")[2].isdecimal():
                folder = name
                if name != _METADATA and name.lower() in taken:
                    folder = f"{name[:_RENAMED_CHARS_MAX]}+{len(copy.renamed) + 1}"  # no stream's name has a plus
                    copy.renamed[folder] = name
                taken.add(name.lower())
                highest = max(highest, _copy_partition(data_dir / name, target / folder, copy))
    copy.crcs[MARK_NAME] = _write(target / MARK_NAME, [encode_mark(Mark(highest, copy.time_ms))])
    for path in data_dir.iterdir():
        if path.is_file() and path.stem not in (LOCK_NAME, MARK_NAME, "seal") and path.suffix not in _PASSING:
            with suppress(FileNotFoundError):
                copy.crcs[path.name] = _write(target / path.name, [path.read_bytes()])
    # an invalid marker, because a directory without one would be trusted
    copy.crcs["seal"] = _write(target / "seal", [b"{}"])
    copy.size_bytes = sum((target / name).stat().st_size for name in copy.crcs)
    if _METADATA not in copy.logs:
        raise IntegrityError(f"{data_dir} has no {_METADATA}", hint="start the node, and let it catch up")
    copy.placement = _read_placement(target / _METADATA, NodeId(copy.node_id))


def _copy_partition(source: Path, target: Path, copy: NodeCopy) -> int:
    """Copy a partition, and return an offset above all its client offsets."""
    highest = 0
    for tried in count(1):
        target.mkdir()
        try:
            copy.logs[source.name], crcs, highest = _try_partition(source, target)
        except (FileNotFoundError, DamagedFile) as error:
            shutil.rmtree(target)
            if not source.exists():  # deleted, or moved to another node
                break
            if tried == TRIES:
                hint = "no copy was made; back up the other nodes, and see `tidegate manual operate/disk-damage`"
                raise IntegrityError(f"{source} can't be copied: {error}", hint=hint) from error
            time.sleep(tried * RETRY_S)
        else:
            copy.crcs |= {f"{target.name}/{name}": crc for name, crc in crcs.items()}
            sync_directory(target)
            break
    return highest


def _try_partition(source: Path, target: Path) -> tuple[LogCopy, dict[str, int], int]:
    """Try to copy a partition. Its state files are read first, so that they lag the segments as after a crash."""
    with ExitStack() as stack:
        listed = _listing(source)
        files = {name: stack.enter_context((source / name).open("rb")) for name in sorted(listed)}
        small = {name: file.read() for name, file in files.items() if not name.endswith(SEGMENT_SUFFIX)}
        if listed != _listing(source) or any(name == RESET_NAME or name.endswith(SWAP_SUFFIX) for name in listed):
            raise DamagedFile("its files are being replaced; if the node does not run, start it once")
        crcs = {name: _write(target / name, [data]) for name, data in small.items()}
        checkpoint = load_checkpoint(target)
        log = LogCopy(load_identity(target).topic_id.hex)
        hidden = [0, *(number for _, number in (checkpoint.controls if checkpoint else None) or ())]
        segments = sorted(files.keys() - small.keys())
        last_headers: dict[tuple[int, int], tuple[int, bytes]] = {}
        for name in segments:
            log.end_offset = int(name.removesuffix(SEGMENT_SUFFIX))
            descriptor = files[name].fileno()
            crcs[name] = _write(target / name, _whole_batches(descriptor, log, last_headers, hidden))
            size_bytes = (target / name).stat().st_size
            if name != segments[-1] and any(os.pread(descriptor, HEADER_BYTES, size_bytes)):
                raise DamagedFile(f"{name}, byte {size_bytes}: not a whole batch")
        if any(os.pread(file, HEADER_BYTES, at) != header for (file, _), (at, header) in last_headers.items()):
            raise DamagedFile("it keeps being truncated during the copy")
    point = None if checkpoint is None else checkpoint.recovery_point
    on_disk_to = max(0 if point is None else point.offset, SyncedEnd(target).load() or 0)
    if log.end_offset < on_disk_to:
        raise DamagedFile(f"it can be read up to offset {log.end_offset}, but was on disk up to {on_disk_to}")
    if checkpoint is not None and not last_headers:  # retention has left no batch
        log.last_epoch = max((epoch for epoch, _ in checkpoint.leader_epochs), default=-1)
    return log, crcs, log.end_offset - min(hidden)


def _whole_batches(
    descriptor: int, log: LogCopy, last_headers: dict[tuple[int, int], tuple[int, bytes]], hidden: list[int]
) -> Iterator[memoryview]:
    """Yield verified batches.

    `last_headers` receives the last header of each file and epoch. If those headers are unchanged afterwards, nothing
    before them was truncated. `hidden` receives each control record's number of hidden offsets.
    """
    for at, header, batch in read_forward(descriptor, 0, os.fstat(descriptor).st_size):
        if header.base_offset < log.end_offset or not crc_fits(header, batch):
            raise DamagedFile(f"the batch after offset {log.end_offset} is damaged")
        last_headers[descriptor, header.leader_epoch] = at, bytes(batch[:HEADER_BYTES])
        log.last_epoch, log.end_offset = header.leader_epoch, header.last_offset + 1
        if header.is_control:
            log.controls.append(header.base_offset)
            hidden.append(read_hidden(batch))
        else:
            log.records += header.record_count
        yield batch


def _listing(directory: Path) -> dict[str, int]:
    with os.scandir(directory) as entries:
        return {one.name: one.inode() for one in entries if one.is_file() and Path(one.name).suffix not in _PASSING}


def _read_placement(directory: Path, node_id: NodeId) -> dict[str, tuple[str, Sequence[int]]]:
    try:
        image = read_image(directory, node_id)
    except PartitionDamaged as error:
        raise IntegrityError(str(error), hint="see `tidegate manual operate/disk-damage`") from error
    return {
        f"{topic.name}-{index}": (topic.topic_id.hex, replicas)
        for topic in image.topics.values()
        for index, replicas in enumerate(topic.replicas)
    }


# --- inspecting a backup


def read_copies(backup: Path) -> list[NodeCopy]:
    """Return the manifests of a backup, ordered by node.

    Raises ConfigError if there are none, or if they come from several clusters or a later version. Raises
    IntegrityError if one is damaged.
    """
    with _file_errors(f"{backup} can't be read"):
        folders = [path for path in backup.iterdir() if path.name.removeprefix("node-").isdecimal()]
        copies = [_read_manifest(folder / MANIFEST_NAME) for folder in folders if folder.name.startswith("node-")]
    if not copies:
        raise ConfigError(
            f"{backup} has no folder node-N", hint="give the folder that you passed to `tidegate cluster backup`"
        )
    if len({copy.cluster_id for copy in copies}) > 1:
        whose = ", ".join(sorted(f"{copy.name} of {copy.cluster_id}" for copy in copies))
        raise ConfigError(f"{backup} mixes clusters: {whose}", hint="keep each cluster's copies in a folder of its own")
    return sorted(copies, key=lambda copy: copy.node_id)


def _read_manifest(path: Path) -> NodeCopy:
    try:
        fields = json.loads(path.read_bytes())
        is_whole, version = fields.pop("crc32c") == _crc(fields), fields.pop("format_version")
    except ValueError, KeyError, TypeError, AttributeError:
        is_whole = False
    if not is_whole:
        raise IntegrityError(f"{path} is damaged", hint=f"move {path.parent} away to check the other nodes' copies")
    if version not in range(1, FORMAT_VERSION + 1):
        raise ConfigError(
            f"{path} has format {version}, but this version reads up to format {FORMAT_VERSION}",
            hint="run the version that wrote it",
        )
    return NodeCopy(**fields | {"logs": {name: LogCopy(**log) for name, log in fields["logs"].items()}})


def describe(copies: Sequence[NodeCopy]) -> tuple[list[str], bool]:
    """Return a report of what these copies hold and lack, and whether every partition is in at least one."""
    newest = max(copies, key=lambda copy: _length(copy, _METADATA))
    filled_in = dict.fromkeys((copy.node_id for copy in copies), 0)
    as_of: dict[str, list[str]] = {}
    missing = []
    for name, (topic_id, replicas) in sorted(newest.placement.items()):
        hosts = [copy for copy in copies if copy.node_id in replicas]
        holders = [copy for copy in hosts if name in copy.logs and copy.logs[name].topic_id == topic_id]
        if not holders:
            missing.append(name)
            continue
        best = max(holders, key=partial(_length, name=name))
        as_of.setdefault(best.moment, []).append(name)
        most = best.logs[name]
        for copy in hosts:
            end = min(most.end_offset, copy.logs[name].end_offset) if copy in holders else 0
            filled_in[copy.node_id] += min(most.records, most.end_offset - end - sum(at >= end for at in most.controls))
    lines = [
        f"node {copy.node_id}: copied {copy.moment}"
        + (f"; gets {filled_in[copy.node_id]:,} records from newer copies" if filled_in[copy.node_id] else "")
        for copy in copies
    ]
    absent = {node for _, replicas in newest.placement.values() for node in replicas} - filled_in.keys()
    lines += [f"node {node}: no copy here; if there is none, start it on an empty directory" for node in sorted(absent)]
    for moment, names in sorted(as_of.items()):
        which = "all partitions" if len(names) == len(newest.placement) else _some(names)
        lines.append(f"lacks: records stored after {moment} in {which}")
    lines.append(f"lacks: changes to streams, users and rights after {newest.moment}, unless a node still has them")
    if f"{SITES_STREAM}-0" in newest.placement:
        lines.append(f"lacks: joins and revocations after the backup; when a bridge runs again, {SYNC_HINT}")
    if missing:
        lines.append(f"lacks: all of {_some(missing)}, which no copy here has")
    return lines, not missing


def _length(copy: NodeCopy, name: str) -> tuple[int, int, int]:
    """Rank a copy's log as an election would. Of equal logs, the later copy covers more time."""
    return copy.logs[name].last_epoch, copy.logs[name].end_offset, copy.time_ms


def _some(names: Sequence[str]) -> str:
    users_first = sorted(names, key=lambda name: name.startswith(("__", "tidegate.")))
    shown = ", ".join("{}[{}]".format(*name.rsplit("-", 1)) for name in users_first[:_NAMED_MAX])
    return shown + (f" and {len(names) - _NAMED_MAX} more" if len(names) > _NAMED_MAX else "")


def check(backup: Path, copy: NodeCopy) -> None:
    """Verify every file of a copy.

    Raises IntegrityError if a file is missing or changed, and ConfigError if one can't be read.
    """
    with _file_errors(f"{backup} can't be read"):
        for name, crc in copy.crcs.items():
            for _ in _checked(backup / copy.name / name, crc):
                pass


# --- restoring


def restore(backup: Path, copy: NodeCopy, data_dir: Path, *, replace: bool = False, plan: Mark | None = None) -> None:
    """Restore a copy into `data_dir`. With `replace`, existing data moves to the subfolder `replaced.N`.

    The offsets continue at `plan`, or else make a large jump.

    Raises ConfigError if a node is running there, if there is data and `replace` is false, or if writing fails. Raises
    IntegrityError, without changing anything, if the copy is damaged.
    """
    with _file_errors(f"{backup / copy.name} can't be copied to {data_dir}"):
        _keep_apart(backup, data_dir)
        prepare_directory(data_dir)
        with (data_dir / LOCK_NAME).open("ab") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                raise ConfigError(f"a node runs on {data_dir}", hint="stop the bridges and all nodes first") from None
            _give(data_dir, [data_dir / LOCK_NAME])
            staging = data_dir / f"restoring{PARTIAL_SUFFIX}"
            kept = {LOCK_NAME, RESERVE_NAME, staging.name, "lost+found"}
            kept |= {path.name for path in data_dir.glob("replaced.[0-9]*")}
            old = [path for path in data_dir.iterdir() if path.name not in kept]
            if old and not replace:
                raise ConfigError(
                    f"{data_dir} has data, perhaps newer than the backup", hint="--replace moves it aside"
                )
            with _staging(staging):
                _unpack(backup / copy.name, copy, staging)
                ends = {name: (log.topic_id, log.end_offset) for name, log in copy.logs.items()}
                RestoreNote(copy.time_ms, ends, plan).write(staging)
                _give(data_dir, staging.rglob("*"))
                _exchange(data_dir, old, staging)


def _unpack(source: Path, copy: NodeCopy, target: Path) -> None:
    folders = set()
    for name, crc in copy.crcs.items():
        first, slash, rest = name.partition("/")
        file = target / (copy.renamed.get(first, first) + slash + rest)
        if not file.resolve().is_relative_to(target.resolve()):
            raise IntegrityError(f"{source / MANIFEST_NAME} names {name!r}, which is outside of the copy")
        file.parent.mkdir(mode=0o700, exist_ok=True)
        _write(file, _checked(source / name, crc))
        folders.add(file.parent)
    for folder in folders:
        sync_directory(folder)


def _exchange(data_dir: Path, old: Sequence[Path], new: Path) -> None:
    """Swap the old files for the new. A temporary `meta.json` keeps a node from starting on a mix after a crash."""
    meta = data_dir / META_NAME
    aside = next(path for number in count(1) if not (path := data_dir / f"replaced.{number}").exists())
    if old:
        aside.mkdir(mode=0o700)
        _give(data_dir, [aside])
    if meta in old:
        replace_file(aside / META_NAME, meta.read_bytes(), durable=True)
    replace_file(meta, b"`tidegate cluster restore` did not finish: type it again, with --replace\n", durable=True)
    for paths, folder in ((old, aside), (list(new.iterdir()), data_dir)):
        for path in paths:
            if path.name != META_NAME:
                path.rename(folder / path.name)
        if paths:
            sync_directory(folder)
    (new / META_NAME).replace(meta)
    sync_directory(data_dir)


def _give(data_dir: Path, paths: Iterable[Path]) -> None:
    """Give the files to the owner of the data directory, because the node runs as that user."""
    if os.geteuid() == 0:
        owner = data_dir.stat()
        for path in paths:
            os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)


# --- files


def _keep_apart(backup: Path, data_dir: Path) -> None:
    if backup.resolve().is_relative_to(data_dir.resolve()):
        raise ConfigError(f"{backup} is inside the data directory", hint="keep a backup on another disk")


def _checked(path: Path, expected_crc: int) -> Iterator[bytes]:
    hint = "nothing was changed; take another backup, or start this node on an empty directory"
    if not path.is_file():
        raise IntegrityError(f"{path} is missing", hint=hint)
    crc = 0
    with path.open("rb") as file:
        while chunk := file.read(_CHUNK_BYTES):
            crc = crc32c(chunk, crc)
            yield chunk
    if crc != expected_crc:
        raise IntegrityError(f"{path} is damaged", hint=hint)


def _write(path: Path, chunks: Iterable[bytes | memoryview]) -> int:
    """Write and sync a file, and return its CRC."""
    crc = 0
    with open(path, "xb", buffering=_CHUNK_BYTES, opener=partial(os.open, mode=0o640)) as file:
        for chunk in chunks:
            file.write(chunk)
            crc = crc32c(chunk, crc)
        file.flush()
        os.fsync(file.fileno())
    return crc


def _crc(fields: object) -> int:
    return crc32c(json.dumps(fields, sort_keys=True).encode())


@contextmanager
def _staging(path: Path) -> Iterator[Path]:
    """Provide an empty temporary folder, and remove it afterwards."""
    shutil.rmtree(path, ignore_errors=True)
    path.mkdir(mode=0o700, parents=True)
    try:
        yield path
    finally:
        shutil.rmtree(path, ignore_errors=True)


@contextmanager
def _file_errors(what: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise ConfigError(f"{what}: {error}", hint="check the path, its permissions and the free space") from error
