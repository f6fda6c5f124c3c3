"""Checks the data directory: write access, file system type, free space and fdatasync latency."""

import contextlib
import errno
import os
import shlex
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tidegate_admin.observe.doctor.findings import Finding, failed, ok, warning
from tidegate_admin.units import size
from tidegate_runtime.causes import VOLATILE_STORAGE, is_disk_nearly_full
from tidegate_runtime.hints import by_platform
from tidegate_runtime.volatile_storage import why_writes_vanish
from tidegate_wire.kafka.disk_state import FULL_DISK_REMEDY

RAM_KINDS: Final = frozenset({"tmpfs", "ramfs", "devtmpfs"})
NETWORK_KINDS: Final = frozenset({"nfs", "nfs4", "cifs", "smb3", "fuse.sshfs", "9p", "fuse.glusterfs", "ceph"})

FREE_BYTES_FEW: Final = 1024**3
"""Less free space than this gets a warning. It holds a few hours of a small site's events."""
FREE_BYTES_MIN: Final = 16 * 1024 * 1024
"""Less free space than this fails the check: a segment, a write-ahead log and its checkpoint must fit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Mount:
    """A line of /proc/self/mountinfo."""

    mount_point: str
    kind: str
    device: str
    """MAJOR:MINOR."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DataDir:
    """The measured state of a data directory."""

    path: Path
    there: bool
    problem: str
    """Why the directory can't be written or created; empty if it can."""
    free_bytes: int
    total_bytes: int
    mount: Mount | None
    volatile: str | None = None
    """Why its files will be gone after the next boot."""
    error: int | None = None
    """The `errno` of the problem."""


def measure_data_dir(path: Path) -> DataDir:
    """Inspect a directory, or its nearest existing parent. This writes a temporary file."""
    path = path.absolute()
    nearest = next(parent for parent in (path, *path.parents) if parent.exists())
    disk = os.statvfs(nearest)
    try:
        mount = find_mount(str(nearest.resolve()), Path("/proc/self/mountinfo").read_text(encoding="utf-8"))
    except OSError:
        mount = None
    problem, error = _problem(nearest)
    return DataDir(
        path=path,
        there=nearest == path,
        problem=problem,
        error=error,
        free_bytes=disk.f_bavail * disk.f_frsize,
        total_bytes=disk.f_blocks * disk.f_frsize,
        mount=mount,
        volatile=why_writes_vanish(path),
    )


def _problem(directory: Path) -> tuple[str, int | None]:
    if not directory.is_dir():
        return f"{directory} is not a directory", errno.ENOTDIR
    try:
        with tempfile.TemporaryFile(prefix=".tidegate-doctor-", dir=directory) as file:
            file.write(bytes(4096))
            file.flush()
            os.fsync(file.fileno())
    except OSError as error:
        return f"{directory}: {error.strerror}", error.errno
    return "", None


def find_mount(path: str, mountinfo: str) -> Mount | None:
    """Return the mount that holds `path`. Of several at one mount point, the last one hides the others."""
    best: Mount | None = None
    for mount in _mounts(mountinfo):
        inside = mount.mount_point in {"/", path} or path.startswith(mount.mount_point + "/")
        if inside and (best is None or len(mount.mount_point) >= len(best.mount_point)):
            best = mount
    return best


def _mounts(mountinfo: str) -> Iterator[Mount]:
    for line in mountinfo.splitlines():
        before, separator, after = line.partition(" - ")
        fields = before.split()
        if separator and len(fields) >= 5 and after.split():
            mount_point = fields[4].replace("\\040", " ").replace("\\011", "\t").replace("\\134", "\\")
            yield Mount(mount_point=mount_point, kind=after.split()[0], device=fields[2])


def _quoted(found: DataDir) -> str:
    return shlex.quote(str(found.path))


def _space_remedy(found: DataDir, usual: str, *, is_of_core: bool) -> str:
    """The files in a core's directory must never be deleted by hand."""
    return FULL_DISK_REMEDY if is_of_core and found.there else usual


