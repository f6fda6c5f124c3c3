"""A part as a service of this machine: settings in /etc, a unit, and data in /var/lib, which always stays."""

from __future__ import annotations

import compileall
import json
import shutil
import stat
import subprocess
import sys
import sysconfig
import tempfile
import tomllib
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from pydantic import BaseModel

from tidegate_cli.configuration.loading import load_settings, read_toml, variable_for
from tidegate_runtime.enrolment.renewal import successors_in
from tidegate_runtime.files import read_text, replace_file
from tidegate_wire.errors import ConfigError, RefusedError

HIDDEN_FROM_SERVICES: Final = ("/home", "/root", "/tmp", "/var/tmp")
"""By the units' ProtectHome and PrivateTmp."""

_SECRETS: Final = ("tls_key", "site_authority", "sasl_password_file", "client_properties")
"""Not password_file: systemd copies a credential once, at the start, and a deleted account has to end at once."""
_IN_CHECKOUT: Final = {"systemd": "packaging", "prometheus": "docs", "grafana": "docs"}


def shipped(name: str) -> Path:
    """The folder `systemd`, `prometheus` or `grafana`: inside the package in a wheel, beside it in a checkout."""
    package = Path(__file__).parent
    in_wheel = package / "shipped" / name
    return in_wheel if in_wheel.is_dir() else package.parents[1] / _IN_CHECKOUT[name] / name


