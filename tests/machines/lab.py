"""Boots Debian machines with systemd-nspawn, on a network that reaches only the other machines and the test.

    with Lab(tmp_path, ["server", "plant-1"]) as lab:
        lab.boot("server", "plant-1")
        lab["server"].run("sudo tidegate status")
        lab["server"].cut_power()

Each machine has its own ext4 disk on top of a shared root. A power cut loses all that was not flushed to that disk.
"""

import fcntl
import os
import shutil
import signal
import struct
import subprocess
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final, Self

import psutil
import pytest

from tests.machines.roots import bootable_root, run
from tests.support.netns import Network
from tests.support.peers import require_peer
from tests.support.waiting import wait_until
from tidegate_runtime.address import Address

DEBIAN: Final = int(os.environ.get("TIDEGATE_TEST_DEBIAN", "12"))
PATIENCE_S: Final = 600
TEST_ADDRESS: Final = "10.213.0.1"
"""Where the machines reach a server that the test starts within `lab.network.inside()`."""

_USER: Final = "alice"
_DISK_BYTES: Final = 4 * 1024**3
_EXT4_SHUTDOWN: Final = (0x8004587D, struct.pack("I", 2))
"""EXT4_IOC_SHUTDOWN with NOLOGFLUSH: the file system stops at once, and writes neither data nor its journal."""

# The mounts exist only in this script's own namespace, so they vanish with it.
_BOOT: Final = """
for group in $CGROUPS; do echo $$ >$group/cgroup.procs; done
mount -o loop disk.img disk
mkdir -p disk/upper disk/work
mount -t overlay -o "lowerdir=$LOWER,upperdir=disk/upper,workdir=disk/work" overlay root
if ! cmp -s first-boot/etc/hostname disk/upper/etc/hostname; then cp -r first-boot/. root; sync --file-system disk; fi
mount -t tmpfs tmpfs /run/systemd
exec systemd-nspawn --quiet --boot --directory=root --machine="$NAME" --network-namespace-path="$NETWORK" \
  --register=no --keep-unit --console=passive --resolv-conf=off --timezone=off --link-journal=no
"""


