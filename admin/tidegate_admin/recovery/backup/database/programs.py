"""Finds PostgreSQL's own programs, and runs them with one login to one database."""

import json
import os
import pwd
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import IO, Any, Final, Self

from psycopg import sql
from psycopg.conninfo import make_conninfo

from tidegate_admin.killed import check_not_killed
from tidegate_runtime.hints import install_postgresql
from tidegate_wire.errors import ConfigError, RefusedError

ADMINISTRATOR: Final = "postgres"
"""The system user who is also a superuser, wherever PostgreSQL comes from a distribution's package."""
UNLOGGED: Final = (
    "SET log_statement = none; SET log_min_error_statement = panic; SET log_min_duration_statement = -1; "
    "SET log_min_duration_sample = -1; SET log_transaction_sample_rate = 0"
)
"""Keeps a superuser's further statements out of the server's log, even if they fail."""
_FOLDERS: Final = ("lib/postgresql/*/bin", "pgsql-*/bin")
_OPTIONS: Final = "-c search_path=pg_catalog -c statement_timeout=0 -c client_min_messages=error"
"""With this search path, the database's owner can't make a superuser run a function."""
_ERROR_BYTES_MAX: Final = 2000


def find_program(name: str, major_version: int = 0) -> Path:
    """Return the program of this version, or else of the next later one. Raises `ConfigError` if there is none."""
    files = (file for pattern in _FOLDERS for file in Path("/usr").glob(f"{pattern}/{name}"))
    versions = {int(found[0]): file for file in files if (found := re.search(r"\d+", str(file)))}
    if fitting := [version for version in versions if version >= major_version]:
        return versions[min(fitting)]
    if on_path := shutil.which(name):
        return Path(on_path)
    package = "postgresql" if name == "initdb" else "postgresql-client"
    wanted = f"{name} {major_version} or later" if major_version else name
    raise ConfigError(f"PostgreSQL's program {wanted} is not installed", hint=install_postgresql(package))


def as_user(name: str) -> dict[str, Any]:
    """Return the options with which root starts a process as another user. Raises `KeyError` if there is none."""
    user = pwd.getpwnam(name)
    return {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}


def quoted(name: str) -> str:
    """Return a name as an SQL identifier."""
    return sql.Identifier(name).as_string()


def literal(text: str) -> str:
    """Return a text as an SQL constant."""
    return sql.Literal(text).as_string()


@dataclass(frozen=True, slots=True, kw_only=True)
class Client:
    """Its methods raise `RefusedError` with a program's own message, and `ConfigError` if it is not installed.

    They raise `ProgramKilledError` if a signal kills the program.
    """

    parameters: Mapping[str, str]
    """libpq's parameters, without the password, because every user can read a command line."""
    password: str = field(default="", repr=False)
    system_user: str = ""
    major_version: int = 0
    is_superuser: bool = False

    def on(self, database: str) -> Self:
        """Return the same login to another database."""
        return replace(self, parameters={**self.parameters, "dbname": database})

    def connected(self) -> Self:
        """Check that the login works, and find the server's version and the role's rights."""
        version, rights = self.rows("SELECT current_setting('server_version_num'), current_setting('is_superuser')")[0]
        return replace(self, major_version=int(version) // 10_000, is_superuser=rights == "on")

    def rows(self, query: str) -> list[list[Any]]:
        """Return the result of a query."""
        output = self.execute(f"SELECT coalesce(json_agg(result), '[]') FROM ({query}) AS result")
        return list(json.loads(output, object_pairs_hook=lambda pairs: [value for _, value in pairs]))

    def execute(self, script: str, *, stops_at_error: bool = True) -> str:
        """Run SQL in psql, and return what it has printed."""
        with tempfile.TemporaryFile() as given:
            given.write(script.encode())
            given.seek(0)
            options = (
                "--no-psqlrc",
                "--quiet",
                "--tuples-only",
                "--no-align",
                f"--set=ON_ERROR_STOP={stops_at_error:d}",
            )
            return self.run("psql", *options, *self.login, given=given).decode()

    @property
    def login(self) -> tuple[str, ...]:
        """The options with which a program connects."""
        parameters = {"connect_timeout": "20", **self.parameters, "application_name": "tidegate-backup"}
        parameters["options"] = f"{parameters.get('options', '')} {_OPTIONS}"
        return "--no-password", f"--dbname={make_conninfo(**parameters)}"

    def run(self, program: str, *options: str, given: IO[bytes] | None = None) -> bytes:
        """Run a program, and return its output."""
        with self.started(program, *options, given=given) as output:
            return output.read()

    @contextmanager
    def started(self, program: str, *options: str, given: IO[bytes] | None = None) -> Iterator[IO[bytes]]:
        """Yield the output of a running program. An exception ends the program."""
        environment = {"PATH": os.defpath, "LC_ALL": "C", "PGCLIENTENCODING": "UTF8", "PGPASSWORD": self.password}
        command = [str(find_program(program, self.major_version)), *options]
        further = as_user(self.system_user) if self.system_user else {}
        further |= {"stdin": given or subprocess.DEVNULL, "stdout": subprocess.PIPE, "env": environment, "cwd": "/"}
        with (
            tempfile.TemporaryFile() as errors,
            subprocess.Popen(command, stderr=errors, text=False, **further) as process,
        ):
            assert process.stdout is not None
            try:
                yield process.stdout
            except BaseException:
                process.terminate()
                raise
            check_not_killed(program, code := process.wait())
            if code:
                errors.seek(0)
                text = " ".join(errors.read(_ERROR_BYTES_MAX).decode(errors="replace").split())
                raise RefusedError(text or f"{program} has exited with code {code}")