@dataclass(frozen=True, slots=True)
class Installation:
    """One part below one root."""

    part: str
    model: type[BaseModel]
    root: Path

    @property
    def config(self) -> Path:
        """Its settings."""
        return self.root / "etc/tidegate" / f"{self.part}.toml"

    @property
    def state(self) -> Path:
        """Its data."""
        return self.root / "var/lib/tidegate" / self.part

    @property
    def renewed(self) -> Path:
        """Where a node's or bridge's certificate renews itself; not with the data, which goes with its disk."""
        return self.state.with_name(f"{self.part}-tls") / "certificate.crt"

    @property
    def unit(self) -> Path:
        """Written anew by each installation; what is an operator's own stands in drop-ins."""
        return self.root / "etc/systemd/system" / f"tidegate-{self.part}.service"

    @property
    def has_systemd(self) -> bool:
        """As sd_booted(3)."""
        return (self.root / "run/systemd/system").is_dir()

    def settings(self, file: Path | None = None) -> BaseModel:
        """As the service has them: the environment of whoever installs is not its own.

        Raises:
            ConfigError: they are wrong.
        """
        return load_settings(self.model, part=self.part, flags={}, environment={}, file=file or self.config).settings

    def settings_with(self, values: Mapping[str, str], defaults: Mapping[str, str]) -> str:
        """The text of the settings with `values`, and with `defaults` for what is not set; all else stays as it is.

        Raises:
            ConfigError: they would be wrong.
        """
        lines = [f"# `tidegate init {self.part} --output -` shows all settings.", ""]
        if "data_dir" in self.model.model_fields:
            defaults = {"data_dir": str(self.state), **defaults}
        if self.config.exists():
            before = read_toml(self.config)
            if values.get("id", before.values.get("id")) != before.values.get("id", values.get("id")):
                raise ConfigError(
                    f"this machine is the edge {before.values['id']}, not {values['id']}",
                    hint=f"once its backlog is sent, move {self.config} and {self.state} away",
                )
            defaults = {key: value for key, value in defaults.items() if key not in before.values}
            lines = read_text(self.config).split("\n")
            for line in sorted(filter(None, (before.lines.get((key,)) for key in values)), reverse=True):
                del lines[line - 1 : _end_of_setting(lines, line)]
        new = [f"{key} = {json.dumps(value, ensure_ascii=False)}" for key, value in {**defaults, **values}.items()]
        text = "\n".join([*new, *lines])
        with tempfile.NamedTemporaryFile(buffering=0) as draft:
            draft.write(text.encode())
            try:
                self.settings(Path(draft.name))
            except ConfigError as error:
                hint = f"give settings with --set NAME=VALUE, or in {self.config}"
                raise ConfigError(str(error).replace(draft.name, str(self.config)), hint=hint) from error
        return text

    def install(self, settings_text: str) -> None:
        """Write settings and unit.

        Raises:
            ConfigError: a service could not run this Tidegate.
            OSError: no rights.
        """
        program = Path(sysconfig.get_path("scripts")) / "tidegate"
        needed = (program, Path(sys.executable).resolve(), Path(__file__))
        hidden = [path for path in needed if any(map(path.is_relative_to, HIDDEN_FROM_SERVICES))]
        if hidden and self.root == Path("/") and self.has_systemd:
            raise ConfigError(
                f"a service can't see {hidden[0]}", hint="install into /opt/tidegate (docs/how-to/install.md)"
            )
        for directory in (self.config.parent, self.unit.parent):
            directory.mkdir(parents=True, exist_ok=True)
        replace_file(self.config, settings_text.encode(), mode=0o600 if "@" in settings_text else 0o644)  # a login
        self._hand_over_certificate()
        replace_file(self.unit, self._unit_text(program).encode(), mode=0o644)
        if self.root == Path("/"):  # the service may not write bytecode, and without any it starts three times slower
            compileall.compile_dir(sysconfig.get_path("purelib"), quiet=2)

    def start(self) -> None:
        """Start it, now and at every boot; one that runs is started anew.

        Raises:
            RefusedError: it does not start.
        """
        self._systemctl("daemon-reload")
        self._systemctl("enable", self.unit.name)
        self._systemctl("restart", self.unit.name)

    def uninstall(self) -> None:
        """Stop it and remove its unit.

        Raises:
            ConfigError: there is none.
            RefusedError: systemd says no.
        """
        if not self.unit.exists():
            raise ConfigError(f"nothing is installed: there is no {self.unit}")
        if self.has_systemd:
            self._systemctl("disable", "--now", self.unit.name)
        self.unit.unlink()
        if self.has_systemd:
            self._systemctl("daemon-reload")

    def _hand_over_certificate(self) -> None:
        """One that renews itself is copied to where the service may write."""
        given = dict(self.settings())["tls_certificate"]
        if given not in (None, self.renewed) and successors_in(given):
            self.renewed.parent.mkdir(parents=True, exist_ok=True)
            replace_file(self.renewed, given.read_bytes(), mode=0o644)
            text = self.settings_with({"tls_certificate": str(self.renewed)}, {})
            replace_file(self.config, text.encode(), mode=0o600)

    def _unit_text(self, program: Path) -> str:
        settings = self.settings()
        files = {name: path for name in _SECRETS if (path := getattr(settings, name, None)) and self._is_private(path)}
        certificate, lines = dict(settings)["tls_certificate"], []
        if certificate == self.renewed:
            lines.append(f"StateDirectory=tidegate/{self.renewed.parent.name}")
        elif "tls_key" in files:  # or a certificate renewed by hand would meet the copy of the old key
            files["tls_certificate"] = certificate
        lines += [f"Environment={variable_for(self.part, name)}=%d/{name}" for name in files]
        config = str(self.config)
        if self._is_private(self.config):
            files["settings"], config = self.config, "%d/settings"
        lines += [f"LoadCredential={name}:{path}" for name, path in files.items()]
        lines.append(f'ExecStart="{program}" {self.part} --config "{config}"')
        template = (shipped("systemd") / self.unit.name).read_text(encoding="utf-8").split("\n")
        return "\n".join("\n".join(lines) if line.startswith("ExecStart=") else line for line in template)

    def _is_private(self, path: Path) -> bool:
        if not path.is_absolute() or not path.exists():
            raise ConfigError(f"{self.config} names {path}, which a service does not find", hint="give its whole path")
        return not path.is_relative_to(self.state) and not path.stat().st_mode & (stat.S_IRGRP | stat.S_IROTH)

    def _systemctl(self, *words: str) -> None:
        done = subprocess.run(["systemctl", *words], capture_output=True, text=True, check=False)
        if done.returncode:
            said = " ".join(done.stderr.split())
            raise RefusedError(f"systemctl {' '.join(words)}: {said}", hint=f"journalctl -u {self.unit.stem} -n 20")


def _end_of_setting(lines: list[str], first: int) -> int:
    """Its last line, counted from 1: a list may go over several."""
    for last in range(first, len(lines) + 1):
        with suppress(tomllib.TOMLDecodeError):
            tomllib.loads("\n".join(lines[first - 1 : last]))
            return last
    return first


def copy_monitoring(directory: Path, *, force: bool) -> list[Path]:
    """Write alert rules, a scrape configuration and the dashboard; returns where.

    Raises:
        ConfigError: one is there already, and `force` is not given.
    """
    sources = [shipped("prometheus") / "alerts.yml", shipped("prometheus") / "prometheus.yml"]
    sources.append(shipped("grafana") / "tidegate.json")
    for source in sources:
        if (directory / source.name).exists() and not force:
            raise ConfigError(f"{directory / source.name} is there already", hint="--force writes over it")
    directory.mkdir(parents=True, exist_ok=True)
    return [shutil.copyfile(source, directory / source.name) for source in sources]
