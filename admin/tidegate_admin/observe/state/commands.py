"""Tracks pending commands and their outcomes. It does no I/O.

Commands and outcomes are in different streams, so they can arrive in any order, and more than once.
"""

from contextlib import suppress
from dataclasses import replace
from operator import attrgetter
from typing import Final

from tidegate_admin.observe.state.model import CommandView
from tidegate_runtime.address import hide_password
from tidegate_wire.fleet_size import SITES_MAX
from tidegate_wire.uplink.commands import COMMANDS_STREAM, OUTCOMES_STREAM, Command, Outcome, Status
from tidegate_wire.uplink.json_fields import UplinkMessageError

OPEN_MAX: Final = 3 * SITES_MAX
"""The most pending commands that are tracked, of about 600 bytes each. That is three for each site."""
SHOWN_MAX: Final = 500
"""The most pending commands that are shown, oldest first, and also the most finished ones."""
REMEMBERED_MAX: Final = 4 * SITES_MAX
"""The most finished commands that are remembered by their hash, which take about 80 MB."""
TEXT_LENGTH_MAX: Final = 300

_RANKS: Final = {status: rank for rank, status in enumerate((None, *Status))}

_Key = tuple[str, str, str]


def is_of_commands(stream: str) -> bool:
    """Whether the command tracker needs a stream's records."""
    return stream in (COMMANDS_STREAM, OUTCOMES_STREAM) or stream.startswith(f"{COMMANDS_STREAM}.")


class CommandTracker:
    """Joins the records of commands with their outcomes."""

    def __init__(self) -> None:
        self.has_overflowed = False
        self._open: dict[_Key, CommandView] = {}
        self._ended: dict[_Key, CommandView] = {}
        self._remembered: dict[int, None] = {}
        self._views: tuple[CommandView, ...] | None = ()

    @property
    def on_their_way(self) -> int:
        """The number of commands without a final outcome."""
        return len(self._open)

    def take(self, stream: str, offset: int, time_ms: int, key: str, value: bytes) -> None:
        """Add a record. An unreadable one is ignored."""
        with suppress(UplinkMessageError):
            if stream == OUTCOMES_STREAM:
                self._outcome(Outcome.decode(value), time_ms)
            else:
                self._command(Command.from_record(stream, offset, time_ms, key.encode(), value))

    def views(self) -> tuple[CommandView, ...]:
        """Return the pending commands, oldest first, and then the finished ones, newest first."""
        if self._views is None:
            self._views = (*sorted(self._open.values(), key=attrgetter("since_ms"))[:SHOWN_MAX], *self._last_ended())
        return self._views

    def _command(self, command: Command) -> None:
        view = self._find(command, command.time_ms)
        if view is not None and view.expires_ms is None:
            since_ms = view.since_ms if view.ended else command.time_ms
            payload = f"{command.topic} {_text(command.payload)}".strip()
            self._file(replace(view, since_ms=since_ms, expires_ms=command.expires_ms, payload=payload))

    def _outcome(self, outcome: Outcome, written_ms: int) -> None:
        view = self._find(outcome, written_ms)
        if view is None or view.ended:
            return
        if outcome.final:
            result = _text(outcome.reason.encode() or outcome.answer)
            if outcome.in_doubt:
                result = f"may have arrived: {result}"
            self._file(replace(view, status=outcome.status, ended=True, since_ms=written_ms, result=result))
        elif _RANKS[outcome.status] > _RANKS[view.status]:
            self._file(replace(view, status=outcome.status))

    def _find(self, of: Command | Outcome, time_ms: int) -> CommandView | None:
        """Find a command, or return None if it finished too long ago to be shown."""
        key = (of.edge, of.id, of.device)
        if hash(key) in self._remembered:
            return self._ended.get(key)
        return self._open.get(key) or CommandView(
            edge=of.edge, id=of.id, device=of.device, sender=of.sender, since_ms=time_ms
        )

    def _file(self, view: CommandView) -> None:
        key, self._views = view.key, None
        if view.ended:
            self._open.pop(key, None)
            self._ended[key], self._remembered[hash(key)] = view, None
            if len(self._ended) > 2 * SHOWN_MAX:
                self._ended = {one.key: one for one in self._last_ended()}
            if len(self._remembered) > REMEMBERED_MAX:
                self._remembered = dict.fromkeys(list(self._remembered)[REMEMBERED_MAX // 10 :])
        elif key in self._open or len(self._open) < OPEN_MAX:
            self._open[key] = view
        else:
            self.has_overflowed = True

    def _last_ended(self) -> list[CommandView]:
        return sorted(self._ended.values(), key=attrgetter("since_ms"), reverse=True)[:SHOWN_MAX]


def _text(payload: bytes) -> str:
    return hide_password(payload[: 10 * TEXT_LENGTH_MAX].decode(errors="replace"))[:TEXT_LENGTH_MAX]
