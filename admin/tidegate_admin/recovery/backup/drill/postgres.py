"""Gives the drill a PostgreSQL server of its own for each dump, and describes what the sinks' tables then hold."""

import os
import signal
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.recovery.backup.database.dumps import Dump, Record
from tidegate_admin.recovery.backup.database.extensions import find_needs
from tidegate_admin.recovery.backup.database.programs import ADMINISTRATOR, Client, as_user, find_program, literal
from tidegate_admin.recovery.backup.database.targets import HOST_VARIABLE, Target, tables_of
from tidegate_admin.recovery.backup.drill.sandbox import Sandbox, run
from tidegate_admin.units import number_of
from tidegate_runtime.hints import install_postgresql
from tidegate_wire.errors import ConfigError, IntegrityError, RefusedError

_START_TIMEOUT_S: Final = 60.0
_RESTARTS_MAX: Final = 2
"""One preloads the libraries. If the backup has no record of their settings, those are only known after that."""
_LOGIN: Final = {"user": ADMINISTRATOR, "dbname": "postgres"}


def start_servers(sandbox: Sandbox, dumps: Sequence[Dump]) -> None:
    """Start empty servers, and direct the sinks to them. Raises `TidegateError` or `OSError`."""
    os.environ[HOST_VARIABLE] = "localhost"  # these servers trust their superuser, as the gateway's container does
    for number, record in enumerate(one.record for one in dumps):
        initdb, home = find_program("initdb", record.major_version).resolve(), sandbox.work / f"postgres-{number}"
        try:
            user = {} if os.geteuid() else as_user(ADMINISTRATOR)
        except KeyError:
            raise ConfigError(f"there is no user {ADMINISTRATOR}", hint=install_postgresql("postgresql")) from None
        home.mkdir(mode=0o700)
        os.chown(home, user.get("user", -1), user.get("group", -1))
        run(initdb, f"--username={ADMINISTRATOR}", "--auth=trust", "--encoding=UTF8", "--no-sync", home, **user)
        settings = {"port": str(record.port), "listen_addresses": "", "unix_socket_directories": str(home)}
        settings |= {"dynamic_shared_memory_type": "mmap", "wal_level": "minimal", "max_wal_senders": "0"}
        settings |= {"fsync": "off", "min_wal_size": "32MB", "max_wal_size": "64MB"}
        settings["max_worker_processes"] = "0"  # the user's scheduled jobs could reach this machine's files
        start = partial(_start, initdb.with_name("postgres"), home, user)
        process = start(settings)
        server = Client(parameters={"host": str(home), "port": str(record.port), **_LOGIN}).connected()
        for _ in range(_RESTARTS_MAX):
            if (needs := find_needs(server, record)).missing or not needs.settings:
                break  # the restore reports what is missing
            process.send_signal(signal.SIGINT)
            process.wait()
            process = start(needs.settings)
        sandbox.overrides |= {sink: partial(_redirected, sink, home, record) for sink in record.sinks}


def _start(program: Path, home: Path, user: Mapping[str, Any], settings: Mapping[str, str]) -> subprocess.Popen[bytes]:
    """Start with these further settings. pg_ctl would move the server out of the drill's process group."""
    with (home / "postgresql.conf").open("a", encoding="utf-8") as file:
        file.writelines(f"{name} = {literal(value)}\n" for name, value in settings.items())
    with (home / "log").open("wb") as output:
        process = subprocess.Popen([program, "-D", home], stdout=output, stderr=output, **user)
    deadline_s = time.monotonic() + _START_TIMEOUT_S
    while process.poll() is None and time.monotonic() < deadline_s:
        with suppress(FileNotFoundError):
            if (home / "postmaster.pid").read_bytes().split()[-1:] == [b"ready"]:
                return process
        time.sleep(0.1)
    log = " ".join((home / "log").read_text(encoding="utf-8", errors="replace").split())
    raise RefusedError(f"PostgreSQL does not start: {log}")


def _redirected(sink: str, home: Path, record: Record, settings: Mapping[str, Any]) -> dict[str, object]:
    """The sink keeps its role, so that the drill also tests the restored grants."""
    own = conninfo_to_dict(settings["dsn"])
    user, options = own.get("user", f"tidegate-{sink}"), own.get("options")
    dsn = make_conninfo(host=str(home), port=record.port, dbname=record.name, user=user, options=options)
    return {"dsn": dsn, "database_dir": str(home), "disk_free_bytes_min": 0}


def describe_tables(layout: ServerLayout, sink: str) -> Iterator[str]:
    """Yield how many events a sink's table holds. Raises `TidegateError`."""
    target = Target.of(layout, sink)
    database = target.connect().on(target.name)
    if not (tables := tables_of(database, [target])):
        raise IntegrityError(f"the database {target.name} has no table {target.table}")
    for table in tables:
        times = (f"to_char({end}(receive_time) AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI')" for end in ("min", "max"))
        ((events, first, last),) = database.rows(f"SELECT count(*), {', '.join(times)} FROM {table}")
        period = f", received from {first} to {last} UTC" if first else ""
        yield f"{target.table} has {number_of(events, 'events')}{period}"
