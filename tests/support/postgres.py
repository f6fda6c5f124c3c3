"""A PostgreSQL server of the test's own, on a free port of 127.0.0.1."""

import os
import shutil
import subprocess
import tempfile
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import psycopg
import pytest

from tests.support.peers import require_peer
from tests.support.ports import free_port
from tests.support.processes import Process
from tests.support.waiting import wait_until

PASSWORD = "correct-horse"


def postgres_programs(system=None):
    """The folder of Debian's newest PostgreSQL, or the one that TIDEGATE_POSTGRES_BIN names. None if there is none."""
    if system is None and (named := os.environ.get("TIDEGATE_POSTGRES_BIN")):
        return Path(named)
    root = system or Path("/")
    found = root.glob("usr/lib/postgresql/*/bin/postgres")
    return max(("/" / path.parent.relative_to(root) for path in found), default=None)


class Postgres:
    """It keeps its data and its port over restarts. The superuser `tidegate` logs in with `PASSWORD`."""

    def __init__(self, *options, system=None, encoding="UTF8"):
        """`system` is the root folder of another Debian, whose PostgreSQL then runs. That needs root."""
        self.programs = postgres_programs(system) or pytest.skip("PostgreSQL is not installed (Debian: postgresql)")
        self.port = free_port()
        self._options = options
        self._encoding = encoding
        self._databases = 0
        # PostgreSQL refuses to run as root, and nobody else may enter pytest's folders.
        self._as_user = ["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups"] if os.geteuid() == 0 else []
        if system is not None:
            enter = ["unshare", "--mount", "sh", "-ec", 'mount --bind "$0/usr" /usr; exec "$@"', system]
            self._as_user = [*enter, *self._as_user]

    def __enter__(self):
        self._home = Path(tempfile.mkdtemp(prefix="tidegate-postgres-"))
        (self._home / "password").write_text(PASSWORD)
        if self._as_user:
            for path in (self._home, self._home / "password"):
                os.chown(path, 65534, 65534)
        options = ["-U", "tidegate", "--pwfile=password", "--auth=password", "--no-locale", "--no-sync"]
        command = [*self._as_user, self.programs / "initdb", *options, "-E", self._encoding, "data"]
        subprocess.run(command, cwd=self._home, check=True, stdout=subprocess.DEVNULL)
        self.start()
        return self

    def __exit__(self, *error):
        if self._process.running():
            self._process.send_signal(3)  # SIGQUIT is an immediate shutdown, which also frees the shared memory
            self._process.wait(60)
        self._process.__exit__(*error)
        shutil.rmtree(self._home)

    def start(self):
        options = ["-D", self._home / "data", "-h", "127.0.0.1", "-p", self.port, "-k", "", *self._options]
        command = [*self._as_user, self.programs / "postgres", *options]
        self._process = Process(list(map(str, command)), self._home / "postgres.log")

        def answers():
            assert self._process.running(), self._process.output()
            with suppress(psycopg.OperationalError):
                return bool(query(self.dsn(), "SELECT 1"))
            return False

        wait_until(answers, 90, "PostgreSQL answers")

    def restart(self, *options):
        """Shut the server down, and start it with these options in place of the former ones."""
        self._process.send_signal(2)  # SIGINT is a fast shutdown
        self._process.wait(60)
        self._process.__exit__(None, None, None)
        self._options = options
        self.start()

    def require_extensions(self, *names):
        """Skip the test if the server lacks one, or fail it with TIDEGATE_REQUIRE_PEERS=1."""
        available = {name for (name,) in query(self.dsn(), "SELECT name FROM pg_available_extensions")}
        if lacking := [name for name in names if name not in available]:
            pytest.skip(f"PostgreSQL's extension {lacking[0]} is not installed (Debian: see .ci/setup)")

    @property
    def pid(self):
        return self._process.pid

    def log(self):
        return self._process.output()

    def kill(self):
        """kill -9 of the server and of all its processes."""
        server = psutil.Process(self._process.pid)
        server.suspend()
        children = server.children()
        for child in children:
            with suppress(psutil.NoSuchProcess):
                child.kill()
        wait_until(lambda: all(map(_has_exited, children)), 30, "the server's processes have exited")
        self._process.kill()

    def dsn(self, database="postgres", password=PASSWORD):
        return f"postgresql://tidegate:{password}@127.0.0.1:{self.port}/{database}"

    def new_database(self):
        """The DSN of an empty database."""
        self._databases += 1
        query(self.dsn(), f"CREATE DATABASE test_{self._databases}")
        return self.dsn(f"test_{self._databases}")


def _has_exited(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def query(dsn, statement, *parameters):
    """The rows of one statement, on a connection of its own."""
    with psycopg.connect(dsn, autocommit=True) as connection:
        cursor = connection.execute(statement, parameters or None)
        return cursor.fetchall() if cursor.description else []


def row_count(dsn, table="readings"):
    """0 while the table does not exist."""
    try:
        return query(dsn, f"SELECT count(*) FROM {table}")[0][0]
    except psycopg.errors.UndefinedTable:
        return 0


@contextmanager
def pgbouncer(postgres, dsn, directory):
    """Yield the DSN of a pooler in transaction mode, whose clients all share one session."""
    port = free_port()
    (directory / "pool.ini").write_text(
        f"[databases]\n* = host=127.0.0.1 port={postgres.port} user=tidegate password={PASSWORD}\n"
        f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n"
        "auth_type = any\npool_mode = transaction\ndefault_pool_size = 1\n"
    )
    as_user = ["--user=nobody"] if os.geteuid() == 0 else []
    pooled = dsn.replace(f":{postgres.port}/", f":{port}/")

    def answers():
        with suppress(psycopg.OperationalError):
            return query(pooled, "SELECT 1")
        return False

    with Process([require_peer("pgbouncer"), *as_user, str(directory / "pool.ini")], directory / "pgbouncer.log"):
        wait_until(answers, 90, "PgBouncer answers")
        yield pooled