def _free_or_move(found: DataDir) -> str:
    return f"free up space (du -xh {_quoted(found)} | sort -h | tail), or choose another directory with --data-dir"


def judge_data_dir(found: DataDir, *, is_of_core: bool = False) -> Finding:
    """Report whether the directory can be written."""
    if found.problem:
        remedy = by_platform(
            packages=f"sudo install -d -o $USER {_quoted(found)}",
            container=f"mount a volume at {_quoted(found)} that the container's user owns",
        )
        remedy += ", or choose another directory with --data-dir"
        if found.error == errno.ENOSPC:
            remedy = _space_remedy(found, _free_or_move(found), is_of_core=is_of_core)
        elif found.error == errno.EROFS:
            remedy = (
                "look for disk errors in dmesg, run fsck and mount the disk writable, or choose another"
                " directory with --data-dir"
            )
        return failed("data directory", found.problem, remedy)
    return ok(
        "data directory", f"{found.path} {'is writable' if found.there else 'does not exist yet, and can be created'}"
    )


def judge_room(
    found: DataDir, *, free_bytes_min: int, backlog_bytes_max: int | None, is_of_core: bool = False
) -> Finding:
    """Check the free space against `free_bytes_min`, which must stay free, and the backlog's `backlog_bytes_max`."""
    words = f"{size(found.free_bytes)} of {size(found.total_bytes)} free at {found.path}"
    needed = max(free_bytes_min, FREE_BYTES_MIN)
    if found.free_bytes < needed:
        return failed(
            "disk space",
            f"{words}; the minimum is {size(needed)}",
            _space_remedy(found, _free_or_move(found), is_of_core=is_of_core),
        )
    if backlog_bytes_max is not None and found.free_bytes - free_bytes_min < backlog_bytes_max:
        return warning(
            "disk space",
            f"{words}; backlog_bytes_max is {size(backlog_bytes_max)}, so the disk would be full first",
            f"--backlog-bytes-max {max(found.free_bytes - free_bytes_min, 0) // 1_048_576 * 1_048_576}, or free up"
            " space",
        )
    if found.free_bytes < FREE_BYTES_FEW or is_disk_nearly_full(found.free_bytes, found.total_bytes):
        remedy = f"free up space: du -xh {_quoted(found)} | sort -h | tail"
        return warning("disk space", words, _space_remedy(found, remedy, is_of_core=is_of_core))
    return ok("disk space", words)


def judge_file_system(found: DataDir, *, must_last: bool = False) -> Finding | None:
    """Report whether the file system is durable. Return None if its type is unknown."""
    if found.mount is None:
        return None
    words = f"{found.mount.kind} at {found.mount.mount_point}"
    elsewhere = "choose a directory on a local disk with --data-dir"
    if found.volatile:
        remedy = VOLATILE_STORAGE.remedy if found.mount.kind == "overlay" else elsewhere
        report = failed if must_last else warning
        return report("file system", f"{found.volatile}: a power cut loses every acknowledged event", remedy)
    if found.mount.kind in NETWORK_KINDS:
        return warning(
            "file system", f"{words} is a network file system: its locks and syncs are unreliable", elsewhere
        )
    if found.mount.kind == "overlay":
        return warning(
            "file system",
            f"{words} belongs to a container: the data is deleted with the container",
            f"mount a volume: docker run -v tidegate:{_quoted(found)} ...",
        )
    return ok("file system", words)


# How long fdatasync takes on the data directory's disk, and whether it is plausible. Every acknowledgement that
# Tidegate sends depends on this call. A disk or hypervisor that reports a sync before it has written the data looks
# fast, but loses data in a power cut.


APPEND_BYTES: Final = 512
APPENDS: Final = 200
"""Enough samples that the p99 is not simply the slowest one."""
DURATION_S_MAX: Final = 5.0
"""Stop measuring after this long, by which time a slow disk is obvious."""

