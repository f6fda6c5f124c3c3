"""Gives each record of `tidegate.sites` a key of its own, so that compaction removes none (ADR 0089). No I/O.

Earlier versions use the name that a record is about as its key, so that a site's join and its revocation have the same
one. Before compaction can reach such records, they are appended again under lasting keys. Readers of every version
ignore the keys, and take a record that they already have as no change.
"""

import hashlib
from contextlib import suppress

from tidegate_runtime.enrolment.site_list import SiteRecord
from tidegate_wire.errors import RefusedError
from tidegate_wire.records import Record


def lasting_key(name: bytes, value: bytes) -> bytes:
    """Return a name followed by the value's digest. A key that is already lasting stays as it is."""
    suffix = b" " + hashlib.sha256(value).hexdigest()[:32].encode()
    return name.removesuffix(suffix) + suffix


class Uncopied:
    """Collects the records that exist only under a name. It must be given all records, in the stream's order."""

    def __init__(self) -> None:
        self._records: dict[tuple[str, str | None], tuple[str, bytes]] = {}

    def take(self, record: Record) -> None:
        """Take the stream's next record. It replaces an earlier form of itself, as it does for the readers."""
        if (value := record.value) is None:
            return
        with suppress(RefusedError):
            read = SiteRecord.decode(value, None)
            key = lasting_key(record.key or b"", value)
            if key == record.key:
                self._records.pop((read.identity, read.key), None)
            else:
                self._records[read.identity, read.key] = key.decode(errors="replace"), value

    def copies(self) -> dict[str, bytes]:
        """Return the keys and values to append, in order."""
        return dict(self._records.values())
