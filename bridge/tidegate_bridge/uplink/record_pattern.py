"""The fast path of the record checks: a regular expression that parses records as edges usually write them.

A Python loop needs several microseconds for a record, and the bridge can afford one. The expression parses a length
prefix with one alternative for each length, so it follows the same bytes as a Kafka client does, and nothing inside a
payload can pass for a header. It never rejects a record. What it does not match is left to `record_checks`, which
accepts everything that is matched here.
"""

import re
from collections.abc import Callable, Iterable
from functools import cache
from typing import Final

from tidegate_wire.records.varint import SMALL_VARINTS, decode_varint, encode_varint
from tidegate_wire.uplink.event import HEADER_EDGE, HEADER_RECEIVED, HEADER_SEQUENCE, HEADER_TOPIC

TIME_DELTA_MS_MAX: Final = 2**34
"""No matched record is further from the batch's base timestamp: a varint of five bytes, or 198 days."""

_ONE_BYTE_LENGTHS: Final = 64
_VALUE_BYTES_MAX: Final = 1_535
_TEXT_BYTES_MAX: Final = 255
"""With these limits a matched record is short enough for `SMALL_VARINTS`."""
_USUAL_RECORDS: Final = 16_384
"""A batch of 1 MB has no more."""
_OWN_HEADERS: Final = 4
_COUNT_BITS: Final = 3
"""Up to seven headers may follow the edge's own four."""

_LENGTH, _BODY, _OFFSET, _FIRST_COUNT_BIT = 1, 2, 3, 4
_EDGE: Final = _FIRST_COUNT_BIT + _COUNT_BITS
_COLUMNS: Final = _EDGE + 1
"""The numbers of the groups. `re.split` returns the text between two matches, and then each group."""


def match_records(records: memoryview, edge: bytes, first_index: int) -> tuple[int, int, int] | None:
    """Return how many records at the start of `records` are valid events of `edge`, their size in bytes, and the
    sequence of the last one.

    Return None if one of those that look like events has the wrong length, offset delta or edge.
    """
    parts = record_pattern().split(records)
    if len(parts) > 1 and parts[-_COLUMNS] is None:  # The last match is the rest that is not a usual record.
        del parts[-_COLUMNS:]
    lengths, sizes = parts[_LENGTH::_COLUMNS], list(map(len, parts[_BODY::_COLUMNS]))
    is_valid = (
        lengths == [SMALL_VARINTS[size] for size in sizes]
        and parts[_OFFSET::_COLUMNS] == _offset_deltas(first_index, first_index + len(sizes))
        and parts[_EDGE::_COLUMNS].count(_text(edge)) == len(sizes)
    )
    if not is_valid:
        return None
    end = sum(sizes) + len(b"".join(lengths))
    return len(sizes), end, _sequence_at(records, end - sizes[-1] - len(lengths[-1])) if sizes else 0


def _sequence_at(records: memoryview, start: int) -> int:
    """Return the sequence of a matched record. A group for it would slow down the match of every record."""
    match = record_pattern().match(records, start)
    assert match is not None
    name_at = sum(decode_varint(records, match.end(_EDGE) + 1 + len(HEADER_TOPIC)))
    digits, at = decode_varint(records, name_at + 1 + len(HEADER_SEQUENCE))
    return int(bytes(records[at : at + digits]))


@cache
def record_pattern() -> re.Pattern[bytes]:
    """Compile the expression, which takes a tenth of a second. It is the same for all edges."""
    text = _field(_TEXT_BYTES_MAX)
    number = _any_of(_literal(size) + b"[0-9]{%d}" % size for size in (13, *range(1, 13), *range(14, 19)))
    name = _any_of(_literal(size) + rb"[\x01-\x7f]{%d}" % size for size in range(_ONE_BYTE_LENGTHS))
    header = b"(?!%b)%b%b" % (_name(HEADER_EDGE), name, text)
    further_counts = range(1, 1 << _COUNT_BITS)

    def counts(is_wanted: Callable[[int], object]) -> bytes:
        return b"[%b]" % b"".join(_literal(_OWN_HEADERS + count) for count in further_counts if is_wanted(count))

    # An empty group remembers each bit of the number of further headers, and a conditional matches that many.
    bits = [counts((1 << bit).__and__) for bit in range(_COUNT_BITS)]
    body = (
        rb"\x00[\x80-\xff]{0,4}[\x00-\x7f]",  # attributes and timestamp delta
        rb"([\x80-\xff]{0,2}[\x00-\x7f])",  # offset delta
        text,  # key
        _field(_VALUE_BYTES_MAX),
        _any_of([_literal(_OWN_HEADERS), b"".join(b"(?:(?=%b)()|(?!%b))" % (bit, bit) for bit in bits) + counts(bool)]),
        _name(HEADER_EDGE) + b"(%b)" % text,
        _name(HEADER_TOPIC) + text,
        _name(HEADER_SEQUENCE) + number,
        _name(HEADER_RECEIVED) + number,
        *(b"(?(%d)(?:%b){%d})" % (_FIRST_COUNT_BIT + bit, header, 1 << bit) for bit in range(_COUNT_BITS)),
    )
    return re.compile(rb"([\x80-\xff]?[\x00-\x7f])(%b)|.+" % b"".join(body), re.DOTALL)


def _field(bytes_max: int) -> bytes:
    """Match a varint length and that many bytes. The first byte of the varint holds the length modulo 64."""
    short = [_literal(size) + b".{%d}" % size for size in range(_ONE_BYTE_LENGTHS)]
    long = [
        re.escape(SMALL_VARINTS[smallest][:1])
        + _any_of(
            re.escape(SMALL_VARINTS[size][1:]) + b".{%d}" % size
            for size in range(smallest, bytes_max + 1, _ONE_BYTE_LENGTHS)
        )
        for smallest in range(_ONE_BYTE_LENGTHS, 2 * _ONE_BYTE_LENGTHS)
    ]
    return _any_of([*short, *long])


def _any_of(patterns: Iterable[bytes]) -> bytes:
    return b"(?:%b)" % b"|".join(patterns)


def _literal(number: int) -> bytes:
    return re.escape(SMALL_VARINTS[number])


def _name(header: str) -> bytes:
    return re.escape(_text(header.encode()))


def _text(text: bytes) -> bytes:
    return encode_varint(len(text)) + text


def _offset_deltas(start: int, end: int) -> list[bytes]:
    return _usual_offset_deltas()[start:end] if end <= _USUAL_RECORDS else list(map(encode_varint, range(start, end)))


@cache
def _usual_offset_deltas() -> list[bytes]:
    return list(map(encode_varint, range(_USUAL_RECORDS)))
