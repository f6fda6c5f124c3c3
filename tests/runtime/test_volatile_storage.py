"""Real mounts, each in a mount namespace of its own."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root")

_ASK = (
    "import sys, pathlib, tidegate_runtime.volatile_storage as v; print(v.why_writes_vanish(pathlib.Path(sys.argv[1])))"
)
TMPFS = "mount -t tmpfs tmpfs layer"
EXT4 = "mkfs.ext4 -q disk.img 16M >&2; mount -o loop disk.img layer"
OVERLAY = "mkdir layer/u layer/w; mount -t overlay -o lowerdir=lower,upperdir=$PWD/layer/u,workdir=$PWD/layer/w x root"
HIDE = "umount --lazy layer"


def reason(folder: Path, path: str, *steps: str) -> str:
    for name in ("layer", "lower", "root"):
        (folder / name).mkdir(exist_ok=True)
    command = ["unshare", "--mount", "sh", "-ec", "\n".join([*steps, 'exec "$@"']), "-", sys.executable, "-c", _ASK]
    done = subprocess.run([*command, path], cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip().removeprefix(f"{folder}/")


@pytest.mark.parametrize("kind", ["tmpfs", "ramfs"])
def test_a_directory_that_does_not_exist_yet_is_judged_by_its_parent(tmp_path: Path, kind: str) -> None:
    steps = ("mkdir 'my data'", f"mount -t {kind} none 'my data'", "ln -s 'my data/var/lib' link")
    assert reason(tmp_path, "link/edge", *steps) == f"my data is a RAM file system ({kind})"


@pytest.mark.parametrize(
    "after", ["", HIDE, f"{HIDE}; {EXT4}; mkdir layer/u", f"{HIDE}; mount -o remount,bind,ro root"]
)
def test_an_overlay_in_ram_is_found_wherever_its_upper_path_leads(tmp_path: Path, after: str) -> None:
    found = reason(tmp_path, "root/var/lib", TMPFS, OVERLAY, after)
    assert found == "root is an overlay that keeps its changes in RAM (tmpfs)"


@pytest.mark.parametrize("after", ["", HIDE, f"{HIDE}; {TMPFS}; mkdir layer/u"])
def test_the_overlay_of_a_container_on_a_disk_keeps_its_writes(tmp_path: Path, after: str) -> None:
    assert reason(tmp_path, "root/var/lib", EXT4, OVERLAY, after) == "None"


@pytest.mark.parametrize(("layer", "is_volatile"), [(TMPFS, True), (EXT4, False)])
def test_a_service_sees_its_state_directory_through_a_tmpfs(tmp_path: Path, layer: str, is_volatile: bool) -> None:
    """With DynamicUser, systemd covers /var/lib/private with a tmpfs, and binds the service's directory into that."""
    private = ("mkdir private root/edge", "mount -t tmpfs tmpfs private", "mkdir private/edge")
    found = reason(tmp_path, "private/edge", layer, OVERLAY, HIDE, *private, "mount --bind root/edge private/edge")
    assert found == ("private/edge is an overlay that keeps its changes in RAM (tmpfs)" if is_volatile else "None")


def test_a_tmpfs_that_a_later_mount_hides_does_not_count(tmp_path: Path) -> None:
    assert reason(tmp_path, "layer/old", "mkdir layer/old", "mount -t tmpfs tmpfs layer/old", EXT4) == "None"


@pytest.mark.parametrize("steps", [(), (OVERLAY,), (OVERLAY, HIDE)])
def test_a_disk_in_compressed_ram_is_found(tmp_path: Path, steps: tuple[str, ...]) -> None:
    """Few machines let a test add a zram device, so a stand-in for /sys describes the loop device as one."""
    as_zram = """mkfs.ext4 -q -O ^has_journal disk.img 64M >&2; mount -o loop disk.img layer
        mount -t tmpfs sys /sys; mkdir -p /sys/dev/block /sys/class/block/zram7 /sys/fs/ext4/zram7
        echo 131072 > /sys/class/block/zram7/size; ln -s /sys/class/block/zram7 /sys/dev/block/$(mountpoint -d layer)"""
    assert reason(tmp_path, "root" if steps else "layer", as_zram, *steps).endswith("(zram7)")
