"""Keeps the record of which sinks' databases the last backup has, while sinks come and go."""

import tomllib
from contextlib import suppress
from dataclasses import replace
from typing import Final

from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.recovery.backup.last import Coverage, LastBackup
from tidegate_admin.service_names import ServiceName

_NOT_YET: Final = Coverage("it has not been dumped yet", "make a new backup")


def postgres_sinks(layout: ServerLayout) -> list[str]:
    """Return the names of the installed PostgreSQL sinks."""
    return [name for name in layout.installed() if ServiceName.parse(name).component == "sink-postgres"]


def sinks_to_cover(layout: ServerLayout) -> list[str]:
    """Return those whose database is not backed up elsewhere. This loads no component."""
    return [name for name in postgres_sinks(layout) if not _is_backed_up_elsewhere(layout, name)]


def _is_backed_up_elsewhere(layout: ServerLayout, sink: str) -> bool:
    with suppress(OSError, ValueError):
        settings = tomllib.loads((layout.etc / f"{sink}.toml").read_text(encoding="utf-8-sig"))
        return str(settings.get("backed_up_elsewhere")).lower() in ("true", "yes", "on", "1")
    return False


def update_coverage(layout: ServerLayout) -> None:
    """Make the record list the sinks that need a backup now. Raises `OSError`."""
    last = LastBackup.read(layout.etc)
    if (databases := {name: last.databases.get(name, _NOT_YET) for name in sinks_to_cover(layout)}) != last.databases:
        replace(last, databases=databases).write(layout.etc)
