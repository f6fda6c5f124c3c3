"""Implements `tidegate server setup`: it installs, migrates or restores a gateway in containers, whichever is needed.

It only decides. The work is that of `server install`, `server restore`, `COMPONENT install` and `server backup`.
"""

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from importlib import metadata
from pathlib import Path
from typing import Final

from tidegate_admin.install import alarms
from tidegate_admin.install.containers.database import POSTGRES_SINK, has_lost_tables, wait_for_postgres
from tidegate_admin.install.containers.declared import Applied
from tidegate_admin.install.containers.grafana import provide_grafana
from tidegate_admin.install.containers.operator_key import hide_operator_key
from tidegate_admin.install.containers.requests import Containers
from tidegate_admin.install.server.hosts import normalized
from tidegate_admin.install.server.install import install_server
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.install.server.migration import migrate_gateway
from tidegate_admin.install.server.progress import OnProgress, Progress, RestoreStep, ServiceStarted
from tidegate_admin.install.server.record import OuterPorts
from tidegate_admin.install.sink import install_sink
from tidegate_admin.install.sink_holds import release_uninstalled
from tidegate_admin.notices import Notice
from tidegate_admin.recovery.backup.database.dumps import dumps_for
from tidegate_admin.recovery.backup.database.restoring import restore_databases
from tidegate_admin.recovery.backup.folder import ServerBackup, find_backup, finished_backups
from tidegate_admin.recovery.backup.last import LastBackup
from tidegate_admin.recovery.backup.later import hosts_of
from tidegate_admin.recovery.backup.making import back_up_server
from tidegate_admin.recovery.backup.restoring import Restored, restore_server
from tidegate_admin.recovery.backup.schedule import KEEP, Schedule
from tidegate_admin.recovery.lost_data import remembered_cluster_id
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_wire.errors import ConfigError, IntegrityError, RefusedError, TidegateError

