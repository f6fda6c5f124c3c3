"""Finds out what kind of disk holds a directory. A disk counts as an SD card unless it is known to be none."""

import os
import re
from pathlib import Path
from typing import Final, NamedTuple

_SECTOR_BYTES: Final = 512
_RAM_FILE_SYSTEMS: Final = frozenset({"tmpfs", "ramfs"})
_LOCAL_FILE_SYSTEMS: Final = frozenset({"overlay", "fuse.fuse-overlayfs", "zfs", "btrfs", "bcachefs", "ecryptfs"})
"""These may not show their disks, but they use those of this machine."""
_NO_STORAGE: Final = r"(loop|z?ram|sr|fd|zd)\d+"
"""These block devices have no medium of their own on which such a file system could be."""
_NO_CARDS: Final = {
    "an NVMe disk": r"/nvme\d+(c\d+)?n\d+$",
    "a SATA disk": r"/ata\d+/",
    "a virtual disk": r"/virtio\d+/|/xvd[a-z]+$",
    "a RAM disk": r"/z?ram\d+$",
}
"""By their paths in /sys/devices."""
_SERVER_DRIVERS: Final = r"storvsc.*|vmw_pvscsi|mptspi|mpt\d?sas|mpi3mr|megaraid_sas|hpsa|smartpqi|aacraid"
"""The SCSI adapters of Hyper-V and VMware, and SAS and RAID controllers."""


class Disk(NamedTuple):
    """What is known of the storage under a directory."""

    description: str
    counts_as_card: bool = True
    card_bytes: int = 0
    """The size of an SD card or eMMC that is known to be one, and otherwise 0."""


_UNKNOWN: Final = Disk("an unknown disk")


def detect_disk(directory: Path, root: Path = Path("/")) -> Disk:
    """Return the disk that holds a directory, or that will hold it. Of several disks, return the most delicate."""
    try:
        directory = Path(os.path.realpath(directory))
        number = next(one for one in (directory, *directory.parents) if one.exists()).stat().st_dev
        device = root / f"sys/dev/block/{os.major(number)}:{os.minor(number)}"
        return _disk_of(device, root) if device.exists() else _disk_of_mount(directory, root)
    except OSError, ValueError:
        return _UNKNOWN


def _disk_of_mount(directory: Path, root: Path) -> Disk:
    """Handle the file systems that have device numbers of their own."""
    lines = [os.fsdecode(line).split() for line in (root / "proc/self/mounts").read_bytes().splitlines()]
    mounts = {point.replace(r"\040", " "): (source, kind) for source, point, kind, *_ in lines}
    source, kind = mounts[max(filter(directory.is_relative_to, mounts), key=len)]
    if kind in _RAM_FILE_SYSTEMS:
        return Disk(f"a RAM file system ({kind})", counts_as_card=False)
    blocks = root / "sys/class/block"
    # A service with PrivateDevices has no /dev/mapper whose links it could follow.
    mapped = {f"/dev/mapper/{_read(file)}": file.parent.parent.name for file in blocks.glob("*/dm/name")}
    name = mapped.get(source) or Path(source).resolve().name
    if source.startswith("/dev/") and (blocks / name).exists():
        members = [one for own in root.glob(f"sys/fs/btrfs/*/devices/{name}") for one in own.parent.iterdir()]
        return _most_delicate([_disk_of(one, root) for one in members or [blocks / name]])
    return _any_disk(root) if kind in _LOCAL_FILE_SYSTEMS else _UNKNOWN


def _any_disk(root: Path) -> Disk:
    """A disk that is hidden, as in a container, is no SD card if the machine has nothing that could be one."""
    devices = [one for one in root.glob("sys/block/*") if not re.fullmatch(_NO_STORAGE, one.name)]
    disks = [_disk_of(one, root) for one in devices if _read(one / "size") != "0" and not any(one.glob("slaves/*"))]
    if _most_delicate(disks).counts_as_card or any(root.glob("sys/class/ubi/ubi*")):  # raw flash is no block device
        return _UNKNOWN
    return Disk("a machine without SD cards or USB disks", counts_as_card=False)


def _disk_of(device: Path, root: Path) -> Disk:
    """The whole card counts, because it levels wear across partitions. LUKS, LVM and md list disks in `slaves`."""
    device = device.resolve()
    disk = device.parent if (device / "partition").exists() else device
    if lower := [_disk_of(one, root) for one in disk.glob("slaves/*")]:
        return _most_delicate(lower)
    if disk.name.startswith("mmcblk"):
        return Disk(f"an SD card or eMMC ({disk.name})", card_bytes=_SECTOR_BYTES * int(_read(disk / "size")))
    path = str(disk.relative_to(root))
    if re.search(r"/usb\d+/", path):
        return Disk(f"a USB disk ({disk.name})")
    kinds = [kind for kind, pattern in _NO_CARDS.items() if re.search(pattern, path)]
    host = re.search(r"/(host\d+)/", path)
    if host and re.fullmatch(_SERVER_DRIVERS, _read(root / "sys/class/scsi_host" / host[1] / "proc_name")):
        kinds.append("a SCSI disk")
    if kinds and _read(disk / "removable") != "1":
        return Disk(f"{kinds[0]} ({disk.name})", counts_as_card=False)
    return Disk(f"{_UNKNOWN.description} ({disk.name})")


def _most_delicate(disks: list[Disk]) -> Disk:
    return max(disks, key=lambda disk: (disk.counts_as_card, disk.card_bytes), default=_UNKNOWN)


def _read(file: Path) -> str:
    return os.fsdecode(file.read_bytes()).strip() if file.exists() else ""
