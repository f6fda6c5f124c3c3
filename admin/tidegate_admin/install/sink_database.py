"""Creates a PostgreSQL sink's role and database in the local server.

The password is saved first, then the role is created, and then the database. No step is undone, and each is skipped if
it has been done, so a command that was interrupted can be repeated.
"""

import secrets
import shlex
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from psycopg import pq

from tidegate_admin.install.installation import Installation
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.notices import Notice
from tidegate_admin.recovery.backup.database.programs import ADMINISTRATOR, UNLOGGED, Client, literal, quoted
from tidegate_admin.recovery.backup.database.targets import DEFAULT_PORT, Target, declared_host, local_ports
from tidegate_runtime.files import replace_file
from tidegate_runtime.hints import by_platform
from tidegate_wire.errors import ConfigError, RefusedError, UnreachableError

_OWN_ROLE: Final = "Tidegate created this role, and generated its password."
"""The comment on the only roles whose password is ever set again."""
_OTHER_NAMES: Final = "choose other names with --set dsn=postgresql://ROLE@HOST:PORT/DATABASE"


def default_dsn(sink: Installation) -> str:
    """Return the dsn for a sink that has none. Raises `ConfigError` if it is unclear which server is meant."""
    ports = local_ports()
    port = DEFAULT_PORT if DEFAULT_PORT in ports or not ports else ports[0]
    name = f"sensors_{sink.instance}" if sink.instance else "sensors"
    dsn = f"postgresql://tidegate@{declared_host() or '127.0.0.1'}:{port}/{name}"
    if port != DEFAULT_PORT and len(ports) > 1:
        raise ConfigError(
            f"this machine has PostgreSQL servers at the ports {', '.join(ports)}",
            hint=f"choose one, such as with --set dsn={dsn}",
        )
    return dsn


def provide_database(sink: Installation, settings: Mapping[str, Any]) -> tuple[dict[str, str], list[Notice]]:
    """Create what is missing for these settings. Return the further settings that the sink needs, and the notices.

    Raises:
        TidegateError, OSError: the sink could not use the database.
    """
    target = Target.from_settings(str(sink.name), {**settings, "dsn_password_file": None})
    server = _administrator(target)
    # Sinks that share a role share its file.
    own_file = sink.config.with_name(f"postgres-{quote(target.role, safe='')}.password")
    file = settings["dsn_password_file"] or (None if target.password else own_file)
    if file and (file != own_file or file.exists()):
        target = Target.from_settings(target.sink, {**settings, "dsn_password_file": file})
        if not target.password and file != own_file:
            raise ConfigError(f"{file} is empty", hint="to have a password generated, give --set dsn_password_file=")
    owner = _owner_of_database(server, target)
    notices = _provide_role(server, target, sink.root, own_file if file == own_file else None)
    if file and not file.exists():  # the role existed, and needs no password
        file = None
    if owner is None:
        _create_database(server, target)
        notices.append(Notice("note", f"created the database {target.name}"))
    elif owner != target.role:
        _check_rights(server, target, owner, notices)
    if problem := _login_problem(Target.from_settings(target.sink, {**settings, "dsn_password_file": file})):
        raise RefusedError(
            f"the database {target.name} exists, but the role {target.role} can't log in to it: {problem}",
            hint="check listen_addresses in postgresql.conf and the rules in pg_hba.conf, then repeat the command",
        )
    notices.append(Notice("note", f"to see the newest readings, run: {_query_command(server, target)}"))
    return {"dsn_password_file": str(file or "")}, notices


def _administrator(target: Target) -> Client:
    if not target.is_local:
        raise ConfigError(
            "--create-database needs a PostgreSQL server on this machine, but the dsn does not name one",
            hint="create the role and a UTF-8 database on that server, and leave out --create-database",
        )
    try:
        return target.as_administrator()
    except (ConfigError, RefusedError) as error:
        how = by_platform(packages=" (`sudo apt install postgresql`)", container="")
        remedy = "start PostgreSQL" if declared_host() else f"install and start it{how}"
        raise UnreachableError(
            f"can't log in as {ADMINISTRATOR} to the local PostgreSQL at port {target.parameters['port']}: {error}",
            hint=f"{remedy}; or create the database yourself, as in `tidegate manual data/postgres`",
        ) from error


def _owner_of_database(server: Client, target: Target) -> str | None:
    """Return None if the database does not exist. Raises `RefusedError` if it is not in UTF-8."""
    columns = "pg_get_userbyid(datdba), pg_encoding_to_char(encoding)"
    if not (rows := server.rows(f"SELECT {columns} FROM pg_database WHERE datname = {literal(target.name)}")):
        return None
    ((owner, encoding),) = rows
    if encoding != "UTF8":
        message = f"the database {target.name} already exists in {encoding}, but the sink needs UTF-8"
        raise RefusedError(message, hint=_OTHER_NAMES)
    return str(owner)


