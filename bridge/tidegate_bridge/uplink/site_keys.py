"""Puts the site into the record keys of the streams that the setting `site_key_streams` names. No I/O.

The bridge does this, and not the edge, so that it holds for every site at once and no site can choose its prefix
(ADR 0064). A batch keeps its producer, sequences and partition, so the cluster still recognises a retransmission.
"""

from collections.abc import Generator
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Final

from tidegate_wire.records import encode_headers
from tidegate_wire.records.varint import decode_varint, encode_varint
from tidegate_wire.uplink.event import SITE_KEY_HEADER

_HEADER: Final = encode_headers([(SITE_KEY_HEADER[0].encode(), SITE_KEY_HEADER[1])])[1:]
_STEP_RECORDS: Final = 512


@dataclass(frozen=True, slots=True)
class SiteKeys:
    """Which streams have site keys, and how large the records of one batch may become."""

    patterns: tuple[str, ...]
    records_bytes_max: int

    def applies_to(self, stream: str) -> bool:
        """Tidegate's own streams never match, because their keys already name the site."""
        if not self.patterns or stream.startswith("tidegate."):
            return False
        return any(fnmatchcase(stream, pattern) for pattern in self.patterns)

    def rewrite(self, edge: str, records: bytes) -> Generator[None, None, bytes | None]:
        """Return checked records with site keys, or None if several records become too large for one batch."""
        prefix, rewritten = f"{edge}/".encode(), bytearray()
        end = count = 0
        while end < len(records):
            size_bytes, start = decode_varint(records, end)
            end, at = start + size_bytes, start + 1
            while records[at] > 0x7F:  # the timestamp delta
                at += 1
            at += 1
            while records[at] > 0x7F:  # the offset delta
                at += 1
            key_bytes, key_at = decode_varint(records, at + 1)
            key_bytes += key_bytes < 0  # a null key counts as empty
            value_bytes, value_at = decode_varint(records, key_at + key_bytes)
            headers, headers_at = decode_varint(records, value_at + value_bytes)
            parts = (
                records[start : at + 1],
                encode_varint(len(prefix) + key_bytes),
                prefix,
                records[key_at : value_at + value_bytes],
                encode_varint(headers + 1),
                _HEADER,
                records[headers_at:end],
            )
            record = b"".join(parts)
            rewritten += encode_varint(len(record))
            rewritten += record
            count += 1
            if len(rewritten) > self.records_bytes_max and count > 1:
                return None
            if count % _STEP_RECORDS == 0:
                yield
        return bytes(rewritten)


NO_SITE_KEYS: Final = SiteKeys((), 0)
