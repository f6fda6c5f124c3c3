"""Names the streams of the desired state, and encodes their records."""

from collections.abc import Sequence
from enum import StrEnum
from functools import cache
from typing import Any, Final, cast

from pydantic import TypeAdapter, ValidationError

from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, to_json

DESIRED_STREAM: Final = "tidegate.desired"
ACCOUNT_PAGES_STREAM: Final = "tidegate.desired.accounts"
"""Operators write these two, and bridges only read them. The accounts are apart, because they are large and secret."""
PROGRESS_STREAM: Final = "tidegate.convergence"
"""A bridge writes how far each site has got."""
STREAMS: Final = (ACCOUNT_PAGES_STREAM, PROGRESS_STREAM, DESIRED_STREAM)

PART_BYTES: Final = 128 * 1024
PARTS_MAX: Final = 512
"""A declaration is split into records of this size, so it can have 64 MiB."""


class Subject(StrEnum):
    """What an operator can declare."""

    SETTINGS = "settings"
    ACCOUNTS = "accounts"
    VERSION = "version"


def encode(value: object) -> bytes:
    """Return a dataclass as JSON, without the fields that have their default."""
    return to_json(_adapter(cast("type", type(value))).dump_python(value, mode="json", exclude_defaults=True))


def decode[T](kind: type[T], payload: bytes) -> T:
    """The reverse of `encode`. Unknown fields are ignored. Raises `UplinkMessageError`."""
    try:
        value: T = _adapter(cast("type", kind)).validate_python(from_json(payload, "record"))
    except ValidationError as error:
        first = error.errors(include_input=False)[0]
        raise UplinkMessageError(f"{'.'.join(map(str, first['loc']))[:200]}: {first['msg'][:200]}") from error
    return value


def split(name: str, payload: bytes) -> dict[str, bytes]:
    """Return the records of a large value. The key of each is `NAME/NUMBER/COUNT`."""
    parts = [payload[at : at + PART_BYTES] for at in range(0, len(payload), PART_BYTES)]
    return {f"{name}/{number}/{len(parts)}": part for number, part in enumerate(parts)}


def page_keys(site: str, count: int, *, of_change: bool) -> list[str]:
    """Return the keys of a site's pages in the stream of accounts."""
    return [f"{site}/{'change' if of_change else 'all'}/{number}" for number in range(count)]


def stamped(stamp_ms: int, page: bytes) -> bytes:
    """Return a page's record. The stamp tells the pages of one publication from those of the next."""
    return b"%d\n%s" % (stamp_ms, page)


def unstamped(stamp_ms: int, values: Sequence[bytes | None]) -> list[bytes] | None:
    """Return the pages in these records, or None if one is missing or has another stamp."""
    head = stamped(stamp_ms, b"")
    pages = [value[len(head) :] for value in values if value and value.startswith(head)]
    return pages if len(pages) == len(values) else None


@cache
def _adapter(kind: type) -> TypeAdapter[Any]:
    return TypeAdapter(kind)
