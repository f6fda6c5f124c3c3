"""A machine on which the install commands run: a directory as its root, with tests/support/systemctl.py for systemd."""

import os
import re
import select
import shlex
import signal
import subprocess
import sys
from contextlib import chdir, suppress
from pathlib import Path
from unittest.mock import patch

from paho.mqtt import MQTTException, publish

from tests.cli.commands.tidegate import in_process, tidegate
from tests.support.homes import private_home
from tests.support.machines import is_quoted, steps_of
from tests.support.markdown import programs_of
from tests.support.ports import free_ports
from tidegate_devtools.local.pidfd import pidfd_open, pidfd_send_signal

PATIENCE_S = 240


class Machine:
    """A context manager that kills the machine's services at the end."""

    def __init__(self, directory, *, systemd=True):
        self.root, self.home, self.systemctl = directory / "root", directory / "home", directory / "bin/systemctl"
        for folder in (self.root / "run/systemd/system" if systemd else self.root, self.home, self.systemctl.parent):
            folder.mkdir(parents=True)
        script = Path(__file__).with_name("systemctl.py")
        self.systemctl.write_text(f'#!/bin/sh\nexec {sys.executable} -IS {script} "$@"\n')
        self.systemctl.chmod(0o755)
        path = f"{self.systemctl.parent}:{os.environ['PATH']}"
        self.env = private_home(directory) | {"TIDEGATE_ROOT": str(self.root), "PATH": path}
        self.etc = self.root / "etc/tidegate"
        self.ports = dict(zip(("core", "readers", "uplink", "join", "devices", "metrics"), free_ports(6), strict=True))

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill()

    def kill(self):
        """Kill the services, and wait until they have released their ports."""
        for file in self.root.glob("*.pid"):
            with suppress(ProcessLookupError):
                process = pidfd_open(int(file.read_text()))
                pidfd_send_signal(process, signal.SIGKILL)
                select.select([process], [], [], PATIENCE_S)
                os.close(process)
            file.unlink()

    def run(self, *words):
        """Commands run in this process to save time, unless they need real output streams or another commit."""
        words = [str(word) for word in words]
        if words[0] in ("tail", "sink") or words[:2] == ["core", "--config"] or "PYTHONPATH" in self.env:
            return tidegate(*words, env=self.env, cwd=self.home, timeout_s=PATIENCE_S)
        with patch.dict(os.environ, self.env), chdir(self.home):
            result = in_process(*words)
        return subprocess.CompletedProcess(words, result.exit_code, result.stdout, result.stderr)

    def follow(self, page):
        """Type a page's commands once each, and compare their output with what it quotes."""
        (self.root / "mnt/usb").mkdir(parents=True, exist_ok=True)
        for step in (step for block in programs_of(page, "console") for step in steps_of(block)):
            program, *words = shlex.split(
                re.sub(r" /(etc|mnt)/", rf" {self.root}/\1/", step.command.removeprefix("sudo "))
            )
            if program == "tidegate":
                done = self.run(*words)
            else:
                options = {"cwd": self.home, "env": os.environ | self.env, "capture_output": True, "text": True}
                done = subprocess.run([program, *words], check=False, **options)
            printed, is_error = done.stdout + done.stderr, any(line.startswith("error: ") for line in step.quoted)
            assert (bool(done.returncode), is_quoted(step.quoted, printed)) == (is_error, True), f"{step}\n{printed}"

    def must(self, *words):
        done = self.run(*words)
        assert done.returncode == 0, done.stdout + done.stderr
        return done

    def server_install(self, *options, host="localhost", core=True):
        """The arguments of `server install` with free ports on loopback, so that tests can run side by side."""
        at = {name: f"127.0.0.1:{port}" for name, port in self.ports.items()}
        values = {
            "bridge.listen": at["uplink"],
            "bridge.join_listen": at["join"],
            "bridge.metrics_listen": "127.0.0.1:0",
        }
        if core:
            values |= {"core.listen": at["core"], "core.listeners": f"readers=sasl_ssl://{at['readers']}"}
            values["core.metrics_listen"] = "127.0.0.1:0"
        return ["server", "install", "--host", host, *(f"--set={name}={one}" for name, one in values.items()), *options]

    def edge_join(self, token):
        listen, metrics = (f"127.0.0.1:{self.ports[name]}" for name in ("devices", "metrics"))
        return ["edge", "join", token, f"--set=listen={listen}", f"--set=metrics_listen={metrics}"]

    def token(self, *words):
        return self.must("site", "add", *words).stdout.split()[-1]

    def admits(self, name=None, password=None):
        """Return whether the machine's edge lets a device log in. If it does, the device publishes one event."""
        login = name and {"username": name, "password": password}
        try:
            publish.single("x", "1", 1, hostname="127.0.0.1", port=self.ports["devices"], auth=login)
        except MQTTException as error:
            # paho closes its socket only when the client is freed. It logs this error, and pytest keeps the record.
            error.__traceback__ = None
            return False
        return True

    def installed(self):
        """The content of everything in /etc and /var; None for a directory."""
        paths = (path for top in ("etc", "var") for path in self.root.glob(f"{top}/**/*"))
        return {str(path.relative_to(self.root)): path.read_bytes() if path.is_file() else None for path in paths}

    def services(self):
        return sorted(file.stem for file in self.root.glob("*.pid"))


def systemctl(machine, verb, *components, env=None):
    units = [f"tidegate-{component}" for component in components]
    subprocess.run([machine.systemctl, verb, *units], env=os.environ | machine.env | (env or {}), check=True)


def file_stamps(folder):
    """Return what changes with any write below a folder, even one that is undone."""
    return {path: (path.lstat().st_ino, path.lstat().st_ctime_ns) for path in (folder, *folder.rglob("*"))}