HONEST_US_MIN: Final = 20
"""No device persists data faster than this: an NVMe command alone takes about ten microseconds."""
SLOW_US: Final = 100_000


@dataclass(frozen=True, slots=True, kw_only=True)
class SyncTimes:
    """The measured fdatasync latencies, and the kind of disk."""

    times_us: Sequence[int]
    """The duration of each append with its fdatasync, sorted. There is at least one."""
    write_cache: str | None
    """The block device's cache mode: `write back` (volatile, flushed by a sync), `write through`, or None if unknown.
    """
    rotational: bool | None

    def percentile_us(self, percent: int) -> int:
        """Return the duration at this percentile."""
        return self.times_us[min(len(self.times_us) * percent // 100, len(self.times_us) - 1)]


def measure_sync(directory: Path, mount: Mount | None) -> SyncTimes:
    """Time up to `APPENDS` synced appends to a temporary file.

    Raises:
        OSError: the file can't be written.
    """
    times_us = []
    deadline_s = time.monotonic() + DURATION_S_MAX
    with tempfile.TemporaryFile(prefix=".tidegate-doctor-", dir=directory, buffering=0) as file:
        descriptor, data = file.fileno(), bytes(APPEND_BYTES)
        for _ in range(APPENDS):
            began_ns = time.perf_counter_ns()
            os.write(descriptor, data)
            os.fdatasync(descriptor)
            times_us.append((time.perf_counter_ns() - began_ns) // 1_000)
            if time.monotonic() > deadline_s:
                break
    queue = None if mount is None else _queue(mount.device)
    rotational = None if queue is None else _read(queue / "rotational")
    return SyncTimes(
        times_us=sorted(times_us),
        write_cache=None if queue is None else _read(queue / "write_cache"),
        rotational=None if rotational is None else rotational == "1",
    )


def _queue(device: str) -> Path | None:
    """Return the `queue` directory in /sys of a block device, or of the disk that the partition is on."""
    sys_path = Path("/sys/dev/block") / device
    with contextlib.suppress(OSError):
        sys_path = sys_path.resolve(strict=True)
        return next((parent / "queue" for parent in (sys_path, sys_path.parent) if (parent / "queue").is_dir()), None)
    return None


def _read(file: Path) -> str | None:
    try:
        return file.read_text(encoding="ascii").strip()
    except OSError:
        return None


def judge_sync(times: SyncTimes, mount: Mount | None, *, component: str | None) -> Finding:
    """Report whether fdatasync is implausibly fast, or too slow."""
    p50_us, p99_us = times.percentile_us(50), times.percentile_us(99)
    words = f"fdatasync of {APPEND_BYTES} bytes: p50 {_time(p50_us)}, p99 {_time(p99_us)}"
    if times.write_cache is not None:
        disk = {None: "a disk", True: "a rotating disk", False: "a solid-state disk"}[times.rotational]
        words += f"; {disk}, write cache: {times.write_cache}"
    if mount is not None and mount.kind in RAM_KINDS:
        return warning(
            "disk sync",
            f"{words}; this is RAM: nothing survives a power cut",
            "choose a directory on a disk with --data-dir",
        )
    if p50_us < HONEST_US_MIN:
        return warning(
            "disk sync",
            f"{words}; this disk acknowledges before it has written, or it is RAM",
            "check the hypervisor's cache mode, or whether the RAID controller has a battery: a power cut may lose"
            " acknowledged events",
        )
    if p99_us > SLOW_US:
        remedy = "put --data-dir on a faster disk"
        if component in {"edge", None}:
            remedy = "batch more events into each sync with `tidegate edge --commit-interval-ms 100`, or " + remedy
        return warning("disk sync", f"{words}; that is slow: every acknowledgement waits for it", remedy)
    return ok("disk sync", words)


def _time(microseconds: int) -> str:
    return f"{microseconds} us" if microseconds < 1_000 else f"{microseconds / 1_000:.1f} ms"
