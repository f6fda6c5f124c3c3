"""Which disks count as SD cards, and when a failed one is tried again."""

import os

import pytest

from tidegate_edge.disk_recovery import DiskRecovery
from tidegate_edge.event_log.storage.disk_kind import detect_disk


@pytest.mark.parametrize(("disk", "expected"), [("mmcblk0", 512_000), ("nvme0n1", 0)])
@pytest.mark.parametrize("layout", ["whole", "partition", "LUKS", "btrfs"])
def test_only_sd_cards_and_emmc_have_a_size(tmp_path, disk, expected, layout):
    whole, mapped = tmp_path / "sys/devices" / disk, tmp_path / "sys/devices/dm-0"
    partition = whole / f"{disk}p2"
    for folder in (partition, mapped / "slaves", "sys/dev/block", "sys/class/block", "proc/self"):
        (tmp_path / folder).mkdir(parents=True)
    (whole / "size").write_text("1000\n")
    (partition / "size").write_text("300\n")
    (partition / "partition").write_text("2\n")
    (mapped / "slaves" / partition.name).symlink_to(partition)
    (tmp_path / "sys/class/block" / partition.name).symlink_to(partition)
    (tmp_path / "proc/self/mounts").write_text(f"/dev/sda / ext4 rw\n/dev/{partition.name} {tmp_path} btrfs rw\n")
    if device := {"whole": whole, "partition": partition, "LUKS": mapped}.get(layout):
        number = tmp_path.stat().st_dev
        (tmp_path / f"sys/dev/block/{os.major(number)}:{os.minor(number)}").symlink_to(device)
    assert detect_disk(tmp_path, root=tmp_path).card_bytes == expected


async def test_a_log_that_keeps_failing_on_a_writable_disk_is_reopened_ever_more_rarely(tmp_path):
    recovery, attempts_s = DiskRecovery(tmp_path), []
    recovery.failed(0)
    for now_s in range(10_000):
        if await recovery.may_reopen(now_s):
            attempts_s.append(now_s)
            recovery.failed(now_s)
    assert attempts_s == [0, 2, 6, 14, 30, 62, 126, 254, 510, 1_022, 2_046, 4_094, 7_694]
    recovery.failed(11_000)
    assert await recovery.may_reopen(11_000)
    assert not os.listdir(tmp_path)  # noqa: PTH208
