"""Finds out whether a directory is in RAM, where a sync succeeds and the next boot loses the data all the same."""

import errno
import fcntl
import os
import re
import struct
import tempfile
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

_RAM_KINDS: Final = frozenset({"tmpfs", "ramfs", "devtmpfs", "rootfs"})
_RAM_DISK: Final = re.compile(r"z?ram\d+(p\d+)?")
_FS_IOC_FIEMAP: Final = 0xC020660B
_COUNT_EXTENTS: Final = struct.pack("=QQ4I", 0, 1, 0, 0, 0, 0)
"""A `struct fiemap` that asks for the number of extents in a file's first byte."""
_USABLE_SHARE_MIN: Final = 0.8
"""A file system's own tables take less than the rest of its device."""


class _Mount(NamedTuple):
    point: str
    kind: str
    device: str
    """The kernel's name for the block device, such as `mmcblk0p2`."""
    upper: str
    """An overlay's upper directory, as the process that mounted it wrote the path."""


def why_writes_vanish(path: Path) -> str | None:
    """Return why files below `path` are gone at the next boot, or None if they stay or if that is unknown.

    The path need not exist. The reason starts with the mount point, as in `/run is a RAM file system (tmpfs)`, so it is
    the same for all paths on one mount. On an overlay, this may create an empty temporary file.
    """
    try:
        path = Path(os.path.realpath(path))
        existing = next(one for one in (path, *path.parents) if os.access(one, os.F_OK))
        mount = _mount_of(existing)
        if mount and mount.upper and (storage := _ram_of_upper_layer(mount, existing)):
            return f"{mount.point} is an overlay that keeps its changes in RAM ({storage})"
    except OSError:  # there is no /proc
        return None
    return f"{mount.point} is a RAM file system ({storage})" if mount and (storage := _ram_of(mount)) else None


def _mount_of(path: Path) -> _Mount | None:
    """Ask the kernel for the mount's id, because a mount can hide others whose paths match better."""
    descriptor = os.open(path, os.O_PATH)
    try:
        mount_id = Path(f"/proc/self/fdinfo/{descriptor}").read_bytes().partition(b"mnt_id:")[2].split()[:1]
    finally:
        os.close(descriptor)
    for line in Path("/proc/self/mountinfo").read_bytes().split(b"\n"):
        if (fields := line.split(b" "))[:1] == mount_id:
            kind, source, options = fields[fields.index(b"-") + 1 :][:3]
            block = Path("/sys/dev/block", fields[2].decode())
            upper = re.search(rb"(?:^|,)upperdir=([^,]+)", options)
            device = block.resolve().name if block.exists() else _unescape(source).removeprefix("/dev/")
            return _Mount(_unescape(fields[4]), _unescape(kind), device, _unescape(upper[1]) if upper else "")
    return None


def _unescape(field: bytes) -> str:
    return re.sub(rb"\\([0-3][0-7]{2})", lambda code: bytes([int(code[1], 8)]), field).decode(errors="replace")


def _ram_of(mount: _Mount) -> str | None:
    if mount.kind in _RAM_KINDS:
        return mount.kind
    return mount.device if _RAM_DISK.fullmatch(mount.device) else None


def _ram_of_upper_layer(overlay: _Mount, inside: Path) -> str | None:
    """An overlay reports the size of its upper layer, which identifies that layer.

    The layer's path may lead nowhere, or elsewhere: an initramfs or a container's host has mounted it.
    """
    space = os.statvfs(inside)
    with suppress(OSError):
        upper = _mount_of(Path(overlay.upper))
        if upper and not upper.upper and os.statvfs(overlay.upper).f_blocks == space.f_blocks:
            return _ram_of(upper)
    if _is_tmpfs(space, inside):
        return "tmpfs" if space.f_blocks else "ramfs"
    for mounted in Path("/sys/fs").glob("*/zram*"):
        device_bytes = 512 * int(Path("/sys/class/block", mounted.name, "size").read_bytes())
        if _USABLE_SHARE_MIN * device_bytes <= space.f_blocks * space.f_frsize <= device_bytes:
            return mounted.name
    return None


def _is_tmpfs(space: os.statvfs_result, inside: Path) -> bool:
    """tmpfs and ramfs count in pages, and reserve none. XFS may look the same, but it can list a file's extents."""
    if space.f_bsize != os.sysconf("SC_PAGE_SIZE") or space.f_bfree != space.f_bavail:
        return False
    try:
        with tempfile.TemporaryFile(prefix=".tidegate-probe-", dir=inside) as file:
            fcntl.ioctl(file, _FS_IOC_FIEMAP, _COUNT_EXTENTS)
    except OSError as error:  # if no file can be created, the size decides
        return error.errno == errno.EOPNOTSUPP or space.f_blocks <= os.sysconf("SC_PHYS_PAGES")
    return False
