"""Fields of JSON payloads, by path (`temperature`, `a.b`, `list.0`), and which changed since the event before."""

from __future__ import annotations

import json
import math
from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Final

from tidegate.event import Event
from tidegate_tui.text import Ink, Line, Piece, safe_text

PARSED_BYTES_MAX: Final = 64 * 1024
"""A larger payload has no fields here: reading it for each event would hold up the screen."""
PATHS_MAX: Final = 200
_LEVELS_MAX: Final = 8


class _Missing:
    """The field is not there (null is a value)."""

    def __repr__(self) -> str:
        return "MISSING"


MISSING: Final = _Missing()


def parsed(payload: bytes) -> Any:
    """The payload as a JSON value; `MISSING` where it is none, or too large."""
    if not payload or len(payload) > PARSED_BYTES_MAX:
        return MISSING
    try:
        return json.loads(payload)
    except (ValueError, RecursionError):
        return MISSING


def field(value: Any, path: tuple[str, ...]) -> Any:
    """The field at a path; `MISSING` where there is none."""
    for name in path:
        if isinstance(value, dict):
            value = value.get(name, MISSING)
        elif isinstance(value, list) and name.isascii() and name.isdigit() and len(name) < 6 and int(name) < len(value):
            value = value[int(name)]
        else:
            return MISSING
    return value


def split_path(text: str) -> tuple[str, ...]:
    """The names of a path; a leading dot is allowed. A payload that is one number has the path `.` (no names)."""
    return tuple(name for name in text.split(".") if name)


def number(value: Any) -> float | None:
    """A number that can be plotted; booleans are 0 and 1."""
    if isinstance(value, (bool, int, float)):
        try:
            plotted = float(value)
        except OverflowError:
            return None
        return plotted if plotted - plotted == 0 else None  # neither NaN nor infinite
    return None


def numeric_paths(value: Any) -> list[str]:
    """The paths of a payload's numbers, in the order they stand in; `.` for a payload that is one."""
    if number(value) is not None:
        return ["."]
    found: list[str] = []
    for path, _ in _leaves(value, (), number):
        found.append(".".join(path))
        if len(found) >= PATHS_MAX:
            break
    return found


def _leaves(value: Any, path: tuple[str, ...], wanted: Any) -> Iterator[tuple[tuple[str, ...], Any]]:
    if len(path) > _LEVELS_MAX:
        return
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from _leaves(inner, (*path, name), wanted)
    elif isinstance(value, list):
        for index, inner in enumerate(value):
            yield from _leaves(inner, (*path, str(index)), wanted)
    elif wanted(value) is not None:
        yield path, value


# What changed from one JSON payload of a device to its next.

DEVICES_MAX: Final = 10_000
"""Devices whose last payload is remembered; the least recently heard is forgotten first."""
REMEMBERED_BYTES_MAX: Final = 16 * 1024 * 1024
PAYLOAD_BYTES_MAX: Final = 64 * 1024
"""A larger payload is not compared."""
VALUES_MAX: Final = 1_000
"""Values of one payload that are compared."""
_COMPARED_LEVELS_MAX: Final = 16
_VALUE_CHARS_MAX: Final = 120
_PATH_CHARS_MAX: Final = 60


class LastPayloads:
    """The last payload of each device, within bounds."""

    def __init__(self, devices_max: int = DEVICES_MAX, bytes_max: int = REMEMBERED_BYTES_MAX) -> None:
        self._devices_max = devices_max
        self._bytes_max = bytes_max
        self._payloads: OrderedDict[str, bytes] = OrderedDict()
        self.held_bytes = 0

    def __len__(self) -> int:
        return len(self._payloads)

    def exchange(self, event: Event) -> bytes | None:
        """The payload that this device sent before, and remember this one; None: it is not known.

        Events without a device (records with no key) have nothing before them.
        """
        device = event.device
        if not device:
            return None
        payloads = self._payloads
        before = payloads.get(device)
        if len(event.payload) > PAYLOAD_BYTES_MAX:
            if before is not None:
                del payloads[device]
                self.held_bytes -= len(before)
            return before
        payloads[device] = event.payload
        if before is None:
            self.held_bytes += len(event.payload)
            self._forget()
        else:
            payloads.move_to_end(device)
            self.held_bytes += len(event.payload) - len(before)
            if self.held_bytes > self._bytes_max:
                self._forget()
        return before

    def clear(self) -> None:
        """Forget all of them."""
        self._payloads.clear()
        self.held_bytes = 0

    def _forget(self) -> None:
        while len(self._payloads) > self._devices_max or self.held_bytes > self._bytes_max:
            _, payload = self._payloads.popitem(last=False)
            self.held_bytes -= len(payload)


