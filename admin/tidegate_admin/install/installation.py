"""Installs a component as a systemd service: settings in /etc, a unit, and data in /var/lib, which is never removed."""

import compileall
import os
import re
import shutil
import stat
import sys
import sysconfig
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from pydantic import BaseModel

from tidegate_admin.install import systemd
from tidegate_admin.install.file_groups import give_groups, groups_for
from tidegate_admin.install.service_manager import ServiceManager, manager_of
from tidegate_admin.notices import Notice
from tidegate_admin.service_names import ServiceName
from tidegate_admin.settings.loading import load_settings, parse_toml, read_toml, variable_for
from tidegate_admin.settings.quantities import in_numbers
from tidegate_runtime.address import Address
from tidegate_runtime.enrolment.renewal import successors_in
from tidegate_runtime.files import read_text, replace_file
from tidegate_runtime.former_settings import FORMER_SETTINGS, with_todays_names
from tidegate_runtime.kafka_client.client_files import ClientProperties
from tidegate_runtime.tls.identity import TlsCertificate, read_certificate
from tidegate_runtime.toml_text import with_values
from tidegate_wire.errors import ConfigError, RefusedError, UnreachableError

HIDDEN_FROM_SERVICES: Final = ("/home", "/root", "/tmp", "/var/tmp")
"""The directories that the units' ProtectHome and PrivateTmp hide."""

SECRETS: Final = (
    *("tls_key", "site_authority", "sasl_password_file", "client_properties"),
    *("dsn_password_file", "s3_secret_key_file", "broker_password_file", "broker_key"),
)
"""The files that are passed as systemd credentials.

`password_file` is not one: systemd copies a credential only at start-up, and deleting an account must take effect
immediately.
"""
_READ_BY_EDGE: Final = ("password_file", "acl_file", "tls_certificate", "tls_key", "tls_authorities")
_PASSWORD_IN_TEXT: Final = re.compile(r"(?m)://[^\s/:@]*:(?!PASSWORD@)[^\s\"]*@|password\s*=|^\s*proxy\s*=.*@")
"""The comments that `tidegate init` writes have the placeholder PASSWORD."""
_NOTIFY_IN_TEXT: Final = re.compile(r"""(?m)^[ \t#\["']*notify["' \t]*[\]=]""")
"""Any part of a notification URL may be a secret, also while its table is commented out."""
_LISTENS: Final = ("listen", "join_listen", "shared_listen", "tls_listen", "listen_ws", "listen_wss")
"""If one of these has a port below 1024, the service gets the capability that it needs for that."""
_IMAGE_PROGRAMS: Final = (Path("/usr/lib/tidegate/bin/tidegate"), Path("/opt/tidegate/bin/tidegate"))
"""Where the Debian packages, and the manual's installation with pip, have the command."""
_IN_CHECKOUT: Final = {"systemd": "packaging", "prometheus": "docs", "grafana": "docs"}


def shipped(name: str) -> Path:
    """The folder `systemd`, `prometheus` or `grafana`: inside the package in a wheel, beside it in a checkout."""
    package = Path(__file__).parents[1]
    in_wheel = package / "shipped" / name
    return in_wheel if in_wheel.is_dir() else package.parents[1] / _IN_CHECKOUT[name] / name


def service_program(root: Path) -> Path:
    """The `tidegate` command for a unit. Raises `ConfigError` if a service could not run it."""
    program = Path(sysconfig.get_path("scripts")) / "tidegate"
    needed = (program, Path(sys.executable).resolve(), Path(__file__))
    hidden = [path for path in needed if any(map(path.is_relative_to, HIDDEN_FROM_SERVICES))]
    if hidden and root == Path("/") and systemd.is_booted(root):
        raise ConfigError(
            f"a service can't see {hidden[0]}", hint="install into /opt/tidegate (`tidegate manual install/pip`)"
        )
    return program


def is_mounted_system(root: Path) -> bool:
    """Whether a directory is the root of a system that is not running, such as an SD card in a reader."""
    has_system = root.is_mount() or any(os.path.lexists(root / name) for name in ("boot", "etc/os-release"))
    return has_system and root.resolve() != Path("/") and not systemd.is_booted(root)


def holds_password(settings_text: str) -> bool:
    """Whether a settings file has to be private."""
    return any(pattern.search(settings_text) for pattern in (_PASSWORD_IN_TEXT, _NOTIFY_IN_TEXT))


