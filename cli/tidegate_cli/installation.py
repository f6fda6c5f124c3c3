"""Installs a component as a systemd service: settings in /etc, a unit, and data in /var/lib, which is never removed."""

from __future__ import annotations

import compileall
import json
import re
import shutil
import stat
import subprocess
import sys
import sysconfig
import tempfile
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from pydantic import BaseModel

from tidegate_cli.configuration.loading import load_settings, read_toml, variable_for
from tidegate_runtime.enrolment.renewal import successors_in
from tidegate_runtime.files import read_text, replace_file
from tidegate_runtime.kafka_client.client_files import ClientProperties
from tidegate_runtime.tls.identity import TlsCertificate, read_certificate
from tidegate_wire.errors import ConfigError, RefusedError

HIDDEN_FROM_SERVICES: Final = ("/home", "/root", "/tmp", "/var/tmp")
"""The directories that the units' ProtectHome and PrivateTmp hide."""

_SECRETS: Final = (
    *("tls_key", "site_authority", "sasl_password_file", "client_properties"),
    *("dsn_password_file", "s3_secret_key_file", "broker_password_file", "broker_key"),
)
"""The files that are passed as systemd credentials.

`password_file` is not one: systemd copies a credential only at start-up, and deleting an account must take effect
immediately.
"""
_PASSWORD_IN_TEXT: Final = re.compile(r"://[^\s/:@]*:(?!PASSWORD@)[^\s\"]*@|password\s*=")
"""The comments that `tidegate init` writes have the placeholder PASSWORD."""
_IN_CHECKOUT: Final = {"systemd": "packaging", "prometheus": "docs", "grafana": "docs"}


def shipped(name: str) -> Path:
    """The folder `systemd`, `prometheus` or `grafana`: inside the package in a wheel, beside it in a checkout."""
    package = Path(__file__).parent
    in_wheel = package / "shipped" / name
    return in_wheel if in_wheel.is_dir() else package.parents[1] / _IN_CHECKOUT[name] / name


def holds_password(settings_text: str) -> bool:
    """Whether a settings file has to be private."""
    return _PASSWORD_IN_TEXT.search(settings_text) is not None


