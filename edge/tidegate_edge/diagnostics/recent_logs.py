"""Keeps the edge's latest log lines in memory, without secrets, for `tidegate site logs`.

Logging writes nothing to the SD card here. Only when the process exits are its last lines saved, so that the next
process can report why it exited.
"""

import logging
import os
import sys
import threading
import traceback
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from itertools import islice
from pathlib import Path
from typing import Any, Final

import structlog
from structlog.typing import EventDict, WrappedLogger

from tidegate_edge.errors import EventLogInUse, WrongEdge
from tidegate_runtime.files import replace_file
from tidegate_wire.errors import RefusedError
from tidegate_wire.uplink.commands import Command
from tidegate_wire.uplink.diagnostics import (
    ANSWER_BYTES_MAX,
    LEVELS,
    LINES_MAX,
    Diagnostics,
    LogsRequest,
    without_secrets,
)
from tidegate_wire.uplink.json_fields import UplinkMessageError

FILE_NAME: Final = "last-log.json"
SAVED_LINES: Final = 30
"""Few, because an edge that can't start exits every few seconds."""
FIELDS_MAX: Final = 16
LINE_LENGTH_MAX: Final = 2_000
_FIELD_LENGTH_MAX: Final = 500
_NAME_LENGTH_MAX: Final = 60
_FRAMES_MAX: Final = 3

Line = dict[str, Any]


class RecentLogs(logging.Handler):
    """Collects lines from structlog, as a processor, and from the standard library's logging, as a handler."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self._lock = threading.RLock()
        self._count = 0
        self._lines: tuple[deque[tuple[int, Line]], ...] = (deque(maxlen=LINES_MAX), deque(maxlen=LINES_MAX))
        """Warnings and errors have the second queue to themselves, so that routine lines don't push them out."""

    def __call__(self, _logger: WrappedLogger, level: str, fields: EventDict) -> EventDict:
        """Record a structlog event, and pass it on unchanged."""
        self.add("error" if level == "exception" else level, fields)
        return fields

    def emit(self, record: logging.LogRecord) -> None:
        """Record a library's message."""
        with suppress(TypeError, ValueError):  # its arguments don't fit its format
            fields = {"event": record.getMessage(), "logger": record.name, "exc_info": record.exc_info}
            self.add(record.levelname.lower(), fields)

    def add(self, level: str, fields: Mapping[str, Any]) -> None:
        """Record a line of bounded size. It refers to none of the objects that were logged."""
        now = datetime.now(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")
        line: Line = {"timestamp": now, "level": level if level in LEVELS else "warning"}
        given = {"event": fields.get("event", ""), **fields, "level": line["level"]}
        if error := _exception_in(given.pop("exc_info", None)):
            given = {"event": given["event"], "exception": error} | given
        room = LINE_LENGTH_MAX
        for name, value in islice(given.items(), FIELDS_MAX):
            text = without_secrets(name, str(value), max(min(room, _FIELD_LENGTH_MAX), _NAME_LENGTH_MAX))
            room -= len(text)
            is_plain = value is None or isinstance(value, int) or (isinstance(value, float) and abs(value) < 2**63)
            line[without_secrets("", name, _NAME_LENGTH_MAX)] = value if is_plain and text == str(value) else text
        with self._lock:
            self._count += 1
            self._lines[LEVELS.index(line["level"]) >= LEVELS.index("warning")].append((self._count, line))

    def latest(self, request: LogsRequest) -> Diagnostics:
        """Return the requested lines, the oldest first."""
        with self._lock:
            lines = [line for _, line in sorted((*self._lines[0], *self._lines[1]))]
        requested = [line for line in lines if line["level"] in LEVELS[LEVELS.index(request.level) :]]
        return Diagnostics.fitting(requested[-request.lines :])

    async def answer(self, command: Command) -> bytes:
        """Answer a request.

        Raises:
            RefusedError: the payload is not a request.
        """
        try:
            return self.latest(LogsRequest.decode(command.payload)).encode()
        except UplinkMessageError as error:
            raise RefusedError(str(error)) from error


def _exception_in(exc_info: Any) -> str:
    """Describe an exception and where it was raised, without source lines or variables."""
    error = sys.exception() if exc_info is True else exc_info[1] if isinstance(exc_info, tuple) else exc_info
    if not isinstance(error, BaseException):
        return ""
    frames = [*traceback.walk_tb(error.__traceback__)][: -_FRAMES_MAX - 1 : -1]
    places = ", ".join(f"{Path(frame.f_code.co_filename).name}:{number}" for frame, number in frames)
    where = f" (at {places})" if places else ""
    return f"{type(error).__name__}: {error}" + where


@contextmanager
def recent_logs_kept(data_dir: Path) -> Iterator[RecentLogs]:
    """Collect log lines while the block runs. The lines that the previous process saved come first."""
    logs, path, may_save = RecentLogs(), data_dir / FILE_NAME, True
    with suppress(OSError, UplinkMessageError), path.open("rb") as file:
        for line in Diagnostics.decode(file.read(ANSWER_BYTES_MAX)).entries:
            logs.add(str(line.get("level")), line)
    processors = structlog.get_config()["processors"]  # loggers that are already cached share this list
    processors.insert(0, logs)
    logging.getLogger().addHandler(logs)
    try:
        yield logs
    except Exception as error:
        logs.add("error", {"event": "edge.failed", "exc_info": error})
        may_save = not isinstance(error, EventLogInUse | WrongEdge)  # the directory is another edge's
        raise
    finally:
        logging.getLogger().removeHandler(logs)
        processors[:] = [one for one in processors if one is not logs]
        with suppress(OSError):
            if may_save and data_dir.stat().st_uid == os.geteuid():  # the service could not replace a file of root
                replace_file(path, logs.latest(LogsRequest(lines=SAVED_LINES)).encode(), mode=0o600)
