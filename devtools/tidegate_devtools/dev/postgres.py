"""Runs the PostgreSQL server of `tidegate dev --postgres`, and builds the command of its sink.

The server has no TCP port. Its socket is in its own folder, which nobody else may enter, so it needs no password.

The server reaches that folder through an inherited descriptor, as /proc/self/fd/N. That keeps the socket's path below
the limit of about 100 bytes. It also works for root, whose server has to run as a user who can't enter the folders
above.
"""

import asyncio
import os
import pwd
import shlex
import shutil
import signal
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

lazy from psycopg.conninfo import make_conninfo

from tidegate_admin.extras import extra_required
from tidegate_devtools.dev.data_dir import DataDir
from tidegate_devtools.local.core_access import CoreAccess
from tidegate_devtools.local.processes import READY_TIMEOUT_S, TIDEGATE, Process
from tidegate_wire.errors import ConfigError
lazy from tidegate_admin.recovery.backup.database.programs import as_user, find_program

DATABASE: Final = "sensors"

_PORT: Final = 5432
"""It is only a part of the socket's name."""
_SOCKET: Final = f".s.PGSQL.{_PORT}"
_SOCKET_PATH_BYTES_MAX: Final = 107
_USERS_FOR_ROOT: Final = ("postgres", "nobody")
_POLL_INTERVAL_S: Final = 0.05


class Postgres:
    """Holds a database in the data directory. Creating the object changes no file. Call `open`, and later `close`.

    Raises:
        ConfigError: PostgreSQL's programs or the sink's extra are missing, or there is no user for the server.
    """

    def __init__(self, data_dir: DataDir, *, is_reset: bool) -> None:
        self._data_dir = data_dir
        self._folder = data_dir.path / "postgres"
        self._descriptor = -1
        version = 0
        with suppress(OSError, ValueError):
            version = 0 if is_reset else int((self._folder / "PG_VERSION").read_text(encoding="ascii"))
        self.is_new = not version
        with extra_required("dev --postgres", "sink-postgres"):
            self._programs = find_program("initdb", version).resolve().parent
        self._role = _own_name()
        self._user = {} if os.geteuid() else as_user(_user_for_root())
        # Variables such as PGHOSTADDR or PGSERVICE would lead the sink to another of the user's databases.
        self._variables = sorted(name for name in os.environ if name.startswith("PG"))
        for name in self._variables:
            del os.environ[name]

    async def open(self) -> None:
        """Create the database unless it exists. The data directory must be locked and prepared.

        Raises:
            ComponentFailedError: PostgreSQL can't create it.
        """
        if self.is_new:
            await self._create()
        self._descriptor = os.open(self._folder, os.O_RDONLY | os.O_DIRECTORY)
        link = self._data_dir.path / _SOCKET
        link.unlink(missing_ok=True)
        link.symlink_to(Path(self._folder.name, _SOCKET))

    def close(self) -> None:
        """Release the folder."""
        if self._descriptor >= 0:
            os.close(self._descriptor)

    @property
    def dsn(self) -> str:
        """The connection string for any client that uses libpq."""
        return make_conninfo(host=self._host, port=_PORT, user=self._role, dbname=DATABASE)

    @property
    def psql(self) -> str:
        """The command that opens the database."""
        program = "psql" if shutil.which("psql") else str(self._programs / "psql")
        unset = [word for name in self._variables for word in ("-u", name)]
        return shlex.join([*(["env", *unset] if unset else []), program, "-h", self._host, DATABASE])

    def server(self) -> Process:
        """Return the server's process."""
        inside = _inside(self._descriptor)
        arguments = ["-D", inside, "-k", inside, "-h", "", "-p", str(_PORT), "-c", "log_checkpoints=off"]
        return _Server(self._command("postgres", *arguments), self._log, self._folder, self._options(self._descriptor))

    def sink(self, core: CoreAccess) -> Process:
        """Return the process that copies all streams into the database."""
        arguments = ["sink", "postgres", *core.words(), "--stream", "*", "--dsn", self.dsn]
        ready_file = self._data_dir.logs / "sink.ready.json"
        arguments += ["--database-dir", str(self._folder), "--ready-file", str(ready_file)]
        return _Sink([*TIDEGATE, *arguments], self._data_dir.logs / "sink.log", ready_file)

    @property
    def _host(self) -> str:
        """The socket's directory. If libpq can't use its path, the way there leads through this process."""
        path = self._data_dir.path
        is_usable = len(os.fsencode(path / _SOCKET)) <= _SOCKET_PATH_BYTES_MAX and "," not in str(path)
        return str(path) if is_usable else f"/proc/{os.getpid()}/fd/{self._descriptor}"

    @property
    def _log(self) -> Path:
        return self._data_dir.logs / "postgres.log"

    def _command(self, program: str, *arguments: str) -> list[str]:
        return [str(self._programs / program), *arguments]

    def _options(self, descriptor: int) -> dict[str, Any]:
        return {"pass_fds": [descriptor], "cwd": "/", **self._user}

    async def _create(self) -> None:
        """Build the folder under another name, so that an interruption leaves no half of a database."""
        partial = self._folder.with_suffix(".partial")
        shutil.rmtree(partial, ignore_errors=True)
        partial.mkdir(mode=0o700)
        descriptor = os.open(partial, os.O_RDONLY | os.O_DIRECTORY)
        try:
            if self._user:
                os.chown(descriptor, self._user["user"], self._user["group"])
            inside, options = _inside(descriptor), self._options(descriptor)
            settings = f"--username={self._role}", "--auth=trust", "--encoding=UTF8", "--no-locale", "--no-sync"
            await self._run(self._command("initdb", *settings, inside), options)
            with tempfile.TemporaryFile(dir=partial) as given:
                os.pwrite(given.fileno(), f"CREATE DATABASE {DATABASE}\n".encode(), 0)
                single = self._command("postgres", "--single", "-D", inside, "-c", "exit_on_error=on", "postgres")
                await self._run(single, options | {"stdin": given})
        finally:
            os.close(descriptor)
        partial.rename(self._folder)

    async def _run(self, command: list[str], options: dict[str, Any]) -> None:
        process = _Program(command, self._log, options=options)
        process.start()
        try:
            if await process.ended():
                raise process.failure("could not create its database")
        finally:
            await process.stop()