@dataclass(frozen=True, slots=True)
class Installation:
    """One component's installation under a root directory."""

    component: str
    model: type[BaseModel]
    root: Path

    @property
    def words(self) -> list[str]:
        """The words after `tidegate` that run it."""
        return self.component.split("-")

    @property
    def command(self) -> list[str]:
        """The command that runs it without systemd."""
        return ["tidegate", *self.words, "--config", str(self.config)]

    @property
    def config(self) -> Path:
        """The settings file."""
        return self.root / "etc/tidegate" / f"{self.component}.toml"

    @property
    def state(self) -> Path:
        """The data directory."""
        return self.root / "var/lib/tidegate" / self.component

    @property
    def renewed(self) -> Path:
        """Where a node or bridge keeps its self-renewing certificate.

        It is outside the data, whose disk may be replaced.
        """
        return self.state.with_name(f"{self.component}-tls") / "certificate.crt"

    @property
    def unit(self) -> Path:
        """The systemd unit. Every installation rewrites it, so an operator's own changes belong in drop-ins."""
        return self.root / "etc/systemd/system" / f"tidegate-{self.component}.service"

    @property
    def has_systemd(self) -> bool:
        """Whether systemd is running, tested as sd_booted(3) does."""
        return (self.root / "run/systemd/system").is_dir()

    def settings(self, file: Path | None = None) -> BaseModel:
        """Load the settings as the service will, ignoring the installing user's environment.

        Raises:
            ConfigError: they are invalid.
        """
        return load_settings(
            self.model, component=self.component, flags={}, environment={}, file=file or self.config
        ).settings

    def settings_with(self, values: Mapping[str, str | None], defaults: Mapping[str, str]) -> str:
        """Return the settings file's text with `values` applied, and `defaults` for unset keys.

        A value of None removes its setting. The rest is unchanged.

        Raises:
            ConfigError: the result would be invalid.
        """
        text = f"# `tidegate init {self.component} --output -` shows all settings.\n"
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
            text = read_text(self.config)
        text = _with_values(text, {**defaults, **values})
        self.parse(text)
        return text

    def install(self, settings_text: str) -> None:
        """Write the settings and the unit. Nothing is written unless all checks pass.

        Raises:
            ConfigError: the service could not start with this installation of Tidegate, or with these files.
            OSError: the user may not write the files.
        """
        program = Path(sysconfig.get_path("scripts")) / "tidegate"
        needed = (program, Path(sys.executable).resolve(), Path(__file__))
        hidden = [path for path in needed if any(map(path.is_relative_to, HIDDEN_FROM_SERVICES))]
        if hidden and self.root == Path("/") and self.has_systemd:
            raise ConfigError(
                f"a service can't see {hidden[0]}", hint="install into /opt/tidegate (docs/how-to/install.md)"
            )
        settings = self.parse(settings_text)
        self._check_paths(settings)
        certificate = self._newest_certificate(settings)
        self._check_key_pairs(settings, certificate)
        renews_itself = certificate is not None and certificate != self.renewed and bool(successors_in(certificate))
        in_use = self.renewed if renews_itself else certificate
        if in_use != dict(settings).get("tls_certificate"):
            settings_text = _with_values(settings_text, {"tls_certificate": str(in_use)})
        mode = self._config_mode(settings_text)
        unit_text = self._unit_text(program, self.parse(settings_text), is_config_private=_is_private_mode(mode))

        for directory in (self.config.parent, self.unit.parent):
            directory.mkdir(parents=True, exist_ok=True)
        if certificate and renews_itself:  # the service has to be able to write the file
            self.renewed.parent.mkdir(parents=True, exist_ok=True)
            replace_file(self.renewed, certificate.read_bytes(), mode=0o644)
        with suppress(FileNotFoundError):
            self.config.chmod(mode)  # replace_file keeps the mode of an existing file
        replace_file(self.config, settings_text.encode(), mode=mode)
        replace_file(self.unit, unit_text.encode(), mode=0o644)
        if self.root == Path("/"):  # the service may not write bytecode, and without any it starts three times slower
            compileall.compile_dir(sysconfig.get_path("purelib"), quiet=2)

    def start(self) -> None:
        """Enable the service at boot, and start or restart it now.

        Raises:
            RefusedError: it does not start.
        """
        self._systemctl("daemon-reload")
        self._systemctl("enable", self.unit.name)
        self._systemctl("restart", self.unit.name)

    def uninstall(self) -> None:
        """Stop the service and remove its unit.

        Raises:
            ConfigError: it is not installed.
            RefusedError: systemctl failed.
        """
        if not self.unit.exists():
            raise ConfigError(f"nothing is installed: there is no {self.unit}")
        if self.has_systemd:
            self._systemctl("disable", "--now", self.unit.name)
        self.unit.unlink()
        if self.has_systemd:
            self._systemctl("daemon-reload")

    def parse(self, settings_text: str) -> BaseModel:
        """Load the settings from the text of a settings file. Raises `ConfigError` if they are invalid."""
        with tempfile.NamedTemporaryFile(buffering=0) as draft:
            draft.write(settings_text.encode())
            try:
                return self.settings(Path(draft.name))
            except ConfigError as error:
                hint = f"give settings with --set NAME=VALUE, or in {self.config}"
                raise ConfigError(str(error).replace(draft.name, str(self.config)), hint=hint) from error

    def _check_paths(self, settings: BaseModel) -> None:
        for name, value in (item for table in _tables(settings) for item in table.items()):
            if isinstance(value, Path) and not value.is_absolute():
                raise ConfigError(
                    f"{name} is the relative path {value}, which the service would not find",
                    hint=f"use the absolute path in --set or in {self.config}: {value.absolute()}",
                )

    def _newest_certificate(self, settings: BaseModel) -> Path | None:
        """The certificate that the service is to use.

        After an earlier installation, the settings point to the service's own copy. `pki issue --renew` writes NAME.crt
        next to NAME.key, so a newer certificate next to the key replaces that copy.
        """
        values = dict(settings)
        certificate: Path | None = values.get("tls_certificate")
        if certificate != self.renewed or not values.get("tls_key"):
            return certificate
        key: Path = values["tls_key"]
        issued = key.with_suffix(".crt")
        if not _is_pair(issued, key):
            return self.renewed
        if not _is_pair(self.renewed, key) or read_certificate(issued).starts > read_certificate(self.renewed).starts:
            return issued
        return self.renewed

    def _check_key_pairs(self, settings: BaseModel, certificate: Path | None) -> None:
        """Load the component's certificate and key, and those of its listeners, as the service will."""
        own, *listeners = _tables(settings)
        for table in (own | {"tls_certificate": certificate}, *listeners):
            if not (table.get("tls_certificate") and table.get("tls_key")):
                continue
            try:
                TlsCertificate(table["tls_certificate"], table["tls_key"]).server_context()
            except ConfigError as error:
                hint = "copy the certificate and the key that were issued together, then install again"
                if table["tls_certificate"] == self.renewed:
                    hint = f"give the key's certificate: tidegate {self.component} install --set tls_certificate=FILE"
                raise ConfigError(f"{error}; nothing was installed", hint=hint) from error

    def _config_mode(self, settings_text: str) -> int:
        """An existing file keeps its mode, unless every user could then read a password in it."""
        mode = stat.S_IMODE(self.config.stat().st_mode) if self.config.exists() else 0o644
        return 0o600 if holds_password(settings_text) and mode & stat.S_IROTH else mode

    def _unit_text(self, program: Path, settings: BaseModel, *, is_config_private: bool) -> str:
        values = dict(settings)
        files = {name: path for name in _SECRETS if (path := values.get(name)) and self._is_private(path)}
        certificate, lines = values.get("tls_certificate"), []
        if certificate == self.renewed:
            lines.append(f"StateDirectory=tidegate/{self.renewed.parent.name}")
        # Otherwise a manually renewed certificate would be paired with the old key.
        elif certificate and "tls_key" in files:
            files["tls_certificate"] = certificate
        named_by_properties = {}
        if (properties := values.get("client_properties")) and (named_by_properties := self._files_of(properties)):
            files["client_properties"] = properties  # its files are looked for next to it
        lines += [f"Environment={variable_for(self.component, name)}=%d/{name}" for name in files]
        files |= named_by_properties
        config = _unit_argument(self.config)
        if is_config_private:
            files["settings"], config = self.config, '"%d/settings"'
        lines += [f"LoadCredential={name}:{_unit_path(path)}" for name, path in files.items()]
        if re.search(r"[\"'\\]", str(program)):
            raise ConfigError(
                f"systemd runs no program with a quote or a backslash in its path: {program}",
                hint="install into /opt/tidegate (docs/how-to/install.md)",
            )
        lines.append(f'ExecStart="{_unit_path(program)}" {" ".join(self.words)} --config {config}')
        template = (shipped("systemd") / self.unit.name).read_text(encoding="utf-8").split("\n")
        return "\n".join("\n".join(lines) if line.startswith("ExecStart=") else line for line in template)

    def _files_of(self, client_properties: Path) -> dict[str, Path]:
        """The files that a client.properties refers to and that the service could not open, by credential name.

        Those are the private files, and all files with a relative path if the service reads a copy of the properties.
        """
        properties = ClientProperties.read(client_properties)
        files = {name: properties.copies(name) or properties.original_files(name) for name in properties.file_names()}
        private = {name for name, paths in files.items() if [path for path in paths if self._is_private(path)]}
        if not private and not self._is_private(client_properties):
            return {}
        return {
            properties.credential_name(name, number): path
            for name, paths in files.items()
            if name in private or not Path(name).is_absolute()
            for number, path in enumerate(paths)
        }

    def _is_private(self, path: Path) -> bool:
        if not path.exists():
            raise ConfigError(f"the service needs {path}, which does not exist", hint=f"see {self.config}")
        return not path.is_relative_to(self.state) and _is_private_mode(path.stat().st_mode)

    def _systemctl(self, *words: str) -> None:
        done = subprocess.run(["systemctl", *words], capture_output=True, text=True, check=False)
        if done.returncode:
            said = " ".join(done.stderr.split())
            raise RefusedError(f"systemctl {' '.join(words)}: {said}", hint=f"journalctl -u {self.unit.stem} -n 20")


