"""Restores a dump into this machine's PostgreSQL. It deletes nothing, and changes no role that exists."""

import os
import re
import shlex
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count
from typing import Final

from tidegate_admin.install.preflight import UNCHANGED
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.notices import Notice
from tidegate_admin.recovery.backup.database.dumps import ARCHIVE_NAME, ROLES_NAME, Dump
from tidegate_admin.recovery.backup.database.extensions import find_needs
from tidegate_admin.recovery.backup.database.programs import UNLOGGED, Client, find_program, literal, quoted
from tidegate_admin.recovery.backup.database.targets import Target, has_events, identity_of
from tidegate_runtime.hints import as_root, by_platform
from tidegate_wire.errors import RefusedError, TidegateError, UnreachableError

_LATER: Final = "to restore the gateway first, add --without-database"
_NAME: Final = r'"(?:[^"\n]|"")+"'
_ROLE_STATEMENT: Final = re.compile(
    rf"(?m)^(?P<text>(?:CREATE ROLE|ALTER ROLE|GRANT {_NAME} TO) (?P<role>{_NAME}).*?)(?: GRANTED BY {_NAME})?;$"
)
"""The grantor is left out, because PostgreSQL 16 refuses most of those that earlier versions have recorded."""
_OWN_TABLES: Final = """
    SELECT oid::regclass::text FROM pg_class
    WHERE oid >= 16384 AND relkind IN ('r', 'p', 'v', 'm') AND relpersistence <> 't' AND NOT EXISTS (
        SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = pg_class.oid AND deptype = 'e'
    )
    ORDER BY oid LIMIT 1
"""
_CATALOG_EXTENSIONS: Final = """
    SELECT name FROM pg_available_extension_versions JOIN pg_available_extensions USING (name)
    WHERE version = default_version AND schema = 'pg_catalog' AND NOT installed AND requires IS NULL
"""
_WORKERS: Final = """
    SELECT backend_type, state FROM pg_stat_activity WHERE datname = {name}
    AND backend_type NOT IN ('client backend', 'autovacuum worker', 'parallel worker', 'walsender')
"""
_WORKER_RESTART_S: Final = 5.0
_DATABASE: Final = "(?:ACL - |COMMENT - )?DATABASE "
_VIEW_DATA: Final = "MATERIALIZED VIEW DATA "
"""These two select entries of a dump's table of contents."""
_NAME_BYTES_MAX: Final = 48
"""PostgreSQL truncates a name after 63 bytes, and that of a replaced database gets a suffix."""


def plan_load(layout: ServerLayout, dump: Dump, sinks: Sequence[str], *, replace: bool) -> Load | Notice:
    """Check that the dump can be restored for these installed sinks, or return why the database needs no restore.

    Raises:
        TidegateError, OSError: it can't be restored.
    """
    record, targets = dump.record, [Target.of(layout, sink) for sink in sinks]
    if record.is_pooled:
        targets = [one.at(one.host, record.port, record.name) for one in targets]
    if not (targets := [one for one in targets if one.is_local and one.name == record.name]):
        return Notice("warning", f"{sinks[0]} has got another database since, so {dump.path} is not restored")
    try:
        server = targets[0].connect()
    except TidegateError as error:
        how = by_platform(packages=" (`sudo apt install postgresql`)", container="")
        raise UnreachableError(
            f"the backup has the database {record.name}, but this machine's PostgreSQL can't be reached: {error}; "
            f"{UNCHANGED}",
            hint=f"install PostgreSQL {record.major_version} or later{how}, and start it at "
            f"port {targets[0].parameters['port']}; {_LATER}",
        ) from error
    database = server.on(record.name)
    tables = database.rows(_OWN_TABLES) if record.name in _databases(server) else []
    if tables and not replace:
        return _keep_existing(dump, database, targets, tables[0][0])
    left_to_do = _check_server(server, dump)
    dump.check()
    return Load(dump, server, targets, sets_aside=bool(tables), left_to_do=left_to_do)


def _databases(server: Client) -> set[str]:
    return {name for (name,) in server.rows("SELECT datname FROM pg_database")}


def _workers(server: Client, name: str) -> dict[str, str | None]:
    """Return the states of the extensions' background workers in a database, by their kind."""
    return dict(server.rows(_WORKERS.format(name=literal(name))))


def _stopped_workers(server: Client, name: str, former: set[str]) -> str:
    """Describe the workers that did not start again after the database was renamed. That of pg_cron 1.4 never does."""
    deadline_s = time.monotonic() + _WORKER_RESTART_S
    while stopped := former and former.difference(_workers(server, name)):
        if time.monotonic() > deadline_s:
            return f"a background worker of {name} has stopped ({', '.join(sorted(stopped))}), so restart PostgreSQL"
        time.sleep(0.5)
    return ""


