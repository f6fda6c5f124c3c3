"""Finds the database that an installed sink writes to, and the most privileged login to it."""

import os
import socket
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, Self

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.recovery.backup.database.programs import ADMINISTRATOR, Client, literal
from tidegate_admin.recovery.backup.database.row_counts import RowCounts, retention_start_ms
from tidegate_runtime.disks.rates import DAY_MS
from tidegate_runtime.files import read_text
from tidegate_wire.errors import RefusedError

HOST_VARIABLE: Final = "TIDEGATE_POSTGRES_HOST"
"""Declares that the server on the local socket has this host name, and trusts its superuser on the socket."""
DEFAULT_PORT: Final = "5432"
_SOCKETS: Final = "/var/run/postgresql"
_STARTED: Final = "SELECT extract(epoch FROM pg_postmaster_start_time())"
_COUNTED: Final = (
    ("", "receive_time", "events_retention_days"),
    ("_values", "receive_time", "values_retention_days"),
    ("_hours", "first_received", "hourly_retention_days"),
)
"""The tables that can hold the only copy of a reading: each one's suffix, receive time, and retention setting."""
_COUNT_BY_DAY: Final = f"""
    SELECT floor(1000 * date_part('epoch', min(time)))::bigint, count(*) FROM ({{times}}) AS times
    WHERE time BETWEEN 'epoch' AND now() + interval '1 day' GROUP BY floor(date_part('epoch', time) / {DAY_MS // 1000})
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Target:
    """A sink's database."""

    sink: str
    table: str
    parameters: Mapping[str, str]
    password: str = field(repr=False)
    retention_days: Mapping[str, float | None]
    """By the name of the setting."""
    is_pooled: bool = False

    @classmethod
    def of(cls, layout: ServerLayout, sink: str) -> Self:
        """Read an installed sink's settings. Raises `ConfigError`."""
        return cls.from_settings(sink, dict(layout.installation(sink).settings()))

    @classmethod
    def from_settings(cls, sink: str, settings: Mapping[str, Any]) -> Self:
        """As `of`, for settings that need not be installed."""
        given = {name: str(value) for name, value in conninfo_to_dict(settings["dsn"]).items() if value}
        password, user = given.pop("password", ""), given.get("user", f"tidegate-{sink}")
        if file := settings["dsn_password_file"]:
            password = read_text(file).rstrip("\n")
        defaults = {"host": given.get("hostaddr", _SOCKETS), "port": DEFAULT_PORT, "user": user, "dbname": user}
        return cls(
            sink=sink,
            table=settings["table"],
            parameters=defaults | given,
            password=password,
            retention_days={name: settings[name] for _, _, name in _COUNTED},
        )

    @property
    def name(self) -> str:
        """The database's name."""
        return self.parameters["dbname"]

    @property
    def role(self) -> str:
        """The sink's role."""
        return self.parameters["user"]

    @property
    def host(self) -> str:
        """The server's host, or the folder of its socket."""
        return self.parameters.get("hostaddr", self.parameters["host"])

    @property
    def is_local(self) -> bool:
        """Whether the address is one of this machine's. A list of servers, or an entry of pg_service.conf, is not."""
        if "service" in self.parameters or "," in self.host or not self.parameters["port"].isdecimal():
            return False
        if self.host.startswith("/") or self.host == declared_host():
            return True
        with suppress(OSError, UnicodeError):
            for family, kind, _, _, address in socket.getaddrinfo(self.host, 0, type=socket.SOCK_STREAM):
                with suppress(OSError), socket.socket(family, kind) as probe:
                    probe.bind(address)
                    return True
        return False

    def past_pooler(self) -> Self:
        """Return the server itself. pg_dump changes its session's settings, which a pooler would pass on to others."""
        login = make_conninfo(**{"connect_timeout": "20", **self.parameters, "password": self.password})
        query = "SELECT pg_backend_pid(), host(inet_server_addr()), current_setting('port'), current_database()"
        with suppress(psycopg.Error), psycopg.connect(login, autocommit=True) as connection:
            ((process, address, port, name),) = connection.execute(query).fetchall()
            if process != connection.info.backend_pid:
                return self.at(address or "localhost", int(port), name)
        return self

    def at(self, host: str, port: int, name: str) -> Self:
        """Return the server after this pooler."""
        parameters = {"host": host, "port": str(port), "user": self.parameters["user"], "dbname": name}
        return replace(self, parameters=parameters, is_pooled=True)

    def connect(self) -> Client:
        """Log in as the administrator, or else as the sink. The database need not exist. Raises `TidegateError`."""
        own = Client(parameters=self.parameters, password=self.password)
        server = None
        with suppress(RefusedError):
            server = self.as_administrator()
            if own.rows(_STARTED) != server.rows(_STARTED):  # two servers have the same port
                return own.connected()
        if server is not None:
            return server
        try:
            return own.connected()
        except RefusedError:
            with suppress(RefusedError):
                return own.on("postgres").connected()
            raise

    def as_administrator(self) -> Client:
        """Log in as the superuser of the local server that has this port. Raises `TidegateError`."""
        return _log_in(self.host if self.host.startswith("/") else _SOCKETS, self.parameters["port"])