def _is_private_mode(mode: int) -> bool:
    return not mode & (stat.S_IRGRP | stat.S_IROTH)


def _is_pair(certificate: Path, key: Path) -> bool:
    try:
        TlsCertificate(certificate, key).server_context()
    except ConfigError:
        return False
    return True


def _tables(settings: BaseModel) -> Iterator[dict[str, Any]]:
    """The top-level settings, then each nested table, such as an edge's listeners."""
    yield dict(settings)
    for _, value in settings:
        for item in value if isinstance(value, list | tuple) else (value,):
            if isinstance(item, BaseModel):
                yield from _tables(item)


def _unit_path(path: Path) -> str:
    """A path as the value of a unit's setting, where systemd expands % and has no quoting (systemd.unit(5))."""
    text = str(path)
    if not text.isprintable() or text.endswith((" ", "\\")):
        raise ConfigError(
            f"the path {text!r} can't be written in a systemd unit",
            hint="use a path without control characters that does not end in a space or a backslash",
        )
    return text.replace("%", "%%")


def _unit_argument(path: Path) -> str:
    """A path as one argument in ExecStart=, where systemd also expands $ and backslashes (systemd.service(5))."""
    return '"' + _unit_path(path).replace("\\", "\\\\").replace('"', '\\"').replace("$", "$$") + '"'


