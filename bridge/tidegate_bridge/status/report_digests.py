"""Lets a bridge skip the records of `tidegate.edges` that have no news for it. No I/O.

A bridge needs only a few fields of its own sites' status reports, and the reconciler of all sites'. Those fields rarely
change. The bridge that writes a report has decoded it anyway, and puts a digest of them into a header. A record with
the same headers as the site's previous record need not be decoded.
"""

from collections import defaultdict, deque
from collections.abc import Iterable, Iterator
from hashlib import blake2b
from itertools import chain
from typing import Final

from tidegate_bridge.status.edge_roster import put_bounded
from tidegate_runtime.desired.judgement import Reported
from tidegate_wire.records import Record
from tidegate_wire.uplink.status_report import StatusReport, UplinkMessageError
from tidegate_wire.uplink.topics import is_edge_id

HEADER: Final = b"digest-1"
"""When bridges need a further field, the header needs a new name, because older bridges' digests don't cover it."""


def last_two_of_each(records: Iterable[Record]) -> Iterator[Record]:
    """Yield each edge's last two records. They are enough, and a stream that was not compacted yet has thousands."""
    last: defaultdict[bytes | None, deque[Record]] = defaultdict(lambda: deque(maxlen=2))
    for record in records:
        last[record.key].append(record)
    return chain.from_iterable(last.values())


def edge_of(record: Record) -> str:
    """Return the edge that a record is about. Raises `UplinkMessageError` if its key is no edge id."""
    if not is_edge_id(edge := (record.key or b"").decode(errors="replace")):
        raise UplinkMessageError("the key is not an edge id")
    return edge


def decode_record(edge: str, record: Record) -> StatusReport | None:
    """Return a record's report without its devices, or None for a tombstone. Raises `UplinkMessageError`."""
    if record.value is None:
        return None
    if (report := StatusReport.decode(record.value, with_devices=False)).edge != edge:
        raise UplinkMessageError("the status report names another edge than its key does")
    return report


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
            self.forget(edge)

    def forget(self, edge: str) -> None:
        """Make the edge's next record count as news."""
        self._decoded.pop(edge, None)

    def is_unchanged(self, edge: str, record: Record) -> bool:
        """Return whether the record only shows that the edge is still online, at the same bridge."""
        return record.value is not None and self._decoded.get(edge) == hash(tuple(record.headers))
