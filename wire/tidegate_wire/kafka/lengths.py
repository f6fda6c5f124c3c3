"""Checks that the lengths in a Kafka message fit its frame, before kio parses it.

kio allocates memory for as many items as an array claims, in native code that aborts the process if the allocation
fails. Five wrong bytes could crash a node. So each message is first scanned by a function that is generated from its
schema.
"""

from collections.abc import Callable, Mapping
from dataclasses import fields
from functools import cache, partial
from types import MappingProxyType, UnionType
from typing import Any, Final, get_args, get_origin

Frame = bytes | memoryview
Skip = Callable[[Frame, int], int]
"""Takes the offset at which a value begins, and returns the offset after it.

It raises IndexError or ValueError if the value does not fit the frame.
"""

_WIDTHS: Final = {
    **dict.fromkeys(("bool", "int8", "uint8"), 1),
    **dict.fromkeys(("int16", "uint16", "error_code"), 2),
    **dict.fromkeys(("int32", "uint32", "timedelta_i32"), 4),
    **dict.fromkeys(("int64", "uint64", "float64", "timedelta_i64", "datetime_i64"), 8),
    "uuid": 16,
}
_LENGTH_WIDTHS: Final = {"string": 2, "bytes": 4, "records": 4, "array": 4}
"""The widths of length fields in versions that are not flexible.

In flexible versions, a length is a varint of the length plus one.
"""


@cache
def skipper(schema: Any) -> Skip:
    """Return the function that skips a message, or a struct within one."""
    steps: list[tuple[int, Skip]] = []
    tagged: dict[int, Skip | int] = {}
    fixed_bytes = 0
    for field in fields(schema):
        step = _step(field.type, field.metadata.get("kafka_type", ""), is_flexible=schema.__flexible__)
        if "tag" in field.metadata:
            tagged[field.metadata["tag"]] = step
        elif isinstance(step, int):
            fixed_bytes += step
        else:
            steps.append((fixed_bytes, step))
            fixed_bytes = 0
    has_tags = schema.__flexible__

    def skip(frame: Frame, at: int) -> int:
        for before, step in steps:
            at = step(frame, at + before)
        at += fixed_bytes
        if not has_tags:
            return at
        return over_tags(frame, at, tagged) if frame[at] else at + 1

    return skip


def over_tags(frame: Frame, at: int, known: Mapping[int, Skip | int] = MappingProxyType({})) -> int:
    """Step over tagged fields (KIP-482); those that are `known` must be as long as they say."""
    count, at = _uvarint(frame, at)
    for _ in range(count):
        tag, at = _uvarint(frame, at)
        size, at = _uvarint(frame, at)
        step = known.get(tag, size)
        if at + size > len(frame) or size != (step if isinstance(step, int) else step(frame, at) - at):
            raise ValueError(f"the field with tag {tag} does not have {size} bytes")
        at += size
    return at


def _step(kind: Any, kafka_type: str, *, is_flexible: bool) -> Skip | int:
    """Return the function that skips a field, or the field's width if that is fixed."""
    is_nullable = get_origin(kind) is UnionType
    if is_nullable:
        kind = get_args(kind)[0]
    if get_origin(kind) is tuple:
        item = _step(get_args(kind)[0], kafka_type, is_flexible=is_flexible)
        return partial(_over_items, 0 if is_flexible else _LENGTH_WIDTHS["array"], item)
    if not kafka_type:  # a struct
        return partial(_over_nullable, skipper(kind)) if is_nullable else skipper(kind)
    return _WIDTHS.get(kafka_type) or partial(_over_items, 0 if is_flexible else _LENGTH_WIDTHS[kafka_type], 1)


def _over_items(length_width: int, item: Skip | int, frame: Frame, at: int) -> int:
    if length_width:
        count = int.from_bytes(frame[at : at + length_width], signed=True)
        at += length_width
    else:
        count, at = _uvarint(frame, at)
        count -= 1
    if max(count, 0) > len(frame) - at:
        raise ValueError(f"a length of {count} runs past the frame's end")
    if isinstance(item, int):
        return at + max(count, 0) * item
    for _ in range(count):
        at = item(frame, at)
    return at


def _over_nullable(struct: Skip, frame: Frame, at: int) -> int:
    return at + 1 if frame[at] == 0xFF else struct(frame, at + 1)


def _uvarint(frame: Frame, at: int) -> tuple[int, int]:
    value = 0
    for shift in (0, 7, 14, 21, 28):
        byte = frame[at]
        at += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, at
    raise ValueError("a length of more than five bytes")
