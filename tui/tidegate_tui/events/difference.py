"""Compares a JSON payload with the previous payload of the same device on the same topic."""

import json
import math
from collections import OrderedDict
from dataclasses import dataclass
from typing import Any, Final

from tidegate_tui.events.fields import MISSING, number, parsed
from tidegate_tui.text import Line, Piece, TextRole, safe_text
from tidegate_values.event import Event

DEVICES_MAX: Final = 10_000
"""The most devices whose last payload is remembered. The one that has been silent longest is forgotten first."""
REMEMBERED_BYTES_MAX: Final = 16 * 1024 * 1024
PAYLOAD_BYTES_MAX: Final = 64 * 1024
"""A larger payload is not compared."""
VALUES_MAX: Final = 1_000
"""Values of one payload that are compared."""
_COMPARED_LEVELS_MAX: Final = 16
_VALUE_CHARS_MAX: Final = 120
_PATH_CHARS_MAX: Final = 60


class LastPayloads:
    """Remembers the last payload of each site, device and topic, in bounded memory."""

    def __init__(self, devices_max: int = DEVICES_MAX, bytes_max: int = REMEMBERED_BYTES_MAX) -> None:
        self._devices_max = devices_max
        self._bytes_max = bytes_max
        self._payloads: OrderedDict[tuple[str, str, str], bytes] = OrderedDict()
        self.held_bytes = 0

    def __len__(self) -> int:
        return len(self._payloads)

    def exchange(self, event: Event) -> bytes | None:
        """Remember this payload, and return the device's previous one, or None if it is not known.

        Records without a key have no device, and so no previous payload.
        """
        if not event.device:
            return None
        device = (event.edge, event.device, event.topic)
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
    """Describes one changed value. `MISSING` stands for an absent one."""

    path: str
    before: Any
    after: Any


@dataclass(frozen=True, slots=True, kw_only=True)
class Difference:
    """Holds the changed values, and the number of unchanged ones."""

    changes: tuple[Change, ...]
    same: int
    """The number of unchanged values."""
    complete: bool
    """False: the payloads have more values than are compared."""


def difference(before: bytes | None, after: bytes) -> Difference | str:
    """Return what changed from one payload to the next, or why they can't be compared."""
    new = parsed(after)
    if new is MISSING:
        return "the payload is not JSON, or too large to be compared"
    if before is None:
        return "there is no earlier payload from this device on this topic"
    old = parsed(before)
    if old is MISSING:
        return "the previous payload was not JSON"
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
        return [(Piece(result, TextRole.NOTE),)]
    width = min(28, max((len(change.path) for change in result.changes), default=0))
    lines = [_change_line(change, width, arrow) for change in result.changes]
    if not result.changes:
        lines.append((Piece("the same as the previous payload", TextRole.NOTE),))
    elif result.same:
        lines.append(
            (Piece(f"{result.same:,} {'value is' if result.same == 1 else 'values are'} unchanged", TextRole.NOTE),)
        )
    if not result.complete:
        lines.append((Piece(f"only the first {VALUES_MAX:,} values are compared", TextRole.NOTE),))
    return lines


def _change_line(change: Change, width: int, arrow: str) -> Line:
    path = safe_text(change.path, _PATH_CHARS_MAX).ljust(width)
    if change.before is MISSING:
        return (
            Piece("+ ", TextRole.GOOD),
            Piece(path, TextRole.KEY),
            Piece("  "),
            _value_piece(change.after, TextRole.GOOD),
        )
    if change.after is MISSING:
        return (
            Piece("- ", TextRole.BAD),
            Piece(path, TextRole.KEY),
            Piece("  "),
            _value_piece(change.before, TextRole.BAD),
        )
    return (
        Piece("~ ", TextRole.WARNING),
        Piece(path, TextRole.KEY),
        Piece("  "),
        _value_piece(change.before, TextRole.MUTED),
        Piece(f" {arrow} ", TextRole.MUTED),
        _value_piece(change.after, TextRole.STRONG),
        *_step(change),
    )


def _step(change: Change) -> Line:
    """How far a number moved."""
    if isinstance(change.before, bool) or isinstance(change.after, bool):
        return ()
    before, after = number(change.before), number(change.after)
    return () if before is None or after is None else (Piece(f"  ({after - before:+.6g})", TextRole.NOTE),)


def _value_piece(value: Any, ink: TextRole) -> Piece:
    if isinstance(value, (dict, list)):
        return Piece("{}" if isinstance(value, dict) else "[]", ink)
    try:
        text = json.dumps(value, ensure_ascii=False)
    except ValueError:  # Python writes no integer of more than 4,300 digits
        text = "a very long number"
    return Piece(safe_text(text, _VALUE_CHARS_MAX), ink)


def _same(before: Any, after: Any) -> bool:
    """Whether two values are equal as JSON. True does not equal 1, and NaN equals NaN."""
    if isinstance(before, bool) is not isinstance(after, bool):
        return False
    if isinstance(before, float) and isinstance(after, float) and math.isnan(before):
        return math.isnan(after)
    return bool(before == after)


def _values(root: Any) -> tuple[dict[str, Any], bool]:
    """Return the values by path, including empty containers, and whether all of them were within the limit."""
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
