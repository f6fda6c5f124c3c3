"""Builds Debian root file systems with mmdebstrap, and keeps them in build/ under a hash of their options."""

import fcntl
import hashlib
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Final

from tests.support.peers import require_peer

CHECKOUT: Final = Path(__file__).parents[2]
CACHE: Final = (CHECKOUT / "build").resolve() / "machines"

CODENAMES: Final = {12: "bookworm", 13: "trixie"}
_UNUSED: Final = ("/usr/share/man/*", "/usr/share/locale/*", "/usr/lib/postgresql/*/lib/bitcode/*")


def run(*command: object) -> str:
    """Run a program on the test's own machine, and return its output."""
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command}\n{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
    return done.stdout.strip()


def cached(name: str, inputs: object, build: Callable[[Path], object]) -> Path:
    """Return the folder that `build` fills. It is called only if no earlier run had the same inputs."""
    CACHE.mkdir(parents=True, exist_ok=True)
    folder = CACHE / f"{name}-{hashlib.sha256(repr(inputs).encode()).hexdigest()[:12]}"
    with folder.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            draft = folder.with_suffix(".part")
            shutil.rmtree(draft, ignore_errors=True)
            draft.mkdir()
            build(draft)
            draft.rename(folder)
    return folder


def bootable_root(debian: int) -> Path:
    """A system with systemd, sudo and Python, but no pip and no compiler. PostgreSQL is installed and not enabled."""
    return _root(
        debian,
        "--variant=apt",
        "--include=systemd,systemd-sysv,dbus,sudo,python3,ca-certificates,iproute2,mosquitto-clients,postgresql",
        "--include=libfaketime,unattended-upgrades",
        *(["--include=postgresql-17-timescaledb"] if debian == 13 else []),
        "--dpkgopt=force-unsafe-io",
        *(f"--dpkgopt=path-exclude={pattern}" for pattern in _UNUSED),
        # On the machines, dpkg flushes its files as it does everywhere, and apt has no source that is out of reach.
        '--customize-hook=rm -f "$1"/etc/dpkg/dpkg.cfg.d/99mmdebstrap "$1"/etc/apt/sources.list',
        '--customize-hook=chroot "$1" systemctl disable postgresql apt-daily.timer apt-daily-upgrade.timer',
        '--customize-hook=chroot "$1" systemctl disable unattended-upgrades',
        '--customize-hook=chroot "$1" useradd --create-home --shell /bin/bash alice',
        '--customize-hook=echo "alice ALL=(ALL:ALL) NOPASSWD: ALL" >"$1"/etc/sudoers.d/alice',
    )


def unpacked_root(debian: int, architecture: str, packages: list[str]) -> Path:
    """The unpacked files of these packages and of their dependencies, which is quicker than installing them."""
    options = ("--variant=extract", f"--arch={architecture}", "--skip=check/qemu", f"--include={','.join(packages)}")
    return _root(debian, *options)


def _root(debian: int, *options: str) -> Path:
    def build(folder: Path) -> None:
        command = [require_peer("mmdebstrap"), '--aptopt=Acquire::Languages "none"', *options]
        run("unshare", "--mount", *command, CODENAMES[debian], folder, *_mirror())

    return cached(f"debian-{debian}", options, build)


def _mirror() -> list[str]:
    """The Debian mirror in this machine's apt configuration. If there is none, mmdebstrap uses its default."""
    return run("apt-get", "indextargets", "--format=$(REPO_URI)", "Origin: Debian", "Label: Debian").split()[:1]
