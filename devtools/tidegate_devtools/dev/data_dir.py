"""Manages the data directory of `tidegate dev`, and reads the counters of the edges' event logs in it."""

import fcntl
import os
import shlex
import shutil
import sqlite3
from collections.abc import Iterable
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import quote

from tidegate_devtools.dev.errors import AlreadyRunningError, NotADevDirectoryError
from tidegate_devtools.dev.state import (
    EXTERNAL_CORE_FILE,
    STATE_FILE,
    DevState,
    ExternalCore,
    load_external_core,
    load_state,
    save_state,
)
from tidegate_devtools.local.topology import STREAM
from tidegate_runtime.files import replace_file

EDGE: Final = "dev-edge"
"""The name of the first site's process and directory, and its edge id unless the core is external.

`cut-uplink` interrupts this edge's uplink.
"""
SECOND_EDGE: Final = "dev-edge-2"

_EVENT_LOG: Final = "event-log.db"

SEGMENT_BYTES: Final = 16 * 1024 * 1024
RETENTION_BYTES: Final = 64 * 1024 * 1024
"""The retention of each partition on each node.

It holds hours of 20 devices, and bounds an environment that runs for months.
"""

_CORE_CONFIG: Final = f"""\
# Written by `tidegate dev` at each start. It limits the disk space of a long-running environment.
shutdown_timeout_s = 1.0

[topic_defaults]
"segment.bytes" = "{SEGMENT_BYTES}"
"retention.bytes" = "{RETENTION_BYTES}"
"""


