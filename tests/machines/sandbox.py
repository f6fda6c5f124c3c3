"""A Debian system that is not booted, in which the real apt, dpkg and installer handle tiny packages within seconds.

The packages are built by packaging/debian, with its scripts, but hold no code, and their interpreter is a script that
runs the system's. Besides that, only systemctl is a stand-in.
"""

import json
import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Final

import pytest

from tests.machines.packages import KEY, Packages
from tests.machines.roots import CHECKOUT, CODENAMES, bootable_root, run
from tidegate_edge.upgrade import installer
from tidegate_edge.upgrade.installer import Request, State

_BUILD: Final = """
import pathlib, sys, build, deb, dependencies, interpreter, repository
dist, architecture, key, program, *versions = sys.argv[1:]
dist, files = pathlib.Path(dist), []
for role in deb.EXTRAS:
    target = deb.Target(role, architecture)
    needed = []
    for suffix, path, text in (("py0", interpreter.PROGRAM, program), ("0", "library.py", "")):
        name = f"{target.package}-deps-{suffix}"
        needed.append(dependencies.Dependencies(name, dist / target.file_name(name, "1")))
        deb.write(dist / name / "usr/lib" / name / path, text, 0o755)
        fields = {"Package": name, "Version": "1", "Architecture": architecture, "Description": "tiny"}
        deb.pack(dist / name, fields, needed[-1].file, is_fast=True)
        files.append(needed[-1].file)
    for version in versions:
        code = dist / "code" / version
        deb.write(code / f"tidegate-{version}.dist-info/METADATA", f"Name: t\\nLicense: MIT\\nVersion: {version}")
        deb.write(code / f"tidegate-{version}.dist-info/RECORD", "")
        deb.write(code / "tidegate_cli/after_upgrade.py", "")
        deb.write(code / "tidegate_cli/commands.py", f"def main(): print({version!r})")
        files.append(build.build_package(target, code, *needed, dist, is_fast=True))
repository.publish(dist / "apt", files, key)
"""
_INTERPRETER: Final = """#!/bin/sh
[ "$1" != -I ] || shift
PYTHONPATH=$(echo /usr/lib/tidegate/lib/*/site-packages) exec /usr/bin/python3 "$@"
"""
# All changes go to memory, and vanish with the namespace.
_ENTER: Final = """
mount -t tmpfs tmpfs "$1"
cd "$1"
mkdir upper work root
mount -t overlay -o "lowerdir=$0,upperdir=upper,workdir=work" overlay root
mount -t proc proc root/proc
for name in null zero urandom; do touch root/dev/$name; mount --bind /dev/$name root/dev/$name; done
echo ready
read -r _
"""
_SYSTEMCTL: Final = """#!/bin/sh
[ "$1" = show ] || exit 0
[ -e /run/edge-crashes ] && state=auto-restart || state=running
[ $state != running ] || echo "keep $(tidegate)" >/var/lib/tidegate/edge/upgrade-request
printf 'SubState=%s\\nNRestarts=0\\nResult=exit-code\\nInvocationID=0\\n' $state
"""


def publish_tiny_packages(packages: Packages, *versions: str) -> None:
    """Add these versions of `tidegate-edge` and `tidegate-server` to the repository."""
    environment = ("env", f"GNUPGHOME={packages.keyring}", f"PYTHONPATH={CHECKOUT}/packaging/debian")
    run(*environment, sys.executable, "-c", _BUILD, packages.dist, packages.architecture, KEY, _INTERPRETER, *versions)


class Sandbox:
    """One system, and a web server with its own copy of the repository."""

    def __init__(self, holder: int, root: Path, repository: Path, port: int, debian: int) -> None:
        self._root = f"/proc/{holder}/root{root}"
        self._enter = ("nsenter", f"--target={holder}", "--mount", "chroot", root)
        self.repository, self.debian = repository, debian
        self.url = f"http://127.0.0.1:{port}"
        self.page: tuple[str, int, bytes] | None = None
        """If set, a URL that has this text is answered with this status and this body."""

    def path(self, path: str | Path) -> Path:
        """Where the test finds a file of the system."""
        return Path(f"{self._root}{path}")

    def run(self, command: str) -> str:
        """Run a shell command as root, and return its output."""
        environment = ("env", "-i", "PATH=/usr/local/bin:/usr/sbin:/usr/bin", "DEBIAN_FRONTEND=noninteractive")
        return run(*self._enter, *environment, "sh", "-ec", command)

    def add_source(self, name: str = "tidegate.list") -> None:
        """Add the repository as the manual does."""
        shutil.copy(self.repository / "tidegate.asc", self.path("/etc/apt/keyrings"))
        line = f"deb [signed-by=/etc/apt/keyrings/tidegate.asc] {self.url} {CODENAMES[self.debian]} main\n"
        self.path(installer.SOURCES.with_name(name)).write_text(line)

    def install(self, package: str, version: str) -> None:
        """Install a version by hand."""
        self.run(f"apt-get update; apt-get install --yes --allow-downgrades {package}={version}-1")

    def ask(self, step: str, version: str, environment: str = "") -> State:
        """Leave the edge's request, run the installer, and return its state."""
        shutil.copy(installer.__file__, self.path(installer.PROGRAM))
        self.path(installer.REQUEST).write_bytes(Request(step, version).encode())
        self.run(f"env {environment} python3 -I {installer.PROGRAM}")
        return State(**json.loads(self.path(installer.STATE).read_bytes()))

    @property
    def version(self) -> str:
        """The version whose files are installed."""
        return self.run("tidegate")


class _Handler(SimpleHTTPRequestHandler):
    def do_GET(self) -> None:
        page = self.server.sandbox.page
        if page is None or page[0] not in self.path:
            return super().do_GET()
        self.send_response(page[1])
        self.send_header("Content-Type", "text/html")
        self.send_header("Content-Length", str(len(page[2])))
        self.end_headers()
        return self.wfile.write(page[2])

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def sandbox(directory: Path, packages: Packages, debian: int) -> Iterator[Sandbox]:
    """Make a bare system of this release."""
    if os.geteuid():
        pytest.skip("installing packages needs root")
    repository = shutil.copytree(packages.repository, directory / "apt")
    (memory := directory / "memory").mkdir()
    command = ["unshare", "--mount", "sh", "-ec", _ENTER, bootable_root(debian), memory]
    with ExitStack() as stack:
        holder = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert holder.stdout.readline() == b"ready\n"
        server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), partial(_Handler, directory=repository)))
        server.sandbox = system = Sandbox(holder.pid, memory / "root", repository, server.server_port, debian)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        stack.callback(server.shutdown)
        system.path(installer.REQUEST.parent).mkdir(parents=True)
        system.path(installer.SETTINGS.parent).mkdir()
        (systemctl := system.path("/usr/local/bin/systemctl")).write_text(_SYSTEMCTL)
        systemctl.chmod(0o755)
        yield system
