"""Configures logging to stderr: readable lines on a terminal, one JSON object per line elsewhere.

Logs never contain payloads.
"""

import logging
import os
import sys
import traceback
from contextlib import suppress
from functools import partial
from typing import Literal, TextIO, cast

from pydantic import BaseModel, Field

from tidegate_runtime.imports import left_out
from tidegate_runtime.observability.journal import is_journal, with_priority

with left_out("rich"):  # rich would show local variables in tracebacks, which logs must not contain
    import structlog
    from structlog.typing import EventDict, ExcInfo, Processor, WrappedLogger

LogLevel = Literal["debug", "info", "warning", "error"]
LogFormat = Literal["auto", "console", "json"]


class LogSettings(BaseModel):
    """The log settings that every component has."""

    log_level: LogLevel = Field("info", description="The lowest level that is logged.")
    log_format: LogFormat = Field("auto", description="auto means console on a terminal, and json elsewhere.")


class _LossyStream:
    """Drops the lines that can't be written, so that a log file on a full disk does not stop the component."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> None:
        with suppress(OSError):
            self._stream.write(text)

    def flush(self) -> None:
        with suppress(OSError):
            self._stream.flush()


def configure_logs(settings: LogSettings) -> None:
    """Set up structlog, and the standard library's logging (for libraries, from warnings up), on stderr."""
    level = logging.getLevelNamesMapping()[settings.log_level.upper()]
    on_terminal = sys.stderr.isatty()
    to_people = settings.log_format == "console" or (settings.log_format == "auto" and on_terminal)
    renderer: Processor
    before_rendering: list[Processor]
    if to_people:
        colors = on_terminal and not os.environ.get("NO_COLOR")
        renderer = structlog.dev.ConsoleRenderer(colors=colors, exception_formatter=_write_traceback)
        before_rendering = [_make_printable]
    else:
        renderer = structlog.processors.JSONRenderer()
        before_rendering = [structlog.processors.format_exc_info]
    if is_journal():
        renderer = partial(_for_journal, renderer)
    common: list[Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
    ]
    structlog.configure(
        processors=[*common, *before_rendering, renderer],
        wrapper_class=structlog.make_filtering_bound_logger(level),
        logger_factory=structlog.WriteLoggerFactory(cast("TextIO", _LossyStream(sys.stderr))),
        cache_logger_on_first_use=True,
    )
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=[*common, structlog.stdlib.add_logger_name],
            processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, *before_rendering, renderer],
        )
    )
    logging.basicConfig(handlers=[handler], level=max(level, logging.WARNING), force=True)
    logging.captureWarnings(True)


def _for_journal(render: Processor, logger: WrappedLogger, method: str, fields: EventDict) -> str:
    level = fields["level"]  # the renderer may remove it
    return with_priority(str(render(logger, method, fields)), level)


def _make_printable(_logger: WrappedLogger, _method: str, fields: EventDict) -> EventDict:
    """Escape terminal control characters, because names and reasons come from peers."""
    return {key: _printable(value) if isinstance(value, str) else value for key, value in fields.items()}


def _write_traceback(out: TextIO, error: ExcInfo) -> None:
    """Write a plain traceback.

    If the package rich is installed, structlog's own formatter shows local variables, which may include payloads.
    """
    for line in "".join(traceback.format_exception(*error)).splitlines():
        out.write(f"\n{_printable(line)}")


def _printable(text: str) -> str:
    if text.isprintable():
        return text
    return "".join(one if one.isprintable() else one.encode("unicode_escape").decode("ascii") for one in text)
