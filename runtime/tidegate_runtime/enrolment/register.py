"""Who has joined and who is revoked, as the stream `tidegate.sites` says; bridges and core nodes each read it whole.

A record is `{"statement": ...}`, with `"key"`, a fingerprint, where a token was used. The stream gives all readers one
order, so of two keys that use one token at two bridges at once, everybody knows which was first. Records count by the
authority's signature, not by who wrote them.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import structlog
from cryptography import x509

from tidegate_runtime.enrolment import SITES_STREAM
from tidegate_runtime.enrolment.signing import Statement, read_pem
from tidegate_runtime.tls.certificates import Revocations
from tidegate_wire.errors import RefusedError, UnreachableError
from tidegate_wire.identifiers import Offset
from tidegate_wire.records import BatchError, TornBatch, check_batch, iter_batches, read_records

_log = structlog.get_logger()


class Register:
    """What was read so far; reading a record twice changes nothing."""

    def __init__(self, authorities: Path, revoked: Revocations) -> None:
        self._authorities = authorities
        self.revoked = revoked
        self.position = Offset(0)
        self.keys: dict[str, str] = {}
        """By a token's nonce, the fingerprint of the key that used it first."""
        self.joined: dict[str, int] = {}
        """By site or enrolled device, when its newest certificate begins."""
        self.removed: set[str] = set()
        self._for_edges: dict[str, dict[str, int]] = {}
        """Revocations that an edge has to know, by site; those for all edges under the empty name."""

    def revoked_at(self, site: str) -> dict[str, int]:
        """Its own devices, and certificates made by hand. Other sites never open an edge, so its link is spared."""
        return self._for_edges.get("", {}) | self._for_edges.get(site, {})

    def read(self, batches: bytes | memoryview) -> bool:
        """Take in what was fetched from `position`; whether that moved.

        Raises:
            ConfigError: the authorities can't be read.
            UnreachableError: these are no record batches.
        """
        before = self.position
        authorities = read_pem(self._authorities) if batches else []
        try:
            with suppress(TornBatch):  # an answer may end inside one
                for batch in iter_batches(batches):
                    header = check_batch(batch)
                    for record in () if header.is_control else read_records(batch):
                        self._take(record.value or b"", authorities)
                    self.position = Offset(header.last_offset + 1)
        except BatchError as error:
            raise UnreachableError(f"{SITES_STREAM} can't be read: {error}") from error
        return self.position > before

    def _take(self, value: bytes, authorities: Sequence[x509.Certificate]) -> None:
        try:
            fields = json.loads(value)
            statement = Statement.verified(str(fields["statement"]), authorities)
        except (ValueError, KeyError, TypeError, RecursionError, RefusedError) as error:
            _log.warning("site_record_passed_over", offset=self.position, reason=str(error))
            return
        name, starts_s = statement.name, statement.starts_s
        if statement.kind in ("join", "enrol"):
            self.keys.setdefault(statement.nonce, str(fields.get("key")))
            self.joined[name] = max(starts_s, self.joined.get(name, 0))
            if not self.revoked.has(name, starts_s):
                self.removed.discard(name)
        elif statement.kind in ("revoke", "remove"):
            self._revoke(name, starts_s)
        if statement.kind == "remove":
            self._revoke(f"{name}/", starts_s)
            if starts_s >= self.joined.get(name, 0):
                self.removed.add(name)

    def _revoke(self, name: str, until_s: int) -> None:
        self.revoked.add({name: until_s})
        if (site := name.rpartition("/")[0]) or name not in self.joined:
            self._for_edges.setdefault(site, {})[name] = self.revoked.until_s[name]
