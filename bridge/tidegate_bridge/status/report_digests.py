"""Lets a bridge skip the records of `tidegate.edges` that have no news for it. No I/O.

Every bridge reads all sites' status reports, but needs only a few of their fields, which rarely change. The bridge
that writes a report has decoded it anyway, and puts a digest of those fields into a header. A record with the same
headers as the site's previous record need not be decoded.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final

from tidegate_bridge.status.edge_roster import put_bounded
from tidegate_runtime.desired.judgement import Reported
from tidegate_wire.records import Record
from tidegate_wire.uplink.status_report import StatusReport

HEADER: Final = b"digest-1"
"""When bridges need a further field, the header needs a new name, because older bridges' digests don't cover it."""


class ReportDigests:
    """Remembers what was last queued, and what was last decoded, for each edge."""

    def __init__(self) -> None:
        self._queued: dict[str, tuple[int, bytes]] = {}
        self._decoded: dict[str, int] = {}

    def queued(self, report: StatusReport, payload: bytes) -> None:
        """Take a report that this bridge is going to write. A last will gets no digest."""
        if report.online:
            streams = [stream.name for stream in report.streams]
            fields = *Reported().after(report), report.started_ms, report.address, streams
            digest = blake2b(repr(fields).encode(), digest_size=8).hexdigest().encode()
            put_bounded(self._queued, report.edge, (hash(payload), digest))

    def headers(self, edge: str, payload: bytes | None) -> list[tuple[bytes, bytes]]:
        """Return the header for a record, unless its payload has been amended or superseded since it was queued."""
        queued = self._queued.get(edge)
        return [(HEADER, queued[1])] if queued and queued[0] == hash(payload) else []

    def decoded(self, edge: str, record: Record) -> None:
        """Take a record that this bridge has read in full, which may be a tombstone."""
        if record.value is not None and any(key == HEADER for key, _ in record.headers):
            put_bounded(self._decoded, edge, hash(tuple(record.headers)))
        else:
            self._decoded.pop(edge, None)

    def is_unchanged(self, edge: str, record: Record) -> bool:
        """Return whether the record only shows that the edge is still online, at the same bridge."""
        return record.value is not None and self._decoded.get(edge) == hash(tuple(record.headers))
