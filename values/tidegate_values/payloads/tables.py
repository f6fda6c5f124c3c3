"""Rewrites the tabular forms of a batch as a list of objects, so that one set of rules reads them all."""

from collections.abc import Callable, Sequence
from datetime import UTC
from typing import Any, Final

from tidegate_values.payloads.keys import Layout
from tidegate_values.payloads.scalars import is_local_time, number_of, time_ms_of

IsTime = Callable[[object], bool]

_COLUMNS_MAX: Final = 1_000


def with_records(members: dict[str, Any], layout: Layout, is_time: IsTime) -> dict[str, Any]:
    """Join the lists of an object that belong together: a header beside rows, and times beside values."""
    has_values = any(isinstance(members[key], list) for key in layout.values)
    for key in members if has_values else layout.columns:
        if (names := _column_names(members[key])) and (joined := _under(names, members, key, layout)):
            members = {name: joined.get(name, raw) for name, raw in members.items() if name != key}
            break
    for key in layout.times:
        if isinstance(times := members.get(key), list) and times and is_time(times[0]):
            timed = {
                name: [{"time": at, "value": one} for at, one in zip(times, raw, strict=True)]
                for name, raw in members.items()
                if isinstance(raw, list) and len(raw) == len(times)
            }
            return {name: timed.get(name, raw) for name, raw in members.items() if name != key}
    return members


def records_of_rows(rows: Sequence[Any], is_time: IsTime) -> list[dict[str, Any]] | None:
    """Read rows such as `[time, 21.5]` or `["celsius", 21.5]`. Return None if a row has neither a time nor a name."""
    records = []
    for row in rows:
        if not isinstance(row, list | tuple) or not 2 <= len(row) <= _COLUMNS_MAX:
            return None
        cells, record = dict(enumerate(row)), {}
        if (at := next((index for index in (0, 1, 2, len(row) - 1) if is_time(cells.get(index))), None)) is not None:
            record["time"] = cells.pop(at)
        first = next(iter(cells))
        if len(cells) > 1 and isinstance(cells[first], str) and number_of(cells[first]) is None:
            record["name"] = cells.pop(first)
        if not record:
            return None
        others = {"value": cells.popitem()[1]} if len(cells) == 1 else {str(index): one for index, one in cells.items()}
        records.append(record | others)
    return records


def records_of_times(members: dict[str, Any], is_time: IsTime) -> list[dict[str, Any]] | None:
    """Read an object whose keys are times. Return None for any other."""
    if not all(is_time(key) or is_local_time(key) for key in members):
        return None
    return [{"time": at, "value": raw} for at, raw in members.items()]


def _column_names(header: object) -> list[str] | None:
    if not isinstance(header, list) or not 0 < len(header) <= _COLUMNS_MAX:
        return None
    names = [one.get("name") if isinstance(one, dict) and "value" not in one else one for one in header]
    texts = [one for one in names if isinstance(one, str) and number_of(one) is None and time_ms_of(one, UTC) is None]
    return texts if len(set(texts)) == len(names) else None


def _under(names: list[str], members: dict[str, Any], key: str, layout: Layout) -> dict[str, Any]:
    """The members that are one row or several rows under the header."""
    joined: dict[str, Any] = {}
    for name, raw in members.items():
        if name != key and isinstance(raw, list) and raw:
            if all(isinstance(row, list) and len(row) == len(names) for row in raw):
                joined[name] = [dict(zip(names, row, strict=True)) for row in raw]
            elif len(raw) == len(names) and name in layout.values:
                joined[name] = dict(zip(names, raw, strict=True))
    return joined