class _Program(Process):
    """One of PostgreSQL's programs. After SIGTERM, a server would wait for an open psql."""

    stop_signal = signal.SIGINT
    orphan_signal = signal.SIGINT
    failure_hint = "these are the last lines of its log; --reset deletes the database with all other data"

    def start(self, *, own_session: bool = True) -> None:
        try:
            super().start(own_session=own_session)
        except PermissionError as error:
            raise ConfigError(
                f"{self.command[0]} can't be run: {error.strerror}",
                hint=f"root runs PostgreSQL as the user {' or '.join(_USERS_FOR_ROOT)}, who must be allowed to run it",
            ) from error


class _Server(_Program):
    def __init__(self, command: list[str], log_path: Path, folder: Path, options: dict[str, Any]) -> None:
        super().__init__(command, log_path, options=options)
        self._pid_file = folder / "postmaster.pid"

    def start(self, *, own_session: bool = True) -> None:
        """Delete the lock files of a killed server, whose pid another process may have by now.

        The data directory's own lock keeps a second server out, and PostgreSQL also checks its shared memory.
        """
        self._pid_file.unlink(missing_ok=True)
        self._pid_file.with_name(f"{_SOCKET}.lock").unlink(missing_ok=True)
        super().start(own_session=own_session)

    async def ready(self) -> None:
        await _until_ready(self, lambda: self._pid_file.read_bytes().split()[-1:] == [b"ready"])


class _Sink(Process):
    """The sink, which is ready when its tables exist."""

    def __init__(self, command: list[str], log_path: Path, ready_file: Path) -> None:
        super().__init__(command, log_path)
        self._ready_file = ready_file

    def start(self, *, own_session: bool = True) -> None:
        self._ready_file.unlink(missing_ok=True)
        super().start(own_session=own_session)

    async def ready(self) -> None:
        await _until_ready(self, self._ready_file.exists)


async def _until_ready(process: Process, is_ready: Callable[[], bool]) -> None:
    deadline_s = time.monotonic() + READY_TIMEOUT_S
    while process.running() and time.monotonic() < deadline_s:
        with suppress(FileNotFoundError):
            if is_ready():
                return
        await asyncio.sleep(_POLL_INTERVAL_S)
    raise process.failure("is not ready in time" if process.running() else "exited before it was ready")


def _inside(descriptor: int) -> str:
    return f"/proc/self/fd/{descriptor}"


def _own_name() -> str:
    """The database's superuser has this name, so that psql needs no option for it."""
    try:
        return pwd.getpwuid(os.geteuid()).pw_name
    except KeyError:
        raise ConfigError(
            f"PostgreSQL needs a user with a name, and the user {os.geteuid()} has none",
            hint="add the user to /etc/passwd, or run the command as another user",
        ) from None


def _user_for_root() -> str:
    for name in _USERS_FOR_ROOT:
        with suppress(KeyError):
            return pwd.getpwnam(name).pw_name
    raise ConfigError(
        f"PostgreSQL refuses to run as root, and there is no user {' or '.join(_USERS_FOR_ROOT)}",
        hint="run the command as another user",
    )
