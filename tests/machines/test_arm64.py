"""The edge of the arm64 package runs on its own interpreter and Debian's arm64 libraries, emulated by qemu-user."""

import shutil
from pathlib import Path

import pytest

from tests.machines.lab import DEBIAN, PATIENCE_S
from tests.machines.roots import run, unpacked_root
from tests.support.device import Device
from tests.support.gateway import Gateway
from tests.support.peers import require_peer
from tests.support.processes import Process
from tests.support.waiting import wait_until
from tidegate_devtools.local import topology

pytestmark = [pytest.mark.arm64, pytest.mark.peer("qemu-aarch64-static"), pytest.mark.timeout(1800)]


def test_the_arm64_edge_forwards_events_to_a_bridge(packages, tmp_path):
    qemu = require_peer("qemu-aarch64-static")
    packages.build("edge", architecture="arm64")
    files = packages.files("edge", "arm64")
    # The system has only what the packages say that they depend on.
    depends = {one.split()[0] for file in files for one in run("dpkg-deb", "--field", file, "Depends").split(", ")}
    # Only the installer may need the system's Python.
    system = unpacked_root(
        DEBIAN, "arm64", sorted(one for one in depends if not one.startswith(("tidegate", "python")))
    )
    root = tmp_path / "root"
    run("cp", "--archive", system, root)
    for file in files:
        run("dpkg-deb", "--extract", file, root)
    if not (root / "lib").exists():  # a package that is not installed here merges /lib into /usr
        (root / "lib").symlink_to("usr/lib")
    shutil.copy(qemu, root / "qemu")
    # This is a Raspberry Pi 3's CPU.
    python = ["chroot", str(root), "/qemu", "-cpu", "cortex-a53", "/usr/lib/tidegate/bin/python"]
    assert run(*python, "-c", "import os; print(os.uname().machine)") == "aarch64"

    payloads = [b"reading %d" % number for number in range(200)]
    with Gateway(tmp_path) as gateway:
        arguments = topology.edge("pi", gateway.address("edge"), gateway.address("bridge"), Path("/data"))
        with Process([*python, "/usr/bin/tidegate", *arguments, "--ready-file=/ready"], tmp_path / "edge.log") as edge:
            gateway.start("core", "bridge")
            wait_until(lambda: (root / "ready").exists() or not edge.running(), PATIENCE_S, "the edge is ready")
            assert edge.running(), edge.output()
            with Device(gateway.ports["edge"], "pump") as device:
                device.connect()
                device.publish_acknowledged(payloads)
            gateway.settled("pi", timeout_s=PATIENCE_S)
            assert [event.payload for event in gateway.read("events")] == payloads
            assert edge.terminate(PATIENCE_S) == 0
