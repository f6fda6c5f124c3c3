"""Defines the snapshot from which the next active instance continues."""

import zlib
from dataclasses import dataclass
from typing import Final, Literal

import structlog
from pydantic import TypeAdapter, ValidationError

from tidegate import StreamPartition
from tidegate_alarms.site_watch import SiteState

_log = structlog.get_logger()


@dataclass(slots=True)
class Snapshot:
    """The engine's state after the events before some checkpoints."""

    version: Literal[1]
    rules: str
    """A digest of the rules, the streams, and the sites that labels choose."""
    positions: list[tuple[StreamPartition, int, str]]
    sites: dict[str, SiteState]

    def to_json(self) -> bytes:
        """Leave out the fields that have their defaults, which are therefore a part of the format."""
        return SNAPSHOT_FORMAT.dump_json(self, exclude_defaults=True)


SNAPSHOT_FORMAT: Final = TypeAdapter(Snapshot)


def decode_snapshot(content: bytes | None) -> Snapshot | None:
    """Read what the journal has stored. Return None if that is nothing, or unreadable."""
    try:
        return None if content is None else SNAPSHOT_FORMAT.validate_json(zlib.decompress(content))
    except (zlib.error, ValidationError) as error:
        _log.error("alarms_snapshot_unreadable", reason=str(error)[:300], action="starting from the recent events")
        return None
