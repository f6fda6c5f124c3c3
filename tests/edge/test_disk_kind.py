"""Which disks are known to be no SD card, in copies of the kernel's /sys tree."""

import os

import pytest

from tidegate_edge.event_log.storage.disk_kind import detect_disk

SCSI = "target0:0:0/0:0:0:0/block"
NVME = "pci0000:00/0000:01:00.0/nvme/nvme0/nvme0n1"
SATA = f"pci0000:00/0000:00:17.0/ata1/host0/{SCSI}/sda"
USB = f"pci0000:00/0000:00:14.0/usb2/2-1/2-1:1.0/host1/{SCSI}/sdb"
CARD = "platform/emmc2bus/mmc_host/mmc0/mmc0:aaaa/block/mmcblk0"


def write(file, text):
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(f"{text}\n")


def link(folder, device, name=None):
    folder.mkdir(parents=True, exist_ok=True)
    (folder / (name or device.name)).symlink_to(device)


def add(root, path, *lower):
    device = root / "sys/devices" / path
    write(device / "size", 1_000)
    link(root / "sys/block", device)
    link(root / "sys/class/block", device)
    for one in lower:
        link(device / "slaves", one)
    return device


def mount(root, device):
    number = root.stat().st_dev
    link(root / "sys/dev/block", device, f"{os.major(number)}:{os.minor(number)}")


def counts_as_card(root):
    return detect_disk(root / "not yet created", root).counts_as_card


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        (NVME, False),
        (SATA, False),
        ("pci0000:00/0000:00:02.0/virtio1/block/vda", False),
        ("vbd-768/block/xvda", False),
        (f"LNXSYSTM:00/VMBUS:00/f8b3781a/host7/{SCSI}/sda", False),
        (f"platform/1d84000.ufshc/host0/{SCSI}/sda", True),
        (USB, True),
        (CARD, True),
        ("virtual/block/loop0", True),
    ],
)
def test_a_disk_counts_as_a_card_unless_its_bus_rules_that_out(tmp_path, path, expected):
    write(tmp_path / "sys/class/scsi_host/host7/proc_name", "storvsc_host")
    disk = add(tmp_path, path)
    write(disk / "part1/partition", 1)
    mount(tmp_path, disk / "part1")
    assert counts_as_card(tmp_path) == expected
    write(disk / "removable", 1)
    assert counts_as_card(tmp_path)


@pytest.mark.parametrize("second", [SATA, USB, CARD])
@pytest.mark.parametrize("layout", ["LUKS on md", "btrfs", "overlay", "zfs"])
def test_of_several_possible_disks_the_most_delicate_decides(tmp_path, layout, second):
    disks = add(tmp_path, NVME), add(tmp_path, second)
    add(tmp_path, "virtual/block/loop0")
    write(tmp_path / "proc/self/mounts", f"{'/dev/mapper/vault' if layout == 'btrfs' else 'none'} / {layout} rw")
    if layout == "LUKS on md":
        mount(tmp_path, add(tmp_path, "virtual/block/dm-0", add(tmp_path, "virtual/block/md0", *disks)))
    elif layout == "btrfs":
        add(tmp_path, "platform/block/mmcblk1")  # it is not part of the file system
        vault = add(tmp_path, "virtual/block/dm-0", disks[0])
        write(vault / "dm/name", "vault")
        for member in (vault, disks[1]):
            link(tmp_path / "sys/fs/btrfs/uuid/devices", member)
    assert counts_as_card(tmp_path) == (second != SATA)


def test_ram_is_no_card_and_a_remote_or_invisible_disk_may_be_one(tmp_path):
    assert counts_as_card(tmp_path)
    write(tmp_path / "proc/self/mounts", "none / overlay rw")
    assert counts_as_card(tmp_path)
    add(tmp_path, NVME)
    for kind in ("nfs4", "virtiofs", "tmpfs"):
        write(tmp_path / "proc/self/mounts", f"none / {kind} rw")
        assert counts_as_card(tmp_path) == (kind != "tmpfs")