def _keep_existing(dump: Dump, database: Client, targets: Sequence[Target], table: str) -> Notice:
    name = dump.record.name
    command = f"`{as_root('tidegate server restore')} {shlex.quote(str(dump.path.parent))} --only-database --replace`"
    remedy = f"{command} sets it aside, and restores the one in the backup"
    if identity_of(database, targets) == dump.record.identity:
        return Notice("note", f"the database {name} has survived, and stays as it is; {remedy}")
    if has_events(database, targets):
        text = f"the database {name} already has readings, perhaps from an earlier restore, so it stays as it is"
        if views := database.rows("SELECT oid::regclass::text FROM pg_class WHERE NOT relispopulated LIMIT 10"):
            text += f"; run REFRESH MATERIALIZED VIEW for {', '.join(view for (view,) in views)}"
        return Notice("warning", f"{text}; if it lacks older readings, {remedy}")
    raise RefusedError(
        f"the database {name} has no readings, but it is not empty either: it has {table}; {UNCHANGED}",
        hint=f"drop or rename that database; or add --without-database, and afterwards {remedy}",
    )


def _check_server(server: Client, dump: Dump) -> list[Notice]:
    """Raise `TidegateError` unless the server can load the dump. Return what is left to do after the load."""
    record = dump.record
    if server.major_version < record.major_version:
        raise RefusedError(
            f"the database {record.name} is from PostgreSQL {record.major_version}, but this machine runs "
            f"{server.major_version}; {UNCHANGED}",
            hint=f"install that version or a later one; {_LATER}",
        )
    find_program("pg_restore", server.major_version)
    needs = find_needs(server, record)
    if needs.missing:
        extensions, them = ("extensions", "them") if len(needs.missing) > 1 else ("extension", "it")
        raise RefusedError(
            f"the database {record.name} needs the {extensions} {', '.join(needs.missing)}, which this machine's "
            f"PostgreSQL lacks; {UNCHANGED}",
            hint=f"install {them}{f', {needs.instruction}' if needs.settings else ''}; {_LATER}",
        )
    if needs.blocks_load:
        raise RefusedError(
            f"the database {record.name} has an extension that can't be created with the present settings of this "
            f"machine's PostgreSQL; {UNCHANGED}",
            hint=f"{needs.instruction}; then run this command again; {_LATER}",
        )
    return needs.notices(record.name)