@dataclass(frozen=True, slots=True)
class Installation:
    """One component's installation under a root directory."""

    component: str
    model: type[BaseModel]
    root: Path
    is_image: bool = False
    """Whether `root` is the disk of another machine, on which the paths in the settings and in the unit lack it."""
    instance: str = ""
    """The name of a further sink of the same kind."""

    @property
    def name(self) -> ServiceName:
        """The name of the service, its settings file and its data directory."""
        return ServiceName(self.component, self.instance)

    def on_machine(self, path: Path) -> Path:
        """Return a path below `root` as the service will see it."""
        return Path("/", path.relative_to(self.root)) if self.is_image else path

    def from_here(self, path: Path) -> Path:
        """The reverse of `on_machine`."""
        return self.root / path.relative_to("/") if self.is_image else path

    @property
    def program(self) -> Path:
        """The `tidegate` command for a unit. Raises `ConfigError` if a service could not run it."""
        if not self.is_image:
            return service_program(self.root)
        return next((one for one in _IMAGE_PROGRAMS if self.from_here(one).exists()), _IMAGE_PROGRAMS[0])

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
        return self.root / "etc/tidegate" / f"{self.name}.toml"

    @property
    def state(self) -> Path:
        """The data directory."""
        return self.root / "var/lib/tidegate" / str(self.name)

    @property
    def private_state(self) -> Path:
        """Where systemd keeps the data directory of a service with DynamicUser. It makes `state` a link to this."""
        return self.root / "var/lib/private/tidegate" / str(self.name)

    def link_state_to_its_disk(self) -> None:
        """Create a missing data directory in its final place, if a disk is mounted there.

        At the first start, systemd moves a directory from `state` to `private_state`, but not to another file system.
        """
        places = (self.private_state, *self.private_state.parents[:2])
        if not os.path.lexists(self.state) and (self.private_state.exists() or any(map(Path.is_mount, places))):
            self.state.parent.mkdir(parents=True, exist_ok=True)
            self.private_state.mkdir(mode=0o700, parents=True, exist_ok=True)
            self.private_state.parents[1].chmod(0o700)  # systemd insists on that
            self.state.symlink_to(os.path.relpath(self.private_state, self.state.parent))

    @property
    def renewed(self) -> Path:
        """Where a node or bridge keeps its self-renewing certificate.

        It is outside the data, whose disk may be replaced.
        """
        return self.state.with_name(f"{self.name}-tls") / "certificate.crt"

    @property
    def unit(self) -> Path:
        """The systemd unit. Every installation rewrites it, so an operator's own changes belong in drop-ins."""
        return self.root / "etc/systemd/system" / f"tidegate-{self.name}.service"

    @property
    def has_systemd(self) -> bool:
        """Whether systemd is running."""
        return systemd.is_booted(self.root)

    @property
    def is_managed(self) -> bool:
        """Whether a command can start and stop the service, through systemd or in its container."""
        return manager_of(self.root) is not None

    @property
    def _manager(self) -> ServiceManager:
        return manager_of(self.root) or systemd.Systemd(self.root)

    def settings(self, file: Path | None = None) -> BaseModel:
        """Load the settings as the service will, ignoring the installing user's environment.

        Raises:
            ConfigError: they are invalid.
        """
        return load_settings(
            self.model, component=self.component, flags={}, environment={}, file=file or self.config
        ).settings

    def settings_with(
        self, values: Mapping[str, str | None], defaults: Mapping[str, str], *, replacement: str | None = None
    ) -> str:
        """Return the settings file's text with `values` applied, and `defaults` for unset keys.

        None or an empty value removes its setting. The rest is unchanged. `replacement` is used instead of the file.

        Raises:
            ConfigError: the result would be invalid.
        """
        text = f"# `tidegate init {self.component} --output -` shows all settings.\n"
        if "data_dir" in self.model.model_fields:
            defaults = {"data_dir": str(self.on_machine(self.state)), **defaults}
        values = with_todays_names(self.component, values)
        removable = set(self.model.model_fields)
        if replacement is not None:
            text = replacement
        elif self.config.exists():
            before = read_toml(self.config)
            if values.get("id", before.values.get("id")) != before.values.get("id", values.get("id")):
                raise ConfigError(
                    f"this machine is the edge {before.values['id']}, not {values['id']}",
                    hint=f"to rename it, run `tidegate site rename {before.values['id']} {values['id']}` on the "
                    "server; if it is a copy of that site's SD card, change its host name first",
                )
            defaults = {key: value for key, value in defaults.items() if key not in before.values}
            removable |= before.values.keys()
            text = read_text(self.config)
        values = {name: None if value == "" and name in removable else value for name, value in values.items()}
        replaced = [old for old, name in FORMER_SETTINGS.get(self.component, {}).items() if name in values]
        text = with_values(text, {**defaults, **values, **dict.fromkeys(replaced)})
        parsed = dict(self.parse(text))
        given = in_numbers(values)  # a version that the site may return to takes no units
        return with_values(text, {name: parsed[name] for name in given if _is_literal(parsed.get(name), given[name])})

    def install(self, settings_text: str, *, gives_groups: bool = True) -> None:
        """Write the settings and the unit. Nothing is written unless all checks pass.

        With `gives_groups`, an edge's private files get a group with which the service can read them.

        Raises:
            ConfigError: the service could not start with this installation of Tidegate, or with these files.
            OSError: the user may not write the files.
        """
        program = self.program
        settings = self.parse(settings_text)
        self._check_paths(settings)
        certificate = None if self.is_image else self._newest_certificate(settings)
        if not self.is_image:
            self._check_key_pairs(settings, certificate)
        renews_itself = certificate is not None and certificate != self.renewed and bool(successors_in(certificate))
        in_use = self.renewed if renews_itself else certificate
        if in_use and in_use != dict(settings).get("tls_certificate"):
            settings_text = with_values(settings_text, {"tls_certificate": str(in_use)})
        mode = self._config_mode(settings_text)
        if gives_groups:
            give_groups(self.root, self._read_in_place(settings))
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
        if self.is_image:
            systemd.enable_in_image(self.unit)
        if self.root == Path("/"):  # the service may not write bytecode, and without any it starts three times slower
            compileall.compile_dir(sysconfig.get_path("purelib"), quiet=2)

    def start(self) -> None:
        """Enable the service at boot, and start or restart it now.

        Raises:
            RefusedError: it does not start.
        """
        self._manager.start(self.unit.name)

    def stop(self) -> None:
        """Stop the service for the moment. Raises `RefusedError`."""
        self._manager.stop(self.unit.name)

    def disable(self) -> None:
        """Stop the service until the next `start`, also across a reboot. Raises `RefusedError`."""
        self._manager.disable(self.unit.name)

    def confirm_work(self) -> list[Notice]:
        """Wait until the started service works. Return a warning instead if a core node lacks other voters.

        Raises:
            TidegateError: it has exited, or does not work. It stays installed, and systemd keeps restarting it.
        """
        remedy = f"correct the cause, or change a setting with `{self.name.install_command} --set`"
        try:
            obstacle = systemd.obstacle_to_work(self.unit.name, self._manager.state)
        except RefusedError as error:
            error.hint = f"{remedy}; the log has more: {error.hint}"
            raise
        if obstacle and len(dict(self.settings()).get("voters", ())) > 1:  # they are installed one after the other
            return [Notice("warning", f"{self.unit.stem} has started, but can't serve clients yet: {obstacle}")]
        if obstacle:
            message = f"{self.unit.stem} is installed, but does not work yet: {obstacle}"
            raise UnreachableError(message, hint=f"it keeps trying; {remedy}")
        return []

    def uninstall(self) -> None:
        """Stop the service and remove its unit.

        Raises:
            ConfigError: it is not installed.
            RefusedError: systemctl failed.
        """
        if not self.unit.exists():
            raise ConfigError(f"nothing is installed: there is no {self.unit}")
        if self.is_managed:
            self.disable()
        self.unit.unlink()
        if self.is_managed:
            self._manager.reload()

    def parse(self, settings_text: str) -> BaseModel:
        """Load the settings from the text of a settings file. Raises `ConfigError` if they are invalid."""
        try:
            draft = parse_toml(settings_text.encode(), self.config)
            return load_settings(self.model, component=self.component, flags={}, environment={}, file=draft).settings
        except ConfigError as error:
            error.hint = f"give settings with --set NAME=VALUE, or in {self.config}"
            raise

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
                    hint = f"give the key's certificate: {self.name.install_command} --set tls_certificate=FILE"
                raise ConfigError(str(error), outcome="nothing was installed", hint=hint) from error

    def _config_mode(self, settings_text: str) -> int:
        """An existing file keeps its mode, unless every user could then read a password in it."""
        mode = stat.S_IMODE(self.config.stat().st_mode) if self.config.exists() else 0o644
        return 0o600 if holds_password(settings_text) and mode & stat.S_IROTH else mode

    def _unit_text(self, program: Path, settings: BaseModel, *, is_config_private: bool) -> str:
        values = dict(settings)
        files = {name: path for name in SECRETS if (path := values.get(name)) and self._is_private(path)}
        certificate, lines = values.get("tls_certificate"), []
        if certificate == self.renewed or self.component == "core":  # a node also keeps its cluster's id there
            lines.append(f"StateDirectory=tidegate/{self.renewed.parent.name}")
        # Otherwise a manually renewed certificate would be paired with the old key.
        if certificate and certificate != self.renewed and "tls_key" in files:
            files["tls_certificate"] = certificate
        if groups := groups_for(self.root, self._read_in_place(settings)):
            lines.append(f"SupplementaryGroups={' '.join(map(str, groups))}")
        named_by_properties = {}
        if (properties := values.get("client_properties")) and (named_by_properties := self._files_of(properties)):
            files["client_properties"] = properties  # its files are looked for next to it
        lines += [f"Environment={variable_for(self.component, name)}=%d/{name}" for name in files]
        files |= named_by_properties
        config = systemd.unit_argument(self.on_machine(self.config))
        if is_config_private:
            files["settings"], config = self.on_machine(self.config), '"%d/settings"'
        lines += [f"LoadCredential={name}:{systemd.unit_path(path)}" for name, path in files.items()]
        lines.append(f"ExecStart={systemd.unit_program(program)} {' '.join(self.words)} --config {config}")
        places = [Path(values[name]) for name in ("data_dir", "to") if str(values.get(name)).startswith("/")]
        state = self.on_machine(self.state)
        mounts = [f"RequiresMountsFor={systemd.unit_word(one)}" for one in places if not one.is_relative_to(state)]
        text = (shipped("systemd") / f"tidegate-{self.component}.service").read_text(encoding="utf-8")
        if self.instance:
            lines.insert(0, self.name.unit_line)
            text = text.replace(f"tidegate/{self.component}", f"tidegate/{self.name}")
            text = re.sub(r"(?m)^Description=.*", rf"\g<0> ({self.instance})", text)
        if any(0 < Address.parse(values[name]).port < 1024 for name in _LISTENS if values.get(name)):
            text = re.sub(r"(?m)^(CapabilityBoundingSet|AmbientCapabilities)=$", r"\1=CAP_NET_BIND_SERVICE", text)
        text = re.sub(r"(?m)^RequiresMountsFor=.*", lambda own: "\n".join([own[0], *mounts]), text)
        return re.sub(r"(?m)^ExecStart=.*", lambda _: "\n".join(lines), text)

    def _read_in_place(self, settings: BaseModel) -> list[Path]:
        """The files that an edge's service opens outside its own data, and not as credentials."""
        if self.component != "edge":
            return []
        own, *listeners = _tables(settings)
        if own["tls_key"] and self._is_private(own["tls_key"]):
            own |= {"tls_key": None, "tls_certificate": None}
        files = (
            self.from_here(table[name]) for table in (own, *listeners) for name in _READ_BY_EDGE if table.get(name)
        )
        hidden = (self.root / folder.lstrip("/") for folder in HIDDEN_FROM_SERVICES)
        others = [folder.resolve() for folder in (self.state.parent, self.private_state.parents[1], *hidden)]
        return [file for file in files if not any(map(file.resolve().is_relative_to, others))]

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
        if not (path := self.from_here(path)).exists():
            raise ConfigError(f"the service needs {path}, which does not exist", hint=f"see {self.config}")
        return not path.is_relative_to(self.state) and _is_private_mode(path.stat().st_mode)


def _is_literal(parsed: object, given: object) -> bool:
    """Whether a value of --set is a boolean or a plain number, which TOML writes without quotes."""
    if given is None or not isinstance(parsed, int | float):
        return False
    return isinstance(parsed, bool) or re.fullmatch(r"-?\d{1,18}(\.\d+)?", str(given)) is not None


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


def copy_monitoring(directory: Path, *, force: bool) -> list[Path]:
    """Write the alert rules, a scrape configuration and the dashboards, and return their paths.

    Raises:
        ConfigError: one of the files exists, and `force` is not set.
    """
    sources = [shipped("prometheus") / "alerts.yml", shipped("prometheus") / "prometheus.yml"]
    sources += [shipped("grafana") / f"{name}.json" for name in ("tidegate", "edges", "readings")]
    for source in sources:
        if (directory / source.name).exists() and not force:
            raise ConfigError(f"{directory / source.name} already exists", hint="overwrite it with --force")
    directory.mkdir(parents=True, exist_ok=True)
    return [shutil.copyfile(source, directory / source.name) for source in sources]
