"""Records what a database's extensions need from their server, and finds what another server lacks of that.

An extension may need its library in `shared_preload_libraries`, and one with a background worker may need a setting
that names its database, such as `cron.database_name`. A dump holds neither, so the backup records both. It records the
values of no other settings, because they may be secrets, or lead a drill to real files.

The record shows what the old server had, but not what a load needs, and backups of 0.5.0 and earlier lack it. So the
new server is also probed: it is asked to load each library, and to create the extension in another database.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import PurePath
from typing import Final

from tidegate_admin.notices import Notice
from tidegate_admin.recovery.backup.database.dumps import Record
from tidegate_admin.recovery.backup.database.programs import Client, literal, quoted
from tidegate_wire.errors import RefusedError

_PRELOAD: Final = "shared_preload_libraries"
_DATABASE_SETTINGS: Final = r"""
    SELECT name, setting FROM pg_settings WHERE vartype = 'string' AND name ~ '\..*(database|db_?name)'
"""
_LIBRARIES: Final = """
    SELECT DISTINCT probin, extname FROM pg_proc
    JOIN pg_depend ON classid = 'pg_proc'::regclass AND objid = pg_proc.oid AND deptype = 'e'
    JOIN pg_extension ON pg_extension.oid = refobjid WHERE probin IS NOT NULL
    UNION ALL SELECT extname, extname FROM pg_extension
"""


def preloaded_libraries(database: Client) -> dict[str, str]:
    """Return the server's preloaded libraries in their order, each with its extension in this database, or ''."""
    extensions = {_library_name(file): extension for file, extension in database.rows(_LIBRARIES)}
    return {name: extensions.get(name, "") for name in map(_library_name, _preloaded_files(database))}


def database_settings(database: Client) -> list[str]:
    """Return the names of the extensions' settings whose value is this database's name."""
    return [name for name, value in database.rows(_DATABASE_SETTINGS) if value == database.parameters["dbname"]]


def _preloaded_files(server: Client) -> list[str]:
    """The setting is hidden from an ordinary role, which gets an empty list."""
    rows = server.rows(f"SELECT setting FROM pg_settings WHERE name = '{_PRELOAD}'")
    return [file for (value,) in rows for one in value.split(",") if (file := one.strip().strip('"'))]


def _library_name(file: str) -> str:
    return PurePath(file).name.removesuffix(".so")


@dataclass(frozen=True, slots=True, kw_only=True)
class Needs:
    """What a server lacks for the extensions of a dump."""

    missing: Sequence[str]
    """The extensions that are not installed, each with its version."""
    settings: Mapping[str, str] = field(default_factory=dict)
    """The settings to change, with their new values."""
    blocks_load: bool = False
    """Whether the dump can't be loaded before those settings are changed."""
    other_libraries: Sequence[str] = ()
    """Further libraries that only the old server preloaded. They belong to no extension of this database."""
    file: str = ""
    """The server's configuration file."""

    @property
    def instruction(self) -> str:
        """How to change the settings."""
        lines = " and ".join(f"`{name} = {literal(value)}`" for name, value in self.settings.items())
        return f"set {lines} in {self.file}, and restart PostgreSQL"

    def notices(self, database: str) -> list[Notice]:
        """Return what is left to do after a load that these needs have not blocked."""
        notices = []
        if self.settings:
            text = f"the extensions of {database} may not work fully, because PostgreSQL lacks settings of the old "
            notices.append(Notice("warning", f"{text}server; {self.instruction}"))
        if self.other_libraries:
            text = f"the old server's PostgreSQL also preloaded {', '.join(self.other_libraries)}, which a backup does "
            text += f"not cover; if you need that on a new server, add it to {_PRELOAD} there, and set it up again"
            notices.append(Notice("note", text))
        return notices


def find_needs(server: Client, record: Record) -> Needs:
    """Compare a server with the dump's record, and change nothing. Raises `TidegateError`."""
    available = server.rows("SELECT name, version FROM pg_available_extension_versions")
    absent = [
        name
        for name, version in record.extensions.items()  # a dump holds TimescaleDB's own tables, which change with it
        if not any(one == name and (its_version == version or name != "timescaledb") for one, its_version in available)
    ]
    missing = [f"{name} {record.extensions[name]}" for name in absent]
    if not server.is_superuser:  # no other role may read these settings, or load a library
        return Needs(missing=missing)
    files = _preloaded_files(server)
    loaded = set(map(_library_name, files))
    recorded = [library for library, extension in record.preloaded.items() if extension]
    candidates = dict.fromkeys([*recorded, *record.extensions])
    required = [name for name in candidates if name not in loaded and _must_be_preloaded(server, name)]
    added = [name for name in candidates if name not in loaded and name in (*recorded, *required)]
    settings = {_PRELOAD: ", ".join([*files, *added])} if added else {}

    present = dict(server.rows(_DATABASE_SETTINGS))
    differing = {name for name, value in present.items() if value != record.name}
    running = [name for name in record.extensions if name in loaded or name in map(record.preloaded.get, loaded)]
    demanded = differing and differing & {one for name in running for one in _settings_demanded(server, name)}
    # A setting is unknown until its library is loaded, and it may be that of a library which this database never needs.
    desired = {name for name in record.database_settings if name in differing or (added and name not in present)}
    settings |= dict.fromkeys(sorted({*demanded, *desired}), record.name)
    return Needs(
        missing=missing,
        settings=settings,
        blocks_load=bool(required or demanded),
        other_libraries=[name for name in record.preloaded if name not in (*loaded, *added)],
        file=_configuration_file(server, [*settings]) if settings else "",
    )


def _must_be_preloaded(server: Client, library: str) -> bool:
    """A library is loaded only into this one session. Many extensions have no library of their name."""
    try:
        server.execute(f"LOAD {literal(f'$libdir/{library}')}")
    except RefusedError as error:
        return _PRELOAD in str(error) or "preloaded" in str(error)
    return False


def _settings_demanded(server: Client, extension: str) -> list[str]:
    """Return the settings that an extension's error mentions if it is created in a database that they don't name."""
    try:
        server.on("template1").execute(f"BEGIN; CREATE EXTENSION IF NOT EXISTS {quoted(extension)} CASCADE; ROLLBACK")
    except RefusedError as error:
        return re.findall(r"\w+\.\w+", str(error))
    return []


def _configuration_file(server: Client, settings: Sequence[str]) -> str:
    """If one of the settings comes from ALTER SYSTEM, a line in the main file would have no effect."""
    sources = server.rows(f"""
        SELECT sourcefile FROM pg_settings WHERE name IN ({", ".join(map(literal, settings))}) AND sourcefile <> ''
        ORDER BY sourcefile LIKE '%.auto.conf' DESC
    """)
    return str((sources or server.rows("SELECT current_setting('config_file')"))[0][0])