class Machine:
    """One machine. Commands run as an ordinary user who may use sudo."""

    def __init__(self, name: str, directory: Path, namespace: str, hosts: str) -> None:
        self.name = name
        self.disk_bytes = _DISK_BYTES
        """The size of the disk that the first boot creates."""
        self._directory = directory
        self._namespace = namespace
        self._nspawn: subprocess.Popen[bytes] | None = None
        self._init = 0
        for folder in ("disk", "root", "first-boot/etc/apt/apt.conf.d"):
            (directory / folder).mkdir(parents=True)
        (directory / "first-boot/etc/hostname").write_text(f"{name}\n")
        (directory / "first-boot/etc/hosts").write_text(hosts)
        (directory / "first-boot/etc/apt/apt.conf.d/yes").write_text('APT::Get::Assume-Yes "true";\n')

    @property
    def is_on(self) -> bool:
        return self._nspawn is not None

    def boot(self) -> None:
        """Switch the machine on, and wait until systemd has started all services."""
        assert not self.is_on
        disk = self._directory / "disk.img"
        if not disk.exists():
            run("mkfs.ext4", "-q", "-E", "lazy_journal_init=1", disk, f"{self.disk_bytes // 1024}k")
        for group in self._cgroups():
            group.mkdir()
        environment = {
            "PATH": "/usr/sbin:/usr/bin:/sbin:/bin",
            "CGROUPS": " ".join(map(str, self._cgroups())),
            "LOWER": str(bootable_root(DEBIAN)),
            "NAME": self.name,
            "NETWORK": f"/run/netns/{self._namespace}",
            "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1",
        }
        Path("/run/systemd").mkdir(exist_ok=True)
        with (self._directory / "nspawn.log").open("ab") as log:
            command = ["unshare", "--mount", "sh", "-ec", _BOOT]
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self._nspawn = subprocess.Popen(command, cwd=self._directory, env=environment, **streams)
        wait_until(self._find_init, PATIENCE_S, f"systemd runs on {self.name}")
        self.attempt("sudo systemctl is-system-running --wait")

    def cut_power(self) -> None:
        """Stop the machine at once. Its disk keeps only what has been flushed."""
        if self._nspawn is None:
            return
        with suppress(OSError, psutil.Error):  # the boot may have failed
            children = psutil.Process(self._nspawn.pid).children()
            disk = os.open(f"/proc/{self._nspawn.pid}/cwd/disk", os.O_RDONLY)
            fcntl.ioctl(disk, *_EXT4_SHUTDOWN)
            os.close(disk)
            for child in children:
                child.send_signal(signal.SIGKILL)
        self._nspawn.wait(PATIENCE_S)
        self._nspawn = None
        wait_until(self._is_released, PATIENCE_S, f"{self.name} has released its disk and its cgroups")

    def destroy(self) -> None:
        """Lose the machine. The next boot is that of a bare machine with the same name and address."""
        self.cut_power()
        (self._directory / "disk.img").unlink(missing_ok=True)

    def flash(self, image: Machine, hosts: str) -> None:
        """Copy the disk of a machine that is off. The first boot adds this machine's host name, and `hosts`."""
        assert not self.is_on
        assert not image.is_on
        run("cp", "--sparse=always", image._directory / "disk.img", self._directory / "disk.img")
        (self._directory / "first-boot/etc/hosts").write_text(hosts)

    def allow_only(self, address: Address) -> None:
        """Drop the connections that the machine opens, except those to itself and to one address."""
        rules = f"""table inet firewall {{ chain output {{
            type filter hook output priority 0; policy drop; oif lo accept; ct direction reply accept;
            ip daddr {address.host} tcp dport {address.port} accept; }}; }}"""
        run("ip", "netns", "exec", self._namespace, "nft", rules)

    def attempt(self, command: str) -> subprocess.CompletedProcess[str]:
        """Run a shell command in the user's home. `stdout` of the result also has the errors."""
        enter = ["nsenter", f"--target={self._init}", "--mount", "--uts", "--ipc", "--net", "--pid", "--cgroup", "-r"]
        user = ["setpriv", f"--reuid={_USER}", f"--regid={_USER}", "--init-groups", "--reset-env"]
        shell = ["bash", "-o", "pipefail", "-c", f"cd; export LANG=C.UTF-8 COLUMNS=120; {command}"]
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return subprocess.run([*enter, *user, *shell], text=True, check=False, timeout=PATIENCE_S, **streams)

    def run(self, command: str) -> str:
        """Run a shell command that must succeed, and return what it printed."""
        done = self.attempt(command)
        assert done.returncode == 0, f"{self.name}$ {command}\n{done.stdout}\n{self.journal()}"
        return done.stdout.strip()

    def journal(self) -> str:
        """The last lines that Tidegate's services logged."""
        return self.attempt("sudo journalctl --no-pager --lines=40 --unit='tidegate-*'").stdout

    def path(self, path: str) -> Path:
        """Where the test finds a file of the running machine. A relative path starts in the user's home."""
        return Path(f"/proc/{self._init}/root") / str(Path("/home", _USER, path)).lstrip("/")

    def receive(self, *files: Path) -> None:
        """Copy files into the user's home."""
        for file in files:
            shutil.copyfile(file, self.path(file.name))

    def _find_init(self) -> bool:
        assert self._nspawn is not None
        assert self._nspawn.poll() is None, (self._directory / "nspawn.log").read_text()
        for child in psutil.Process(self._nspawn.pid).children():
            with suppress(psutil.Error):
                if child.name() == "systemd" and Path(f"/proc/{child.pid}/root/run/systemd/private").exists():
                    self._init = child.pid
                    return True
        return False

    def _cgroups(self) -> list[Path]:
        """The machine's cgroups, below the test's own, in the hierarchies that systemd uses."""
        own = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
        mounts = {"name=systemd": "systemd", "": "unified"} if "name=systemd" in own else {"": ""}
        return [Path(f"/sys/fs/cgroup/{mount}{own[name]}", self._namespace) for name, mount in mounts.items()]

    def _is_released(self) -> bool:
        for group in self._cgroups():
            for folder, _, _ in os.walk(group, topdown=False):
                with suppress(OSError):
                    Path(folder).rmdir()
        is_mounted = run("losetup", "--associated", self._directory / "disk.img")
        return not is_mounted and not any(group.exists() for group in self._cgroups())


class Lab:
    """Machines by name, which are off at first. `aliases` gives them further host names."""

    def __init__(self, directory: Path, names: Sequence[str], aliases: Mapping[str, str] | None = None) -> None:
        """An alias of "test" leads to `TEST_ADDRESS`."""
        self.network = Network(len(names))
        self.addresses = {name: self.network.hosts[number] for number, name in enumerate(names, 1)}
        known = {"localhost": "127.0.0.1", "test": TEST_ADDRESS, **self.addresses}
        known |= {alias: known[name] for alias, name in (aliases or {}).items()}
        hosts = "".join(f"{address} {name}\n" for name, address in known.items())
        self.machines = {
            name: Machine(name, directory / name, self.network.namespace(number), hosts)
            for number, name in enumerate(names, 1)
        }
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        if os.geteuid():
            pytest.skip("booting machines needs root")
        require_peer("systemd-nspawn")
        bootable_root(DEBIAN)
        self._stack.enter_context(self.network)
        for machine in self.machines.values():
            self._stack.callback(machine.destroy)
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def __getitem__(self, name: str) -> Machine:
        return self.machines[name]

    def power_cycle(self, *names: str) -> None:
        """Cut the power of these machines, and boot them again."""
        for name in names:
            self[name].cut_power()
        self.boot(*names)

    def boot(self, *names: str) -> None:
        """Boot these machines at the same time."""
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda name: self[name].boot(), names))
