"""Follows docs/sites/read-only-root.md on a site whose root is a real overlay in RAM after each simulated boot."""

import os
import re
import subprocess
from contextlib import ExitStack

import pytest
from paho.mqtt import publish

from tests.machines.manual import commands_of
from tests.machines.roots import run
from tests.support.server import Machine

pytestmark = [
    pytest.mark.long,
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root"),
]


class Pi(Machine):
    """A machine that mounts its disks as overlayroot and systemd do. /dev/sda1 is a file."""

    def __init__(self, directory):
        super().__init__(directory)
        self.ram, self._mounts = directory / "ram", ExitStack()
        for folder in ("boot/firmware", "dev", "mnt", "var/lib/private/tidegate/edge", "etc", "../ram", "../fat"):
            (self.root / folder).mkdir(parents=True)
        (self.root / "../fat/cmdline.txt").write_text("console=tty1 rootwait\n")
        (self.root / "etc/fstab").touch()
        run("truncate", "--size=2G", directory / "sda1")
        (self.root / "dev/sda1").symlink_to(directory / "sda1")

    def __exit__(self, *_):
        self.kill()
        subprocess.run(["umount", "--quiet", self.root / "mnt"], check=False)
        self._mounts.close()

    def boot(self):
        self.kill()
        self._mounts.close()
        overlay = re.search(r"overlayroot=(\S+)", (self.root / "../fat/cmdline.txt").read_text())
        if overlay:
            self._mount("-t", "tmpfs", "tmpfs-root", self.ram)
            self._cover(self.root, "root")
        self._mount("--bind", self.root.with_name("fat"), self.root / "boot/firmware")
        for source, target, kind, options, *_ in map(str.split, (self.root / "etc/fstab").read_text().splitlines()):
            assert source == f"LABEL={run('e2label', self.root / 'dev/sda1')}"
            self._mount("-t", kind, "-o", options, self.root / "dev/sda1", self.root / target[1:])
            if overlay and "recurse=0" not in overlay[1]:
                self._cover(self.root / target[1:], "data")
        if self.root.joinpath("etc/systemd/system/tidegate-edge.service").exists():
            self.type("systemctl start tidegate-edge")

    def follow_section(self, heading):
        for step in commands_of("sites/read-only-root", heading):
            if step.command == "sudo reboot":
                self.boot()
            elif "apt install" not in step.command:
                self.type(re.sub(r"(?<!LABEL=tidegate) /(?=\w)", f" {self.root}/", step.command))

    def type(self, command):
        subprocess.run(["sh", "-ec", command.replace("sudo ", "")], env=os.environ | self.env, check=True)

    def _cover(self, target, name):
        for layer in (name, f"{name}-work"):
            (self.ram / layer).mkdir()
        layers = f"lowerdir={target},upperdir={self.ram / name},workdir={self.ram / name}-work"
        self._mount("-t", "overlay", "-o", layers, "overlayroot", target)

    def _mount(self, *words):
        run("mount", *words)
        self._mounts.callback(run, "umount", words[-1])


def test_a_site_with_a_data_partition_loses_nothing_at_a_boot(tmp_path):
    def send(*readings):
        messages = [("sensors/pump", f"reading-{one}", 1) for one in readings]
        publish.multiple(messages, "127.0.0.1", pi.ports["devices"], "pump", auth=login)

    def systemctl(verb):
        subprocess.run([server.systemctl, verb, "tidegate-bridge"], env=os.environ | server.env, check=True)

    with Machine(tmp_path / "server") as server, Pi(tmp_path / "plant-1") as pi:
        server.must(*server.server_install())
        pi.boot()
        join = pi.edge_join(server.token("plant-1"))
        pi.must(*join)
        pi.follow_section("1. Move the edge's data to a partition")
        pi.follow_section("2. Switch the overlay on")

        login = {"username": "pump", "password": server.must("device", "add", "plant-1/pump").stdout.strip()}
        (fleet := tmp_path / "fleet.toml").write_text("[sites.plant-1.devices.pump]\nspeed = 3\n")
        server.must("config", "apply", fleet, "--site", "plant-1")
        systemctl("stop")
        send(1, 2)
        assert [file for top in ("etc", "var") for file in pi.ram.glob(f"root/{top}/**/*")] == []
        assert "is an overlay that keeps its changes in RAM" in pi.run(*join).stderr

        pi.boot()
        assert "speed" in (pi.root / "var/lib/tidegate/edge/wanted-settings.json").read_text()
        send(3)
        systemctl("start")
        arrived = server.must("tail", "events", "--from", "earliest", "--count", "4").stdout
        assert re.findall(r"reading-(\d)", arrived) == ["1", "2", "3"]

        pi.follow_section("Upgrade the site")
        pi.must(*join)
