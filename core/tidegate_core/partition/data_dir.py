"""Locks a data directory for one process, and records the node and cluster that it belongs to.

Each directory gets a random id when it is created, so that a node with a wiped disk can be recognised.

- `lock`: held with flock while the core runs. Contains its process id.
- `meta.json`: format version, node id and directory id, and later the cluster's id and founders.
- `clock`: how long the node has run, which is the clock by which records and producers age.
- `restored`: describes the last restore from a backup, if any. The file's time is that of the restore.
- `votes`: the election state of all partitions.
- `reserve/`: disk space for the writes that must succeed on a full disk.
- `TOPIC-INDEX/`: one partition.
"""

import base64
import errno
import fcntl
import json
import os
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from uuid import UUID, uuid4

from crc32c import crc32c

from tidegate_core.errors import DataDirError
from tidegate_core.log.checkpoint import load_checkpoint
from tidegate_core.log.files import DamagedFile, replace_file, seal_twice, unless_full, unseal_either
from tidegate_core.log.identity import PartitionIdentity, id_of_old_topic, write_identity
from tidegate_core.log.segment import SEGMENT_SUFFIX
from tidegate_runtime.hints import by_platform
from tidegate_runtime.private_files import make_private_directory
from tidegate_wire.errors import ConfigError
from tidegate_wire.identifiers import NodeId

FORMAT_VERSION: Final = 2
_SINGLE_NODE_VERSION: Final = 1
"""The format from before clusters existed. It is migrated when it is opened."""

LOCK_NAME: Final = "lock"
META_NAME: Final = "meta.json"
CLOCK_NAME: Final = "clock"
RESTORED_NAME: Final = "restored"
_CLOCK_KIND: Final = b"TGCLOCK1"

_REMEDIES: Final = {
    errno.EROFS: "the kernel makes a disk read-only after errors: check dmesg, run fsck and mount it writable; "
    "{writable}",
    errno.EACCES: "make the user that runs the core the owner of the folder and its contents (chown -R)",
    errno.EPERM: "make the user that runs the core the owner of the folder and its contents (chown -R), and check "
    "lsattr",
    errno.EEXIST: "a file has the folder's name: move it away",
    errno.ENOTDIR: "a part of the folder's path is a file: move it away",
}

_PARTITION_DIRECTORY = re.compile(r"(?P<topic>[a-zA-Z0-9._-]{1,249})-(?P<index>0|[1-9][0-9]{0,9})")


Founders = tuple[tuple[NodeId, UUID], ...]
"""The metadata voters that the cluster was created with, and the ids of their directories."""


@dataclass(slots=True)
class DataDir:
    """A locked data directory."""

    path: Path
    node_id: NodeId
    directory_id: UUID
    cluster_id: str | None
    """None until the node has joined a cluster."""
    founders: Founders
    is_replacement: bool
    """Whether the cluster is older than this directory, so that records which this node acknowledged may be lost."""
    _lock: int

    @classmethod
    def claim(cls, path: Path, *, node_id: NodeId) -> DataDir:
        """Lock the directory and check that it belongs to this node. An empty one is initialized.

        Raises DataDirError if it is in use, another node's, or from a newer version. Raises ConfigError if it is
        read-only, not accessible, or not a directory, and OSError if the disk fails.
        """
        try:
            return cls._claim(path, node_id)
        except OSError as error:
            if error.errno not in _REMEDIES:
                raise
            writable = by_platform(
                packages="under systemd, list the folder in ReadWritePaths=",
                container="in a container, put the folder on a writable volume",
            )
            raise ConfigError(
                f"--data-dir: {path} can't be written: {error.strerror}",
                hint=f"{_REMEDIES[error.errno].format(writable=writable)}; or choose another --data-dir",
            ) from error

    @classmethod
    def _claim(cls, path: Path, node_id: NodeId) -> DataDir:
        prepare_directory(path)
        if not os.access(path, os.W_OK):
            code = errno.EROFS if os.statvfs(path).f_flag & os.ST_RDONLY else errno.EACCES
            raise OSError(code, os.strerror(code))
        lock = _lock(path)
        try:
            meta = read_meta(path, node_id)
            if meta is None:
                directory = cls(path, node_id, uuid4(), None, (), False, lock)
                directory._write()
                return directory
            if meta["format_version"] != FORMAT_VERSION:
                meta = _upgrade(path / META_NAME, meta)
            founders = tuple((NodeId(node), UUID(found)) for node, found in meta["founders"])
            directory_id = UUID(meta["directory_id"])
            return cls(path, node_id, directory_id, meta["cluster_id"], founders, meta["is_replacement"], lock)
        except BaseException:
            os.close(lock)
            raise

    def found(self, cluster_id: str, founders: Founders, *, is_replacement: bool) -> None:
        """Durably record that the node belongs to this cluster. Raise OSError if that fails."""
        assert self.cluster_id is None
        self.cluster_id, self.founders, self.is_replacement = cluster_id, founders, is_replacement
        try:
            self._write()
        except OSError:
            self.cluster_id, self.founders, self.is_replacement = None, (), False
            raise

    def _write(self) -> None:
        meta = {
            "format_version": FORMAT_VERSION,
            "cluster_id": self.cluster_id,
            "node_id": self.node_id,
            "directory_id": str(self.directory_id),
            "founders": [[node, str(directory)] for node, directory in self.founders],
            "is_replacement": self.is_replacement,
        }
        _save_meta(self.path / META_NAME, meta)

    def partitions(self) -> Iterator[tuple[str, int, Path]]:
        """Topic, index and directory of each partition."""
        yield from _partitions(self.path)

    def release(self) -> None:
        """Release the lock. Further calls do nothing."""
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1