def _with_values(settings_text: str, values: Mapping[str, str | None]) -> str:
    """The text of a settings file with these top-level values at its start, in place of those that it had."""
    with tempfile.NamedTemporaryFile(buffering=0) as draft:
        draft.write(settings_text.encode())
        line_of = read_toml(Path(draft.name)).lines
    lines = settings_text.split("\n")
    for line in sorted(filter(None, (line_of.get((key,)) for key in values)), reverse=True):
        del lines[line - 1 : _end_of_setting(lines, line)]
    given = (f"{key} = {json.dumps(value, ensure_ascii=False)}" for key, value in values.items() if value is not None)
    return "\n".join([*given, *lines])


def _end_of_setting(lines: list[str], first: int) -> int:
    """Return the last line of the setting that starts at line `first`, counted from 1.

    A list may span several lines.
    """
    for last in range(first, len(lines) + 1):
        with suppress(tomllib.TOMLDecodeError):
            tomllib.loads("\n".join(lines[first - 1 : last]))
            return last
    return first


def copy_monitoring(directory: Path, *, force: bool) -> list[Path]:
    """Write the alert rules, a scrape configuration and the dashboard, and return their paths.

    Raises:
        ConfigError: one of the files exists, and `force` is not set.
    """
    sources = [shipped("prometheus") / "alerts.yml", shipped("prometheus") / "prometheus.yml"]
    sources.append(shipped("grafana") / "tidegate.json")
    for source in sources:
        if (directory / source.name).exists() and not force:
            raise ConfigError(f"{directory / source.name} already exists", hint="overwrite it with --force")
    directory.mkdir(parents=True, exist_ok=True)
    return [shutil.copyfile(source, directory / source.name) for source in sources]
