"""Restores the databases of a backup, with the rest of the server or by themselves."""

import shlex
from dataclasses import dataclass, field
from typing import Self

from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.install.server.progress import OnProgress, RestoreStep, ServiceStarted
from tidegate_admin.install.service_manager import manager_of
from tidegate_admin.notices import Notice
from tidegate_admin.recovery.backup.database.coverage import postgres_sinks, sinks_to_cover
from tidegate_admin.recovery.backup.database.dumps import dumps_for
from tidegate_admin.recovery.backup.database.selection import sinks_to_load
from tidegate_admin.recovery.backup.folder import ServerBackup, finished_backups
from tidegate_admin.units import size
from tidegate_runtime.hints import as_root
from tidegate_wire.errors import RefusedError, TidegateError
lazy from tidegate_admin.recovery.backup.database.loading import Load, plan_load

type _Load = Load  # without this alias, a field of that type would load the lazy import


@dataclass(slots=True)
class Databases:
    """The databases that a restore is going to load."""

    loads: list[_Load] = field(default_factory=list)
    notices: list[Notice] = field(default_factory=list)

    @classmethod
    def planned(cls, layout: ServerLayout, backup: ServerBackup, *, replace: bool = False) -> Self:
        """Check what the installed sinks need, and change nothing. Raises `TidegateError` or `OSError`."""
        plan, installed, covered = cls(), postgres_sinks(layout), sinks_to_cover(layout)
        # A sink that was uninstalled since the backup has left its settings and its readings.
        installed += sorted(set(backup.manifest.dumped_sinks).difference(installed))
        if not installed:
            return plan
        for dump in dumps_for(backup):
            is_older = dump.path.parent not in backup.with_newer()
            if not (sinks := sinks_to_load(dump.record.sinks, is_older=is_older, waiting=installed, covered=covered)):
                continue
            installed = [sink for sink in installed if sink not in sinks]
            if isinstance(load := plan_load(layout, dump, sinks, replace=replace), Notice):
                plan.notices.append(load)
                continue
            plan.loads.append(load)
            if not dump.record.has_events and finished_backups(backup.path.parent) != [backup.path]:
                text = f"the sink's table is empty in {dump.path}; if it was emptied by mistake, restore an older "
                plan.notices.append(Notice("warning", text + "backup's folder with --only-database --replace"))
            if is_older:
                text = f"the last dump of {dump.record.name} is from {dump.record.moment}, before this backup"
                plan.notices.append(Notice("warning", f"{text}; the sink adds the later events that the streams have"))
        for sink in installed:
            text = f"the database of {sink} is not in the backup; if it was lost too, restore it from a backup of your "
            text += "own, or create its role and an empty database, which the sink fills with what the streams have"
            plan.notices.append(Notice("warning" if sink in covered else "note", text))
        return plan

    @property
    def waiting_sinks(self) -> list[str]:
        """The sinks whose database is not loaded yet. They must not start, because they would create empty tables."""
        return [target.sink for load in self.loads for target in load.targets]

    def load(self, on_progress: OnProgress) -> list[TidegateError]:
        """Load each database, and return the failures."""
        failures: list[TidegateError] = []
        for load in list(self.loads):
            record = load.dump.record
            on_progress(RestoreStep(f"restoring the database {record.name} ({size(record.database_bytes)})"))
            try:
                self.notices += load.run()
            except (TidegateError, OSError) as error:
                command = as_root(f"tidegate server restore {shlex.quote(str(load.dump.path.parent))} --only-database")
                outcome = "it stays as it was" if load.sets_aside else "its sink is not started"
                command += " --replace" if load.sets_aside else ""
                hint = f"correct the cause, check that PostgreSQL's disk has room for {size(record.database_bytes)} "
                hint += f"and its write-ahead log, and run `{command}`; if the cause is one "
                hint += "of your own tables or functions, see `tidegate manual reference/backups`"
                text = f"the database {record.name} is not restored, so {outcome}: {error}"
                failures.append(RefusedError(text, hint=hint))
                continue
            self.loads.remove(load)
            on_progress(RestoreStep(f"the database {record.name} is as it was at {record.moment}"))
        return failures


def restore_databases(
    layout: ServerLayout, backup: ServerBackup, *, replace: bool, on_progress: OnProgress
) -> list[Notice]:
    """Restore only the databases of a server that works. With `replace`, one that has tables is set aside.

    Raises:
        TidegateError, OSError: a database was not restored.
    """
    if not postgres_sinks(layout):
        raise RefusedError("this machine has no PostgreSQL sink", hint="restore the whole server, or install the sink")
    databases = Databases.planned(layout, backup, replace=replace)
    if not databases.loads:
        reasons = [one.text for one in databases.notices]
        raise RefusedError("\n".join(["no database was restored", *reasons]))
    names = filter(layout.has_service, databases.waiting_sinks if manager_of(layout.root) else ())
    sinks = list(map(layout.installation, names))
    for sink in sinks:
        sink.disable()
    try:
        failures = databases.load(on_progress)
    finally:  # a load that fails gives the former database its name again
        lacking = {target.sink for load in databases.loads if not load.sets_aside for target in load.targets}
        sinks = [one for one in sinks if str(one.name) not in lacking]
        for sink in sinks:
            sink.start()
    for sink in () if failures else sinks:
        sink.confirm_work()
        on_progress(ServiceStarted(sink.unit.stem))
    if failures:
        raise failures[0]
    return databases.notices
