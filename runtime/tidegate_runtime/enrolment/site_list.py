"""Holds the site list, which records the sites and devices that have joined and the names that are revoked.

The list is a set of records that only grows. Each record holds a statement that the CA has signed, so it can be copied
between the stream `tidegate.sites`, the CA's folder and a bridge's disk, in any order.

A `version` record states that the cluster had every record of the CA's folder at a certain time. Only the newest one
matters. A cluster whose version is older than one that the CA has signed may lack revocations.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from cryptography import x509

from tidegate_runtime.enrolment.signing import Statement
from tidegate_runtime.tls.certificates import Revocations
from tidegate_wire.errors import ConfigError, RefusedError

JOINS: Final = ("join", "enrol")
SERVERS: Final = ("node", "bridge")
"""The tokens of core nodes and bridges. The list only records that they are used."""
REVOCATIONS: Final = ("revoke", "remove")
RECORD_BYTES_MAX: Final = 16 * 1024
"""Twice the size of the largest request that a bridge accepts."""


class SiteRecord(NamedTuple):
    """A signed statement. For a token, `key` is the fingerprint of the public key that used it."""

    statement: Statement
    signed: str
    key: str | None = None

    @classmethod
    def decode(cls, value: bytes | str, authorities: Sequence[x509.Certificate] | None) -> SiteRecord:
        """Read a record. With `authorities` None, the signature is not verified.

        Raises:
            RefusedError: it is not a record, or none of the CAs has signed it.
        """
        if len(value) > RECORD_BYTES_MAX:
            raise RefusedError(f"a record of the site list has at most {RECORD_BYTES_MAX:,} bytes")
        try:
            fields = json.loads(value)
            signed, key = fields["statement"], fields.get("key")
        except (ValueError, KeyError, TypeError, RecursionError) as error:
            raise RefusedError("this is not a record of the site list") from error
        if not isinstance(signed, str) or not isinstance(key, str | None):
            raise RefusedError("this is not a record of the site list")
        statement = Statement.unverified(signed) if authorities is None else Statement.verified(signed, authorities)
        return cls(statement, signed, key)

    def encode(self) -> str:
        """Return one line of JSON."""
        return json.dumps({"statement": self.signed} | ({} if self.key is None else {"key": self.key}))

    @property
    def identity(self) -> str:
        """A key that is equal for equivalent records. The signed text is no such key: a signature can be re-encoded."""
        statement = self.statement
        return f"{statement.kind} {statement.name} {statement.starts_s} {statement.nonce}"


class SiteList:
    """A set of records, and the state derived from them. Adding a record twice changes nothing."""

    def __init__(self) -> None:
        self.records: dict[str, str] = {}
        """Joins and revocations, encoded, by their identity, in the order of their arrival."""
        self.version: SiteRecord | None = None
        self.keys: dict[str, str | None] = {}
        """By a token's nonce, the fingerprint of the key that used the token first."""
        self.joined: dict[str, int] = {}
        """The start time of the newest certificate, by site or enrolled device."""
        self.revoked = Revocations()
        self.removed: set[str] = set()
        self._for_edges: dict[str, dict[str, int]] = {}
        """Revocations that an edge has to know, by site. Those for all edges are under the empty name."""

    @property
    def version_s(self) -> int:
        """The time of the newest version, or 0."""
        return 0 if self.version is None else self.version.statement.starts_s

    def lacks(self, record: SiteRecord) -> bool:
        """Whether adding the record would change the list."""
        if record.statement.kind == "version":
            return record.statement.starts_s > self.version_s
        return record.statement.kind in (*JOINS, *SERVERS, *REVOCATIONS) and record.identity not in self.records

    def add(self, record: SiteRecord) -> bool:
        """Add a record, and return whether it was new."""
        if not self.lacks(record):
            return False
        kind, name, starts_s = record.statement.kind, record.statement.name, record.statement.starts_s
        if kind == "version":
            self.version = record
            return True
        self.records[record.identity] = record.encode()
        if kind in SERVERS:
            self.keys.setdefault(record.statement.nonce, record.key)
            return True
        if kind in JOINS:
            self.keys.setdefault(record.statement.nonce, record.key)
            self.joined[name] = max(starts_s, self.joined.get(name, 0))
            if not self.revoked.has(name, starts_s):
                self.removed.discard(name)
            return True
        self._revoke(name, starts_s)
        if kind == "remove":
            self._revoke(f"{name}/", starts_s)
            if starts_s >= self.joined.get(name, 0):
                self.removed.add(name)
        return True

    def add_unverified(self, values: Iterable[bytes | str]) -> int:
        """Add records without verifying their signatures, and return how many values were not records."""
        unreadable = 0
        for value in values:
            try:
                SiteList.add(self, SiteRecord.decode(value, None))
            except RefusedError:
                unreadable += 1
        return unreadable

    def missing_from(self, other: SiteList) -> list[SiteRecord]:
        """The joins and revocations of this list that `other` lacks."""
        return [SiteRecord.decode(value, None) for key, value in self.records.items() if key not in other.records]

    def is_revoked(self, name: str) -> bool:
        """Whether the name was revoked and has not joined again since."""
        return self.revoked.has(name, self.joined.get(name, 0))

    def revoked_at(self, site: str) -> dict[str, int]:
        """The revocations that a site's edge needs: those of its devices, and of certificates issued by hand."""
        return self._for_edges.get("", {}) | self._for_edges.get(site, {})

    def _revoke(self, name: str, until_s: int) -> None:
        self.revoked.add({name: until_s})
        if (site := name.rpartition("/")[0]) or name not in self.joined:
            self._for_edges.setdefault(site, {})[name] = self.revoked.until_s[name]


class StoredSiteList(SiteList):
    """A site list in an append-only file, one record a line. The file is private, because it holds used tokens."""

    def __init__(self, path: Path) -> None:
        """Read the file if it exists. Damaged lines, such as one that a power cut truncated, are skipped.

        Raises:
            ConfigError: the file exists and can't be read.
        """
        super().__init__()
        self.path = path
        self._unsaved: list[str] = []
        try:
            content = path.read_bytes()
        except FileNotFoundError:
            content = b""
        except OSError as error:
            raise ConfigError(f"the site list {path} can't be read: {error.strerror}") from error
        self.damaged_lines = self.add_unverified(filter(None, content.splitlines()))

    @property
    def is_saved(self) -> bool:
        """Whether the file has every record."""
        return not self._unsaved

    def add(self, record: SiteRecord) -> bool:
        """Add a record in memory; `save` writes it."""
        if is_new := super().add(record):
            self._unsaved.append(record.encode())
        return is_new

    def save(self) -> None:
        """Append the new records and sync the file.

        Raises:
            OSError: the file can't be written; the next call tries the same records again.
        """
        if not (lines := self._unsaved[:]):
            return
        with os.fdopen(os.open(self.path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600), "ab") as file:
            size_bytes = os.fstat(file.fileno()).st_size
            is_torn = size_bytes > 0 and os.pread(file.fileno(), 1, size_bytes - 1) != b"\n"
            file.write(b"\n" * is_torn + "".join(f"{line}\n" for line in lines).encode())
            file.flush()
            os.fsync(file.fileno())
        if not size_bytes:
            directory = os.open(self.path.parent, os.O_RDONLY)
            try:
                os.fsync(directory)
            finally:
                os.close(directory)
        del self._unsaved[: len(lines)]