_SERVER: Final = ("core", "bridge")
_OWN: Final = "--"
"""Among a step's values, this prefix tells the setup's own from the service's settings."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Declared:
    """The gateway that a Compose file or a chart asks for."""

    hosts: Sequence[str]
    ports: OuterPorts
    client_properties: Path | None
    settings: Mapping[str, Mapping[str, str]]
    """By service. A sink that has a setting is installed."""
    creates_database: bool
    rules: Path | None
    notify: Sequence[str] = field(repr=False)
    backups: Path | None
    ca_volume: Path | None
    grafana_volume: Path | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Setup:
    """Each step can be interrupted and repeated, and restarts nothing if nothing has changed."""

    layout: ServerLayout
    declared: Declared
    on_progress: OnProgress
    on_notices: Callable[[Iterable[Notice]], None]
    on_restored: Callable[[ServerBackup, Restored], None]

    def run(self) -> None:
        """Raises `TidegateError` or `OSError`. A sink that fails keeps neither the alarms nor the backup back."""
        self._containers.folder.mkdir(parents=True, exist_ok=True)
        with self._containers.exclusively():
            self._link_ca_folder()
            hide_operator_key(self.layout)
            self._restore_if_lost()
            if not self.layout.record.exists():  # no site depends on this gateway yet, so a mistake can end its start
                alarms.destinations(self.layout.installation("alarms"), self.declared.notify)
            self._provide_server()
            named = {*self.declared.settings, *self.layout.installed(), "alarms"}.difference(_SERVER)
            readers = sorted(named | {POSTGRES_SINK} if self.declared.creates_database else named, reverse=True)
            steps: dict[str, Callable[[], None]] = {name: partial(self._provide_reader, name) for name in readers}
            if self.declared.grafana_volume is not None:
                steps["Grafana"] = partial(provide_grafana, self.layout, self.declared.grafana_volume)
            steps["the backup"] = self._provide_backup
            failures = [
                f"setting up {name} failed: {why}" for name, step in steps.items() if (why := _failure_of(step))
            ]
        if failures:
            raise RefusedError("sites can connect, but " + ";\n".join(failures))

    @property
    def _containers(self) -> Containers:
        return Containers(self.layout.root)

    @property
    def _applied(self) -> Applied:
        return Applied(self.layout.etc / "setup.json")

    def _link_ca_folder(self) -> None:
        """The CA's folder is in a volume that the services' containers lack."""
        if self.declared.ca_volume is not None:
            (folder := self.declared.ca_volume / "pki").mkdir(mode=0o700, exist_ok=True)
            if not os.path.lexists(self.layout.pki):
                self.layout.etc.mkdir(parents=True, exist_ok=True)
                self.layout.pki.symlink_to(folder)

    def _newest_backup(self) -> ServerBackup | None:
        """A folder that can't be read is not known to be empty. It may stand for a disk that is not mounted."""
        if (folder := self.declared.backups) is None:
            return None
        if not os.access(folder, os.R_OK | os.W_OK | os.X_OK):
            raise ConfigError(
                f"the folder for the backups, {folder}, is missing or does not belong to user {os.geteuid()}",
                hint=f"on the host, mount its disk, and run `chown -R {os.geteuid()}:{os.getegid()}` on that folder",
            )
        return find_backup(folder, remembered_cluster_id(self.layout)) if finished_backups(folder) else None

    def _restore_if_lost(self) -> None:
        """Beside the backups of a gateway, no new one is created. Its CA would lock out every site."""
        layout, unfinished = self.layout, self._containers.folder / "restoring"
        if (layout.record.exists() and not unfinished.exists()) or (backup := self._newest_backup()) is None:
            return
        if hosts_of(layout, backup).isdisjoint(normalized(self.declared.hosts)):
            raise ConfigError(
                f"{self.declared.backups} has the backups of {backup.manifest.host}, which is not this gateway's name",
                hint="to restore that gateway, give its name as the host; for a new one, use an empty folder",
            )
        if self.declared.creates_database:
            wait_for_postgres()

        def on_progress(event: Progress) -> None:
            if event == ServiceStarted("tidegate-bridge"):  # from now on, the core has events that the backup lacks
                unfinished.unlink(missing_ok=True)
            self.on_progress(event)

        self.on_progress(RestoreStep(f"the volume has no gateway, so {backup.path} is restored"))
        replace = unfinished.exists() or CaFolder(layout.pki).has_files
        unfinished.touch()
        try:
            restored = restore_server(layout, backup, ca_key=None, replace=replace, on_progress=on_progress)
        except TidegateError, OSError:
            if not layout.record.exists():  # it was undone, and the operator may now restore another backup
                unfinished.unlink(missing_ok=True)
            raise
        unfinished.unlink(missing_ok=True)
        self.on_restored(backup, restored)

    def _provide_server(self) -> None:
        layout, declared = self.layout, self.declared
        if layout.authorities.exists() and not CaFolder(layout.pki).has_ca:
            raise IntegrityError(
                f"the CA's folder {layout.pki} is empty, so no site can be added",
                hint=f"mount its volume, or run `tidegate server restore {declared.backups or 'FOLDER'} --replace`",
            )
        values = {f"{one}.{name}": text for one in _SERVER for name, text in declared.settings.get(one, {}).items()}
        values |= _own(
            hosts=",".join(declared.hosts), ports=tuple(declared.ports), client_properties=declared.client_properties
        )
        changes, given = self._applied.changes("server", values), dict[str, dict[str, str]]()
        if not changes and layout.has_service("bridge"):
            with suppress(RefusedError):  # the installation renews what has expired, or says why a service exits
                for name in filter(layout.has_service, _SERVER):
                    self._confirm(name)
                return
        for name, text in _settings_in(changes).items():
            component, _, setting = name.partition(".")
            given.setdefault(component, {})[setting] = text
        server = install_server(
            layout,
            hosts=declared.hosts,
            client_properties=declared.client_properties if f"{_OWN}client_properties" in changes else None,
            given=given,
            on_progress=self.on_progress,
            outer_ports=declared.ports,
            switch_host=bool(declared.hosts) and f"{_OWN}hosts" in changes,
        )
        self.on_notices([*server.notices, *(() if server.is_new else migrate_gateway(layout.root))])
        self._applied.save("server", values)

    def _provide_reader(self, name: str) -> None:
        declared, service = self.declared, self.layout.installation(name)
        own = _own(rules=declared.rules, notify=" ".join(declared.notify)) if name == "alarms" else _own()
        values = {**declared.settings.get(name, {}), **own}
        changes, is_installed = self._applied.changes(name, values), self.layout.has_service(name)
        if self._applied.has(name) and not is_installed and changes.keys() <= _own().keys():
            return  # the operator has uninstalled it
        has_database = declared.creates_database and name == POSTGRES_SINK
        if _settings_in(changes) and not (name in declared.settings or name == "alarms" or has_database):
            service.uninstall()  # it is no longer declared, so it has no container either
            self.on_notices(release_uninstalled(service))
            service.config.replace(service.config.with_suffix(".removed"))
            self._applied.save(name, values)
            self.on_notices([Notice("note", f"uninstalled {service.unit.stem}, because its settings were removed")])
            return
        creates = has_database and self._needs_new_database(is_installed)
        if changes or creates:
            if name != "alarms":
                notices = install_sink(service, _settings_in(changes), create_database=creates)
            else:
                rules = declared.rules if f"{_OWN}rules" in changes else None
                notify = (declared.notify or [""]) if f"{_OWN}notify" in changes else ()
                notices = alarms.install(service, rules, _settings_in(values if rules else changes), notify=notify)
            self.on_notices(notices)
            service.start()
            self._applied.save(name, values)
        self._confirm(name)

    def _needs_new_database(self, is_installed: bool) -> bool:
        """A lost database is restored instead, if a backup has it."""
        wait_for_postgres()
        if not is_installed or not has_lost_tables(self.layout, POSTGRES_SINK):
            return not is_installed
        if (backup := self._newest_backup()) and any(POSTGRES_SINK in one.record.sinks for one in dumps_for(backup)):
            self.on_notices(restore_databases(self.layout, backup, replace=False, on_progress=self.on_progress))
            return False
        text = "PostgreSQL has no readings, and neither has a backup; the sink copies what the streams still have"
        self.on_notices([Notice("warning", text)])
        return True

    def _confirm(self, name: str) -> None:
        service = self.layout.installation(name)
        if not self._containers.state(service.unit.name).pid:
            service.start()
        self.on_notices(service.confirm_work())
        self.on_progress(ServiceStarted(service.unit.stem))

    def _provide_backup(self) -> None:
        """A folder gets its first backup at once, because the later changes are kept with it."""
        if (folder := self.declared.backups) is None:
            return
        schedule, last = Schedule(self.layout.root), LastBackup.read(self.layout.etc)
        if not schedule.timer.exists():
            schedule.install(schedule.service_text(folder, keep=KEEP, with_ca_key=True))
        if not (last.daily_path and os.access(last.daily_path, os.F_OK)) and self._newest_backup() is None:
            with_ca_key = "--without-ca-key" not in schedule.arguments()
            made = back_up_server(self.layout, folder, keep=KEEP, with_ca_key=with_ca_key)
            self.on_notices([*made.notices, Notice("note", f"{made.backup.path} is the first of the nightly backups")])


def _failure_of(step: Callable[[], None]) -> str:
    try:
        step()
    except TidegateError as error:
        return "; ".join(filter(None, [str(error), error.hint]))
    return ""


def _own(**values: object) -> dict[str, str]:
    """A new version counts as a change, so each service is installed again, as after an upgrade with pip."""
    values["version"] = metadata.version("tidegate")
    return {f"{_OWN}{name}": str(value) for name, value in values.items() if value}


def _settings_in(values: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in values.items() if not name.startswith(_OWN)}