@dataclass(frozen=True, slots=True, kw_only=True)
class Change:
    """One value that is not what it was; `MISSING` where it is not there."""

    path: str
    before: Any
    after: Any


@dataclass(frozen=True, slots=True, kw_only=True)
class Difference:
    """What changed, and how much did not."""

    changes: tuple[Change, ...]
    same: int
    """Values that are as they were."""
    complete: bool
    """False: the payloads have more values than are compared."""


def difference(before: bytes | None, after: bytes) -> Difference | str:
    """What changed from one payload to the next, or why that can't be said."""
    new = parsed(after)
    if new is MISSING:
        return "the payload is not JSON, or too large to be compared"
    if before is None:
        return "nothing was seen of this device before that it could be compared with"
    old = parsed(before)
    if old is MISSING:
        return "the payload before it was not JSON"
    old_values, old_complete = _values(old)
    new_values, new_complete = _values(new)
    changes: list[Change] = []
    for path, value in new_values.items():
        was = old_values.get(path, MISSING)
        if was is MISSING or not _same(was, value):
            changes.append(Change(path=path, before=was, after=value))
    changes += [
        Change(path=path, before=old_values[path], after=MISSING) for path in old_values if path not in new_values
    ]
    kept = len(new_values) - sum(change.after is not MISSING for change in changes)
    return Difference(changes=tuple(changes), same=kept, complete=old_complete and new_complete)


def difference_lines(result: Difference | str, *, arrow: str) -> list[Line]:
    """The difference in lines: a sign (`+` new, `-` gone, `~` changed), the path, before and after."""
    if isinstance(result, str):
        return [(Piece(result, Ink.NOTE),)]
    width = min(28, max((len(change.path) for change in result.changes), default=0))
    lines = [_change_line(change, width, arrow) for change in result.changes]
    if not result.changes:
        lines.append((Piece("the same as the payload before it", Ink.NOTE),))
    elif result.same:
        lines.append(
            (Piece(f"{result.same:,} {'value is' if result.same == 1 else 'values are'} as before", Ink.NOTE),)
        )
    if not result.complete:
        lines.append((Piece(f"only the first {VALUES_MAX:,} values are compared", Ink.NOTE),))
    return lines


def _change_line(change: Change, width: int, arrow: str) -> Line:
    path = safe_text(change.path, _PATH_CHARS_MAX).ljust(width)
    if change.before is MISSING:
        return (Piece("+ ", Ink.GOOD), Piece(path, Ink.KEY), Piece("  "), _value_piece(change.after, Ink.GOOD))
    if change.after is MISSING:
        return (Piece("- ", Ink.BAD), Piece(path, Ink.KEY), Piece("  "), _value_piece(change.before, Ink.BAD))
    return (
        Piece("~ ", Ink.WARNING),
        Piece(path, Ink.KEY),
        Piece("  "),
        _value_piece(change.before, Ink.MUTED),
        Piece(f" {arrow} ", Ink.MUTED),
        _value_piece(change.after, Ink.STRONG),
        *_step(change),
    )


def _step(change: Change) -> Line:
    """How far a number moved."""
    if isinstance(change.before, bool) or isinstance(change.after, bool):
        return ()
    before, after = number(change.before), number(change.after)
    return () if before is None or after is None else (Piece(f"  ({after - before:+.6g})", Ink.NOTE),)


def _value_piece(value: Any, ink: Ink) -> Piece:
    if isinstance(value, (dict, list)):
        return Piece("{}" if isinstance(value, dict) else "[]", ink)
    try:
        text = json.dumps(value, ensure_ascii=False)
    except ValueError:  # Python writes no integer of more than 4,300 digits
        text = "a very long number"
    return Piece(safe_text(text, _VALUE_CHARS_MAX), ink)


def _same(before: Any, after: Any) -> bool:
    """Equal in JSON's sense: true is not 1, and a NaN is as the one before it."""
    if isinstance(before, bool) is not isinstance(after, bool):
        return False
    if isinstance(before, float) and isinstance(after, float) and math.isnan(before):
        return math.isnan(after)
    return bool(before == after)


def _values(root: Any) -> tuple[dict[str, Any], bool]:
    """The values by their paths, empty containers too; False: there are more than are compared."""
    values: dict[str, Any] = {}
    waiting: list[tuple[str, Any, int]] = [("", root, 0)]
    while waiting:
        path, value, level = waiting.pop()
        if len(values) >= VALUES_MAX:
            return values, False
        if isinstance(value, (dict, list)) and value and level < _COMPARED_LEVELS_MAX:
            inner = value.items() if isinstance(value, dict) else enumerate(value)
            below = [(f"{path}.{name}" if path else str(name), item, level + 1) for name, item in inner]
            waiting.extend(reversed(below))
        else:
            values[path or "."] = value
    return values, True
