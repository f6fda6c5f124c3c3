"""A machine on which the install commands run: a directory as its root, with tests/support/systemctl.py for systemd."""

import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

from tests.cli.commands.tidegate import tidegate
from tests.support.homes import private_home
from tests.support.ports import free_ports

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
        for file in self.root.glob("*.pid"):
            with suppress(ProcessLookupError):
                os.kill(int(file.read_text()), signal.SIGKILL)

    def run(self, *words):
        return tidegate(*map(str, words), env=self.env, cwd=self.home, timeout_s=PATIENCE_S)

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

    def installed(self):
        """The content of everything in /etc and /var; None for a directory."""
        paths = (path for top in ("etc", "var") for path in self.root.glob(f"{top}/**/*"))
        return {str(path.relative_to(self.root)): path.read_bytes() if path.is_file() else None for path in paths}

    def services(self):
        return sorted(file.stem for file in self.root.glob("*.pid"))