@dataclass(frozen=True, slots=True)
class Load:
    """A dump, and the place for it."""

    dump: Dump
    server: Client
    targets: Sequence[Target]
    sets_aside: bool
    left_to_do: Sequence[Notice]

    def run(self) -> list[Notice]:
        """Restore the database in one transaction. Raises `TidegateError` or `OSError`, and can then be repeated."""
        name = self.dump.record.name
        if not self.sets_aside:
            return self._load(self.server)
        server = self.server.on("template1" if name == "postgres" else "postgres")
        # A worker that is running a job is not expected to start again.
        workers = {kind for kind, state in _workers(server, name).items() if state != "active"}
        aside = self._name_aside(server)
        try:
            self._set_aside(server, aside)
            notices = [Notice("note", f"the former database {name} is now called {aside}"), *self._load(server)]
        except BaseException as error:
            if aside in _databases(server):  # psql may have been killed before or after it renamed the database
                server.execute(f"""
                    DROP DATABASE IF EXISTS {quoted(name)} WITH (FORCE);
                    ALTER DATABASE {quoted(aside)} RENAME TO {quoted(name)};
                """)
            if isinstance(error, TidegateError | OSError) and (stopped := _stopped_workers(server, name, workers)):
                raise RefusedError(f"{error}; {stopped}") from error
            raise
        if stopped := _stopped_workers(server, name, workers):
            notices.append(Notice("warning", stopped))
        return notices

    def _load(self, server: Client) -> list[Notice]:
        name, notices = self.dump.record.name, []
        options = ["--single-transaction", "--no-tablespaces"]
        if server.is_superuser:
            self._create_roles(server)
        else:
            options += ["--no-owner", "--no-privileges", "--no-comments"]
            text = f"no superuser's login works, so the sink's role owns all of {name}; grant other roles' rights again"
            notices.append(Notice("warning", text))
        notices += self._create_database(server)
        database = server.on(name)
        if server.is_superuser:
            self._create_catalog_extensions(database)
        with self._timescale_paused(database):
            self._restore(database, rf"(?!{_VIEW_DATA})", *options, *database.login)
        database.execute("ANALYZE")  # a dump has no statistics, and queries are slow without them
        return [*notices, *self._refresh_views(database), *self.left_to_do]

    def _create_catalog_extensions(self, database: Client) -> None:
        """A later version may demand the schema pg_catalog, as pg_cron 1.5 does, while the dump names another one."""
        for (name,) in database.rows(_CATALOG_EXTENSIONS):
            if name in self.dump.record.extensions:
                database.execute(f"CREATE EXTENSION IF NOT EXISTS {quoted(name)}")

    def _refresh_views(self, database: Client) -> Iterator[Notice]:
        """A view runs its owner's functions, which often need the usual search path. It must not cost the readings."""
        for statement in re.findall(r"(?m)^REFRESH .*;$", self._restore(database, _VIEW_DATA, "--file=-")):
            try:
                database.execute(f'SET search_path = "$user", public; {statement}')
            except RefusedError as error:
                yield Notice("warning", f"a view stays empty until `{statement}` works: {error}")

    def _name_aside(self, server: Client) -> str:
        name, taken = self.dump.record.name, _databases(server)
        stem = name.encode()[:_NAME_BYTES_MAX].decode(errors="ignore")
        return next(one for number in count(1) if (one := f"{stem}_replaced_{number}") not in taken)

    def _set_aside(self, server: Client, aside: str) -> None:
        name = self.dump.record.name
        server.execute(f"""
            SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = {literal(name)};
            ALTER DATABASE {quoted(name)} RENAME TO {quoted(aside)};
        """)

    def _create_roles(self, server: Client) -> None:
        """A new role of a sink gets the sink's password, which may have changed since the dump."""
        existing = {quoted(name) for (name,) in server.rows("SELECT rolname FROM pg_roles")}
        dumped = _ROLE_STATEMENT.finditer((self.dump.path / ROLES_NAME).read_text(encoding="utf-8"))
        statements = [one["text"] for one in dumped if one["role"] not in existing]
        for target in self.targets:
            if target.password and f"CREATE ROLE {(role := quoted(target.parameters['user']))}" in statements:
                statements.append(f"ALTER ROLE {role} PASSWORD {literal(target.password)}")
        server.execute(";\n".join([UNLOGGED, "BEGIN", *statements, "COMMIT"]))

    def _create_database(self, server: Client) -> list[Notice]:
        """Also give an existing database its owner, grants and settings, which pg_restore only does with --create."""
        name, script = (
            self.dump.record.name,
            self._restore(server, _DATABASE, "--create", "--no-tablespaces", "--file=-"),
        )
        server.execute(script.partition("\n\\connect")[0], stops_at_error=False)
        notices = []
        if name not in _databases(server):
            server.execute(f"CREATE DATABASE {quoted(name)} TEMPLATE template0 ENCODING 'UTF8'")
            text = f"this machine lacks the locale of the database {name}, so it now sorts text by the default one"
            notices.append(Notice("warning", text))
        server.execute(script, stops_at_error=False)
        return notices

    def _restore(self, client: Client, kinds: str, *options: str) -> str:
        """Run pg_restore on those entries of the dump whose description starts with this pattern."""
        with (
            (self.dump.path / ARCHIVE_NAME).open("rb", buffering=0) as archive,
            tempfile.NamedTemporaryFile(buffering=0, dir="/tmp") as chosen,  # another user may not reach TMPDIR
        ):
            entries = client.run("pg_restore", "--create", "--list", given=archive)
            chosen.write(b"".join(re.findall(rf"(?m)^\d+; \d+ \d+ {kinds}.*\n".encode(), entries)))
            os.fchmod(chosen.fileno(), 0o644)
            archive.seek(0)
            return client.run("pg_restore", f"--use-list={chosen.name}", *options, given=archive).decode()

    @contextmanager
    def _timescale_paused(self, database: Client) -> Iterator[None]:
        """TimescaleDB must not manage its tables while they are being restored."""
        if not (version := self.dump.record.extensions.get("timescaledb")):
            yield
            return
        database.execute(f"CREATE EXTENSION IF NOT EXISTS timescaledb SCHEMA public VERSION {literal(version)}")
        database.execute("SELECT public.timescaledb_pre_restore()")
        try:
            yield
        finally:
            for _ in range(2):  # the scheduler that the first call starts may still see the restore, and exit for good
                database.execute("SELECT public.timescaledb_post_restore()")