class RunningClock:
    """A millisecond clock that advances only while the node runs, and continues across restarts.

    It ignores the wall clock. Downtime does not count, because it can't be distinguished from a clock correction.
    """

    def __init__(self, directory: Path, monotonic_s: Callable[[], float], wall_clock_ms: int) -> None:
        self._path = directory / CLOCK_NAME
        self._monotonic_s = monotonic_s
        try:
            start_ms = int(unseal_either(_CLOCK_KIND, self._path.read_bytes()))
        except OSError, ValueError:
            start_ms = max(_times_in_logs(directory, wall_clock_ms), default=wall_clock_ms)
        self._origin_ms = start_ms - int(monotonic_s() * 1000)

    def now_ms(self) -> int:
        """The time; only differences mean anything, and only on this node."""
        return self._origin_ms + int(self._monotonic_s() * 1000)

    def save(self) -> None:
        """Save the time. If that fails or is lost, the next run starts earlier and keeps records longer."""
        with suppress(OSError):
            replace_file(self._path, seal_twice(_CLOCK_KIND, b"%d\n" % self.now_ms()), durable=False)


def _times_in_logs(path: Path, wall_clock_ms: int) -> Iterator[int]:
    """Yield the segments' last append times, which are lower bounds for the clock."""
    for _, _, directory in _partitions(path):
        with suppress(OSError, DamagedFile):
            checkpoint = load_checkpoint(directory)
            if checkpoint is not None and checkpoint.segment_times is None:
                for segment in directory.glob(f"*{SEGMENT_SUFFIX}"):
                    yield min(segment.stat().st_mtime_ns // 1_000_000, wall_clock_ms)
            elif checkpoint is not None:
                yield from (time_ms for _, time_ms in checkpoint.segment_times or ())


def _partitions(path: Path) -> Iterator[tuple[str, int, Path]]:
    for directory in sorted(path.iterdir()):
        match = _PARTITION_DIRECTORY.fullmatch(directory.name)
        if match is not None and directory.is_dir():
            yield match["topic"], int(match["index"]), directory


def _lock(path: Path) -> int:
    descriptor = os.open(path / LOCK_NAME, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o640)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        holder = os.pread(descriptor, 20, 0).decode("ascii", "replace").strip() or "unknown"
        os.close(descriptor)
        raise DataDirError(
            f"{path} is in use by another process (pid {holder})", hint="stop it, or choose another --data-dir"
        ) from None
    except BaseException:
        os.close(descriptor)
        raise
    with unless_full():  # the process id only serves the message above
        os.ftruncate(descriptor, os.pwrite(descriptor, b"%d\n" % os.getpid(), 0))
    return descriptor


def prepare_directory(path: Path) -> None:
    """Create a data directory, or make an existing one private. The metadata log holds the SCRAM credentials.

    The rollback marker is left alone: a change of its mode would look like a restored disk.

    Raises:
        OSError: it can't be created.
    """
    make_private_directory(path, re.compile(r".+-\d+(\..+)?|replaced\.\d+|restoring\..+"))


def new_cluster_id() -> str:
    """Return a random cluster id in Kafka's format."""
    return base64.urlsafe_b64encode(uuid4().bytes).rstrip(b"=").decode()


def restored_ms(path: Path) -> int:
    """Return the Unix time at which a data directory was restored from a backup, or 0 if it never was."""
    try:
        return (path / RESTORED_NAME).stat().st_mtime_ns // 1_000_000
    except FileNotFoundError:
        return 0


def read_meta(directory: Path, node_id: NodeId) -> dict[str, Any] | None:
    """Return the content of `meta.json`, or None for a new directory. Nothing is locked or written.

    Raises DataDirError if it is damaged, another node's, or from a newer version, and OSError if it can't be read.
    """
    path = directory / META_NAME
    try:
        meta: dict[str, Any] = json.loads(path.read_bytes())
        version, found_node = meta["format_version"], meta["node_id"]
        is_whole = version != FORMAT_VERSION or meta.pop("crc32c") == _crc(meta)
    except FileNotFoundError:
        return None
    except (ValueError, KeyError, TypeError) as error:
        raise DataDirError(
            f"{path} can't be read: {error}", hint="restore it from a copy; the logs are intact"
        ) from error
    if not is_whole:
        raise DataDirError(f"{path}: the CRC does not match", hint="restore it from a copy; the logs are intact")
    if version not in {_SINGLE_NODE_VERSION, FORMAT_VERSION}:
        raise DataDirError(
            f"{path.parent} has format version {version}, but this Tidegate uses format version {FORMAT_VERSION}",
            hint="run the version that wrote it",
        )
    if found_node != node_id:
        raise DataDirError(
            f"{path.parent} belongs to node {found_node}, but this is node {node_id}", hint="check --data-dir"
        )
    return meta


def _upgrade(path: Path, meta: dict[str, Any]) -> dict[str, Any]:
    """Atomically migrate a single-node directory from before topic ids to the current format."""
    node_id = NodeId(meta["node_id"])
    for topic, _, directory in _partitions(path.parent):
        write_identity(directory, PartitionIdentity(id_of_old_topic(topic), (node_id,)))
    directory_id = str(uuid4())
    meta = {
        **meta,
        "format_version": FORMAT_VERSION,
        "directory_id": directory_id,
        "founders": [[node_id, directory_id]],
        "is_replacement": False,
    }
    _save_meta(path, meta)
    return meta


def _save_meta(path: Path, meta: dict[str, Any]) -> None:
    replace_file(path, json.dumps({**meta, "crc32c": _crc(meta)}).encode() + b"\n", durable=True)


def _crc(meta: dict[str, Any]) -> int:
    return int(crc32c(json.dumps(meta, sort_keys=True).encode()))
