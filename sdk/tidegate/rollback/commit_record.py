"""Defines what a consumer stores in the metadata of its group's committed offsets. It does no I/O.

The group's offsets are rolled back together with the cluster, so they show how far the old and the new history agree.
"""

import json
from typing import Final, NamedTuple, Self

from tidegate.checkpoint import Checkpoint, Fingerprint
from tidegate.errors import ConfigError
from tidegate.sink_report import METADATA_LENGTH_MAX, SinkReport
from tidegate_wire.uplink.json_fields import lenient_fields

_FIELD: Final = "tidegate"


class CommitRecord(NamedTuple):
    """One partition's committed offset, with evidence."""

    offset: int
    fingerprints: tuple[Fingerprint, ...] = ()
    """They reveal a commit that was in flight during a rollback, or that was backed up later than the events."""
    delivered: int | None = None
    """For a program that keeps bare offsets: it has received nothing from this offset on.

    This is stored before the program gets the events. So only a rollback can leave a kept offset ahead of it.
    """
    is_commit: bool = True
    """Otherwise the program has never committed, and the offset is only there to carry the metadata."""

    @property
    def reach(self) -> int:
        """The highest offset that the record vouches for."""
        return self.offset if self.delivered is None else self.delivered

    def encode(self, annotation: str | None) -> str:
        """Return the metadata. A sink's report gets one more field, and any other annotation stays as it is."""
        # Every third is enough, with the oldest. That one reveals a reader that has run on into a recreated stream.
        samples = (*self.fingerprints[:1], *self.fingerprints[1:][::-3][::-1])
        # A mirror copies the metadata to a cluster that has other leader epochs.
        fingerprints = tuple(one._replace(leader_epoch=None) for one in samples)
        own = [self.offset, self.delivered, self.is_commit, Checkpoint(self.reach, "", fingerprints).encode()]
        field = f'"{_FIELD}":{json.dumps(own, separators=(",", ":"))}'
        if annotation is None or (not self.is_commit and SinkReport.decode(annotation) is None):
            return f"{{{field}}}"
        if SinkReport.decode(annotation) is None:
            return annotation
        both = f"{annotation[:-1]},{field}}}"
        return both if len(both) < METADATA_LENGTH_MAX else annotation

    @classmethod
    def decode(cls, offset: int, metadata: str | None) -> Self:
        """Read a committed offset. Evidence is ignored if a tool has moved the offset and kept the metadata."""
        match lenient_fields((metadata or "").rstrip("\0").encode(errors="replace")).get(_FIELD):
            case [int(stored), int() | None as delivered, bool(is_commit), str(text), *_] if stored == offset:
                try:
                    return cls(offset, Checkpoint.decode(text).fingerprints, delivered, is_commit)
                except ConfigError:
                    return cls(offset)
        return cls(offset)