def _provide_role(server: Client, target: Target, root: Path, own_file: Path | None) -> list[Notice]:
    """`own_file` is the place for a generated password, or None if the operator has chosen the password."""
    query = f"SELECT shobj_description(oid, 'pg_authid') FROM pg_roles WHERE rolname = {literal(target.role)}"
    found, is_saved = server.rows(query), bool(target.password)
    is_managed = not found or (own_file is not None and found == [[_OWN_ROLE]])
    password = target.password or _password_of_other_sink(root, target)
    target = replace(target, password=password or (secrets.token_urlsafe(24) if is_managed else ""))
    elsewhere = replace(target, parameters={**target.parameters, "dbname": "postgres"})  # its own may not exist yet
    problem = _login_problem(elsewhere) if found and _login_problem(target) else ""
    if problem and not is_managed:
        raise RefusedError(
            f"the role {target.role} already exists, and the sink can't log in with it: {problem}; nothing was changed",
            hint=f"give the password with --set dsn_password_file=FILE, or {_OTHER_NAMES}",
        )
    if own_file and target.password and not is_saved:
        own_file.parent.mkdir(parents=True, exist_ok=True)
        own_file.unlink(missing_ok=True)  # an empty file would pass on its mode
        replace_file(own_file, f"{target.password}\n".encode(), mode=0o600)
    role = quoted(target.role)
    if not found:
        comment = f"COMMENT ON ROLE {role} IS {literal(_OWN_ROLE)};" if own_file else ""
        server.execute(f"{UNLOGGED}; BEGIN; CREATE ROLE {role} LOGIN PASSWORD {_verifier(target)}; {comment} COMMIT")
        place = f", whose password is in {own_file}" if own_file else ""
        return [Notice("note", f"created the role {target.role}{place}")]
    if is_managed and (problem or not password):
        server.execute(f"{UNLOGGED}; ALTER ROLE {role} PASSWORD {_verifier(target)}")
        return [Notice("note", f"the role {target.role} now has the password in {own_file}")]
    return []


def _password_of_other_sink(root: Path, target: Target) -> str:
    """A new password would lock out a sink that already logs in with this role."""
    layout = ServerLayout(root)
    for name in layout.installed():
        if name.startswith("sink-postgres"):
            with suppress(ConfigError):  # then that sink does not run
                other = Target.of(layout, name)
                is_same = all(other.parameters[key] == target.parameters[key] for key in ("user", "port"))
                if is_same and other.password and other.is_local:
                    return other.password
    return ""


def _verifier(target: Target) -> str:
    """Return the password's SCRAM hash as an SQL constant, so that no statement holds the password itself."""
    handle = pq.PGconn.connect(b"unconnected")  # libpq needs a handle, and an invalid dsn gives one without any I/O
    try:
        hashed = handle.encrypt_password(target.password.encode(), target.role.encode(), b"scram-sha-256")
    finally:
        handle.finish()
    return literal(hashed.decode())


def _login_problem(target: Target) -> str:
    """On a socket, the login depends on the service's system user, so only the service itself can try it."""
    try:
        if not target.host.startswith("/"):
            Client(parameters=target.parameters, password=target.password).connected()
    except RefusedError as error:
        return str(error)
    return ""


def _create_database(server: Client, target: Target) -> None:
    statement = f"CREATE DATABASE {quoted(target.name)} OWNER {quoted(target.role)} TEMPLATE template0 ENCODING 'UTF8'"
    try:
        server.execute(statement)
    except RefusedError:  # the server's locale may be tied to another encoding, such as LATIN1
        server.execute(f"{statement} LC_COLLATE 'C' LC_CTYPE 'C'")


def _check_rights(server: Client, target: Target, owner: str, done: list[Notice]) -> None:
    role, schema = literal(target.role), target.table.rpartition(".")[0]
    query = f"SELECT 1 FROM pg_namespace WHERE nspname !~ '^pg_' AND has_schema_privilege({role}, oid, 'CREATE')"
    if schema:
        query += f" OR has_database_privilege({role}, current_database(), 'CREATE')"
    if not server.on(target.name).rows(query):
        grant = f"GRANT USAGE, CREATE ON SCHEMA {quoted(schema or 'public')} TO {quoted(target.role)}"
        raise RefusedError(
            f"the database {target.name} belongs to {owner}, and the role {target.role} may not create tables in it"
            + "".join(f" ({one.text})" for one in done),
            hint=f"run `{grant}` in that database and repeat the command, or {_OTHER_NAMES}",
        )


def _query_command(server: Client, target: Target) -> str:
    words = ["sudo", "-iu", ADMINISTRATOR, "psql"] if server.system_user else ["psql", "-U", ADMINISTRATOR]
    if target.host.startswith("/"):
        words += ["-h", target.host]
    if (port := target.parameters["port"]) != DEFAULT_PORT:
        words += ["-p", port]
    names = ", ".join(f"quote_ident({literal(name)})" for name in f"{target.table}_last".split("."))
    ((view,),) = server.rows(f"SELECT concat_ws('.', {names})")
    return shlex.join([*words, target.name, "-c", f"SELECT edge, device, topic, json FROM {view}"])
