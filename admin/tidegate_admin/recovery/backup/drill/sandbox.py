"""Prepares the drill's namespaces, and makes the restored settings refer to nothing outside of its folder."""

import os
import re
import socket
import subprocess
import tomllib
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, get_args

from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.install.server.record import INNER_HOSTS
from tidegate_admin.recovery.backup.combining import Combined
from tidegate_admin.recovery.backup.drill.isolation import check_container, check_hosts
from tidegate_admin.recovery.backup.folder import Entry, ServerBackup
from tidegate_runtime.address import Address
from tidegate_runtime.container import is_container
from tidegate_runtime.files import decode_text
from tidegate_runtime.toml_text import with_values
from tidegate_wire.errors import ConfigError, RefusedError


def run(*command: str | Path, **options: Any) -> None:
    """Run a program. Raises `RefusedError` with its message if it fails."""
    done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False, **options)
    if done.returncode:
        raise RefusedError(f"{Path(command[0]).name}: {' '.join(done.stderr.split())}")


class Sandbox:
    """The drill's folder. Its methods raise `TidegateError` or `OSError`."""

    def __init__(self, work: Path, backup: ServerBackup) -> None:
        self.work = work
        self.layout = ServerLayout(work / "root")
        self.overrides: dict[str, Callable[[Mapping[str, Any]], Mapping[str, object]]] = {}
        """By a service's name, a function that returns changes to its settings."""
        self._backup = backup

    def enter(self) -> None:
        """Make the backups read-only, and let every address lead to this namespace."""
        if is_container():  # only its engine can do that
            check_container(self._backup.path)
            return
        run("ip", "link", "set", "lo", "up")
        run("ip", "route", "add", "local", "0.0.0.0/0", "dev", "lo")
        with suppress(RefusedError, OSError):  # IPv6 may be switched off
            run("ip", "-6", "route", "add", "local", "::/0", "dev", "lo")
            Path("/proc/sys/net/ipv6/ip_nonlocal_bind").write_text("1", encoding="ascii")
        for path in {self._backup.path, *self._backup.path.parent.glob("*Z/")}:
            run("mount", "--no-mtab", "--bind", "--read-only", path, path)
        names = f"localhost {socket.gethostname()} {self._backup.manifest.host} {' '.join(INNER_HOSTS)}"
        (self.work / "hosts").write_text(f"127.0.0.1 {names}\n", encoding="utf-8")
        run("mount", "--no-mtab", "--bind", self.work / "hosts", "/etc/hosts")
        for sockets in filter(Path.is_dir, map(Path, ("/run/postgresql", "/run/nscd"))):
            run("mount", "--no-mtab", "--types=tmpfs", "tmpfs", sockets)

    def adapted(self, files: Combined) -> Combined:
        """Return the files to restore. In each version of a service's settings, all paths lead into this folder."""
        earlier = dict(files.earlier_settings)
        for name, text in earlier.items():
            if text is not None:
                content = self._adapted(Entry(f"etc/tidegate/{name}.toml", 0o600, text.encode())).content
                earlier[name] = (content or b"").decode()
        return replace(files, entries=list(map(self._adapted, files.entries)), earlier_settings=earlier)

    def _adapted(self, entry: Entry) -> Entry:
        file = self.layout.root / entry.name
        if file.parent != self.layout.etc or file.suffix != ".toml" or entry.content is None:
            return entry
        try:
            model = self.layout.installation(file.stem).model
            values = tomllib.loads(text := decode_text(entry.content, source=entry.name))
        except ValueError, ConfigError:  # it is no service's file, or the restore is going to report it
            return entry
        if is_container() and file.stem == "core":
            check_hosts(Address.parse(values[name]).host for name in ("advertise", "join") if values.get(name))
        with (self.work / "hosts").open("a", encoding="utf-8") as hosts:
            hosts.writelines(f"127.0.0.1 {name}\n" for name in re.findall(r"([\w.-]+):\d+", text))
        paths = [
            name for name, one in model.model_fields.items() if Path in (one.annotation, *get_args(one.annotation))
        ]
        moved: dict[str, object] = {name: self._inside(Path(values[name])) for name in paths if values.get(name)}
        if override := self.overrides.get(file.stem):
            moved |= override(values)
        return entry._replace(content=with_values(text, moved).encode())

    def _inside(self, path: Path) -> str:
        path = Path(os.path.normpath(path))
        tops = (self.layout.root, Path(self._backup.manifest.root), Path(path.anchor))
        return str(self.layout.root / path.relative_to(next(filter(path.is_relative_to, tops))))