class DataDir:
    """Knows the paths in the data directory, and locks it for one `tidegate dev` at a time."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._lock_fd = -1

    @property
    def state_file(self) -> Path:
        """The file that records the ports and the running processes."""
        return self.path / STATE_FILE

    @property
    def socket(self) -> Path:
        """Where a running `tidegate dev` takes commands."""
        return self.path / "control.sock"

    @property
    def logs(self) -> Path:
        """The folder with the stderr logs of the components."""
        return self.path / "logs"

    @property
    def core_config(self) -> Path:
        """The settings file of all core nodes."""
        return self.path / "core.toml"

    @property
    def alarm_rules(self) -> Path:
        """The alarm rules that apply without --alarms, which the user may edit."""
        return self.path / "alarms.toml"

    @property
    def alarm_settings(self) -> Path:
        """The file that the alarm service reads: the rules as they were at the start, with a destination."""
        return self.path / "alarms.running.toml"

    @property
    def edge_log(self) -> Path:
        """The event log of the first of the usual sites."""
        return self.event_log(EDGE)

    def event_log(self, process: str) -> Path:
        """Return the SQLite file in which an edge keeps its events."""
        return self.path / process / _EVENT_LOG

    def flash(self, devices: int) -> Path:
        """Return the flash directory for this many simulated devices. Each fleet size has its own."""
        return self.path / "devices" / f"plant-{devices}"

    @property
    def fleet_status(self) -> Path:
        """The file with the counts of the simulated devices."""
        return self.path / "devices" / "status.json"

    def state(self) -> DevState | None:
        """Read the state file, or return None if there is none.

        Raises:
            NotADevDirectoryError: the file can't be understood.
        """
        return load_state(self.state_file)

    def save(self, state: DevState) -> None:
        """Write the state file."""
        save_state(self.state_file, state)

    def external_core(self) -> ExternalCore | None:
        """Return the external core that this data belongs to, or None if there is none.

        Raises:
            NotADevDirectoryError: its file can't be understood.
        """
        return load_external_core(self.path / EXTERNAL_CORE_FILE)

    def save_external_core(self, core: ExternalCore) -> None:
        """Record that this data belongs to an external core."""
        replace_file(self.path / EXTERNAL_CORE_FILE, core.to_json().encode(), mode=0o600)

    @property
    def has_nodes(self) -> bool:
        """Whether core nodes have kept their data here."""
        return any(self.path.glob("core-[0-9]"))

    @property
    def is_new(self) -> bool:
        """Whether the directory is missing or empty, apart from the lock."""
        return not self.path.exists() or {entry.name for entry in self.path.iterdir()} <= {"lock"}

    def lock(self) -> None:
        """Lock the directory for the life of this process, and create it if it is missing.

        Raises:
            AlreadyRunningError: another `tidegate dev` has it.
            NotADevDirectoryError: it holds something else.
        """
        if not self.is_new and not self.state_file.exists() and not (self.path / "core.toml").exists():
            raise NotADevDirectoryError(
                f"{self.path} is not empty, and was not created by tidegate dev", hint="use another --data-dir"
            )
        self.path.mkdir(parents=True, exist_ok=True, mode=0o700)
        fd = os.open(self.path / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(fd)
            raise self._already_running() from None
        self._lock_fd = fd

    def release(self) -> None:
        """Release the lock."""
        os.close(self._lock_fd)

    def edges(self) -> set[str]:
        """Return the processes that have an event log here."""
        return {log.parent.name for log in self.path.glob(f"*/{_EVENT_LOG}")}

    def clear(self) -> bool:
        """Delete everything except the lock, which this process must hold. Return whether there was anything."""
        assert self._lock_fd >= 0, "only what is ours is deleted"
        entries = [entry for entry in self.path.iterdir() if entry.name != "lock"]
        for entry in entries:
            if entry.is_dir() and not entry.is_symlink():
                shutil.rmtree(entry)
            else:
                entry.unlink()
        return bool(entries)

    def prepare(self) -> None:
        """Create the files and folders that the components expect."""
        self.logs.mkdir(exist_ok=True)
        self.fleet_status.parent.mkdir(exist_ok=True)
        self.core_config.write_text(_CORE_CONFIG, encoding="utf-8")

    def _already_running(self) -> AlreadyRunningError:
        state = self.state()
        where = ""
        if state is not None and state.supervisor is not None:
            core = external.addresses if (external := self.external_core()) else state.ports.core
            where = f" (process {state.supervisor.pid}): Kafka at {core}"
        stop = f"tidegate dev stop --data-dir {shlex.quote(str(self.path))}"
        return AlreadyRunningError(
            f"tidegate dev is already running on {self.path}{where}",
            hint=f"stop it with `{stop}`, or start a second one with another --data-dir",
        )


BUSY_TIMEOUT_S: Final = 0.2

_QUERY: Final = "SELECT next_sequence - 1, events FROM streams WHERE name = ?"


@dataclass(frozen=True, slots=True, kw_only=True)
class Stored:
    """Holds an edge's counters for the default stream."""

    last_sequence: int = 0
    """The sequence number of the newest stored, and therefore acknowledged, event. Events are numbered from 1."""
    buffered: int = 0
    """The events that are stored, and that the core has not acknowledged yet."""

    @property
    def committed(self) -> int:
        """The events that the core has acknowledged."""
        return self.last_sequence - self.buffered


class EdgeLog:
    """Reads the counters of an event log while the edge writes to it. A read blocks briefly."""

    def __init__(self, path: Path, stream: str = STREAM) -> None:
        self._stream = stream
        self._uri = f"file:{quote(str(path))}?mode=ro"
        self._last = Stored()

    def read(self) -> Stored:
        """The counts now; the last ones known while the file can't be read."""
        try:
            with closing(sqlite3.connect(self._uri, uri=True, timeout=BUSY_TIMEOUT_S)) as connection:
                row = connection.execute(_QUERY, (self._stream,)).fetchone()
        except sqlite3.Error:
            return self._last
        if row is not None:
            self._last = Stored(last_sequence=row[0], buffered=row[1])
        return self._last


def total(logs: Iterable[EdgeLog]) -> Stored:
    """Read several event logs, and add up their counts."""
    counts = [log.read() for log in logs]
    return Stored(last_sequence=sum(one.last_sequence for one in counts), buffered=sum(one.buffered for one in counts))