def declared_host() -> str | None:
    """Return the host name of the server in another container whose socket this container shares."""
    return os.environ.get(HOST_VARIABLE) or None


def local_ports() -> list[str]:
    """Return the ports of the servers that have a socket here. PgBouncer has a socket too, but no lock file."""
    return sorted(file.name.split(".")[-2] for file in Path(_SOCKETS).glob(".s.PGSQL.*.lock"))


def administrator(port: str = DEFAULT_PORT) -> Client | None:
    """Return the superuser's login to the local server, if it works. Raises `ConfigError` if psql is not installed."""
    with suppress(RefusedError):
        return _log_in(_SOCKETS, port)
    return None


def _log_in(folder: str, port: str) -> Client:
    client = Client(parameters={"host": folder, "port": port, "user": ADMINISTRATOR, "dbname": "postgres"})
    if declared_host():
        return client.connected()
    if os.geteuid() != 0:
        raise RefusedError(f"only root may act as the user {ADMINISTRATOR}")
    try:
        return replace(client, system_user=ADMINISTRATOR).connected()
    except KeyError:
        raise RefusedError(f"there is no user {ADMINISTRATOR}") from None


def tables_of(client: Client, targets: Iterable[Target], suffix: str = "") -> dict[str, int]:
    """Return the ids of those of the sinks' tables that exist, by their names in SQL."""
    kinds = "'r', 'p', 'v'" if suffix == "_values" else "'r', 'p'"  # a table in earlier versions
    conditions = [
        f"relname = {literal(name + suffix)}" + (f" AND nspname = {literal(schema)}" if schema else "")
        for schema, _, name in (one.table.rpartition(".") for one in targets)
    ]
    query = f"""
        SELECT format('%I.%I', nspname, relname), pg_class.oid::bigint
        FROM pg_class JOIN pg_namespace ON pg_namespace.oid = relnamespace
        WHERE relkind IN ({kinds}) AND ({" OR ".join(conditions)})
    """
    return dict(client.rows(query))


def has_events(client: Client, targets: Iterable[Target]) -> bool:
    """Return whether one of the sinks' tables has a row."""
    return any(client.rows(f"SELECT 1 FROM {table} LIMIT 1") for table in tables_of(client, targets))


def count_rows(client: Client, targets: Sequence[Target]) -> dict[str, RowCounts]:
    """Count the rows of the sinks' tables by day. A table that does not exist has none."""
    counts = {}
    for name in dict.fromkeys(one.table for one in targets):
        writers = [one for one in targets if one.table == name]
        for suffix, column, setting in _COUNTED:
            tables = tables_of(client, writers, suffix)
            times = " UNION ALL ".join(f"SELECT {column} AS time FROM {table}" for table in tables)
            days = client.rows(_COUNT_BY_DAY.format(times=times)) if tables else []
            kept_days = min(filter(None, (one.retention_days[setting] for one in writers)), default=None)
            kept_from_ms = retention_start_ms(days, kept_days, round(1000 * time.time()))
            counts[name + suffix] = RowCounts(days=days, kept_from_ms=kept_from_ms)
    return counts


def identity_of(client: Client, targets: Iterable[Target]) -> str:
    """Return a text that changes when the server, the database or the sinks' tables are created again."""
    query = "SELECT system_identifier, oid FROM pg_control_system(), pg_database WHERE datname = current_database()"
    return "/".join(map(str, (*client.rows(query)[0], min(tables_of(client, targets, "_offsets").values(), default=0))))
