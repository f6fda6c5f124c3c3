"""Holds the site list, which records the sites and devices that have joined and the names that are revoked.

The list is a set of records that only grows. Each record holds a statement that the CA has signed, so it can be copied
between the stream `tidegate.sites`, the CA's folder and a bridge's disk, in any order.

A `version` record states that the cluster had every record of the CA's folder at a certain time. Only the newest one
matters. A cluster whose version is older than one that the CA has signed may lack revocations.

Machines that choose their own names need four more kinds of statements:

    reusable   a token. With a key and a site, the record is a machine's claim. The first claim of a name counts.
               If the token is revoked before the claim is approved, the name and the key are free for another claim.
    approve    admits the claim of the key in its nonce, if the token requires approval
    reserve    a name that the CA's folder has given out, and that no machine may claim. With the nonce
               `REQUIRES_LOGIN`, the site has device passwords, which an earlier token does not reflect.
    replace    lets one machine claim a site that exists. With a key, the record is that machine's join.

A replacement whose token requires approval first applies, with a `reusable` record that names the replacement in
`replaces_s`. That record gives the machine nothing. Once its key is approved, a bridge writes the machine's join.
"""

import base64
import json
import os
import sys
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, NamedTuple

from cryptography import x509

from tidegate_runtime.enrolment.signing import Statement
from tidegate_runtime.enrolment.tokens import REQUIRES_LOGIN, REVOKED_TOKEN, is_claimable, token_id
from tidegate_runtime.files import sync_folder
from tidegate_runtime.tls.certificates import Revocations
from tidegate_wire.errors import ConfigError, RefusedError

JOINS: Final = ("join", "enrol")
SERVERS: Final = ("node", "bridge")
"""The tokens of core nodes and bridges. The list only records that they are used."""
REVOCATIONS: Final = ("revoke", "remove")
CLAIMS: Final = ("reusable", "approve", "reserve", "replace")
RECORD_BYTES_MAX: Final = 16 * 1024
"""Twice the size of the largest request that a bridge accepts."""
SETTINGS_BYTES_MAX: Final = 1_200
"""The limit for a record's settings. With the longest token, the record still fits in a request to a bridge."""

_JOIN_STARTS: Final = tuple(
    b'{"statement": "' + base64.urlsafe_b64encode(f'{{"kind":"{kind}","'.encode()[:15]) for kind in (*JOINS, "reusable")
)
"""How the encoded records of joins and claims begin. Fifteen bytes are whole characters in base64."""


def settings_fit(settings: object) -> bool:
    """Whether a value may be a record's settings. A request holds the record as a string, so it is encoded twice."""
    return isinstance(settings, dict) and len(json.dumps(json.dumps(settings))) <= SETTINGS_BYTES_MAX


class SiteRecord(NamedTuple):
    """A signed statement. For a token, `key` is the fingerprint of the public key that used it."""

    statement: Statement
    signed: str
    key: str | None = None
    site: str = ""
    """For a reusable token, the name that the key's machine has chosen."""
    settings: Mapping[str, Any] | None = None
    """The settings with which the machine has joined, or those for the machine that a `replace` admits.

    The CA does not sign them. A setting whose value stays at the site has the value None.
    """
    used_s: int = 0
    """When a bridge first got the settings of a one-time token (Unix time)."""
    replaces_s: int = 0
    """For a machine that applies to replace a site, the start time of that replacement."""

    @classmethod
    def decode(cls, value: bytes | str, authorities: Sequence[x509.Certificate] | None) -> SiteRecord:
        """Read a record. With `authorities` None, the signature is not verified.

        Raises:
            RefusedError: it is not a record, or none of the CAs has signed it.
        """
        if len(value) > RECORD_BYTES_MAX:
            raise RefusedError(f"a record of the site list has at most {RECORD_BYTES_MAX:,} bytes")
        return cls._parse(value, authorities)

    @classmethod
    def _parse(cls, value: bytes | str, authorities: Sequence[x509.Certificate] | None) -> SiteRecord:
        try:
            fields = json.loads(value)
            signed, key, site = fields["statement"], fields.get("key"), fields.get("site", "")
        except (ValueError, KeyError, TypeError, RecursionError) as error:
            raise RefusedError("this is not a record of the site list") from error
        if not isinstance(signed, str) or not isinstance(key, str | None) or not isinstance(site, str):
            raise RefusedError("this is not a record of the site list")
        statement = Statement.unverified(signed) if authorities is None else Statement.verified(signed, authorities)
        settings = fields["settings"] if isinstance(fields.get("settings"), dict) else None
        used_s = fields["used_s"] if isinstance(fields.get("used_s"), int) else 0
        if statement.kind == "reusable":  # all sites of a token share its text
            replaces_s = fields["replaces_s"] if isinstance(fields.get("replaces_s"), int) else 0
            return cls(statement, sys.intern(signed), key, site, settings, used_s, replaces_s)
        return cls(statement, signed, key, "", settings, used_s)

    def encode(self) -> str:
        """Return one line of JSON."""
        fields: dict[str, object] = {"statement": self.signed, "key": self.key, "site": self.site or None}
        fields |= {"settings": self.settings, "used_s": self.used_s or None, "replaces_s": self.replaces_s or None}
        return json.dumps({name: value for name, value in fields.items() if value is not None})

    @property
    def name(self) -> str:
        """The name that the record is about."""
        return self.site or self.statement.name

    @property
    def identity(self) -> str:
        """A key that is equal for equivalent records. The signed text is no such key: a signature can be re-encoded."""
        statement = self.statement
        identity = f"{statement.kind} {self.name} {statement.starts_s} {statement.nonce}"
        if self.replaces_s:
            identity += f" {self.replaces_s}"
        return f"{identity} {self.key}" if statement.kind in CLAIMS else identity


class _Joins(Mapping[tuple[str, int], SiteRecord]):
    """Decodes a join when it is needed. A bridge needs few of them, and has their text anyway."""

    def __init__(self) -> None:
        self.encoded: dict[tuple[str, int], str] = {}

    def __getitem__(self, key: tuple[str, int]) -> SiteRecord:
        record = SiteRecord._parse(self.encoded[key], None)
        if record.statement.kind in CLAIMS:
            return record._replace(statement=replace(record.statement, kind="join", name=record.name))
        return record

    def __iter__(self) -> Iterator[tuple[str, int]]:
        return iter(self.encoded)

    def __len__(self) -> int:
        return len(self.encoded)


class SiteList:
    """A set of records, and the state derived from them. Adding a record twice changes nothing.

    Its strings are interned, because a bridge has two lists that are nearly always equal.
    """

    def __init__(self) -> None:
        self.records: dict[str, str] = {}
        """Joins and revocations, encoded, by their identity, in the order of their arrival."""
        self.version: SiteRecord | None = None
        self.keys: dict[str, str | None] = {}
        """By a token's nonce, the fingerprint of the key that used the token first."""
        self.joined: dict[str, int] = {}
        """The start time of the newest certificate, by site or enrolled device."""
        self.joins = _Joins()
        """The join of each certificate, by its name and start time."""
        self.revoked = Revocations()
        self.removed: set[str] = set()
        self.tokens: dict[str, SiteRecord] = {}
        """The reusable tokens, by their nonce."""
        self.uses: Counter[str] = Counter()
        self.claims: dict[str, SiteRecord] = {}
        """By a key's fingerprint, the record with which a reusable token has given that key a site."""
        self.applications: dict[str, SiteRecord] = {}
        """By a key's fingerprint, the record with which that key has asked for approval to replace a site."""
        self.claimed: set[str] = set()
        """The names that have joined, or that wait for approval, case-folded."""
        self.join_addresses: set[str] = set()
        """The bridges that the listed tokens name."""
        self._joined_sites = 0
        self._unapproved: dict[str, SiteRecord] = {}
        """The claims that have not led to a join, by their site."""
        self._reserved: set[str] = set()
        self._requires_login_s: dict[str, int] = {}
        self._approved: set[tuple[str, str]] = set()
        self._replacements: dict[str, SiteRecord] = {}
        self._for_edges: dict[str, dict[str, int]] = {}
        """Revocations that an edge has to know, by site. Those for all edges are under the empty name."""

    @property
    def version_s(self) -> int:
        """The time of the newest version, or 0."""
        return 0 if self.version is None else self.version.statement.starts_s

    @property
    def site_count(self) -> int:
        """The sites that count towards the gateway's limit: those that wait, or have joined and are not removed."""
        removed = sum(name in self.joined and "/" not in name for name in self.removed)
        return self._joined_sites - removed + sum(not self.is_counted(site) for site in self.waiting())

    def is_counted(self, site: str) -> bool:
        """Whether the site has joined and is not removed, so that a new machine for it needs no room."""
        return site in self.joined and site not in self.removed

    def lacks(self, record: SiteRecord) -> bool:
        """Whether adding the record would change the list."""
        if record.statement.kind == "version":
            return record.statement.starts_s > self.version_s
        is_listed = record.statement.kind in (*JOINS, *SERVERS, *REVOCATIONS, *CLAIMS)
        return is_listed and record.identity not in self.records

    def add(self, record: SiteRecord) -> bool:
        """Add a record, and return whether it was new."""
        if not self.lacks(record):
            return False
        kind, name, starts_s = record.statement.kind, record.statement.name, record.statement.starts_s
        if kind == "version":
            self.version = record
            return True
        encoded = self.records[sys.intern(record.identity)] = sys.intern(record.encode())
        if record.statement.join:
            self.join_addresses.add(record.statement.join)
        if kind in SERVERS or kind in JOINS:
            self.keys.setdefault(sys.intern(record.statement.nonce), record.key and sys.intern(record.key))
        if kind in JOINS:
            self._join(record, encoded)
        elif kind in CLAIMS:
            self._take_claim(record)
        elif kind in REVOCATIONS:
            self._revoke(name, starts_s)
        if kind == "remove":
            self._revoke(f"{name}/", starts_s)
            if starts_s >= self.joined.get(name, 0):
                self.removed.add(name)
        return True

    def has_other_signature(self, record: SiteRecord) -> bool:
        """Whether the list has this record with another signature, as after a new CA has signed it again."""
        before = self.records.get(record.identity)
        return before not in (None, record.encode()) and json.loads(str(before)).get("key") == record.key

    def replace_signature(self, record: SiteRecord) -> bool:
        """Take a record that a new CA has signed again in place of the old one, and return whether it differed."""
        if not self.has_other_signature(record):
            return False
        encoded = self.records[record.identity] = sys.intern(record.encode())
        if self.corrects_settings(record):
            self.joins.encoded[record.name, record.statement.starts_s] = encoded
        if record.statement.kind == "reusable" and record.key is None:  # each claim copies this signature
            self.tokens[record.statement.nonce] = record
        return True

    def corrects_settings(self, record: SiteRecord) -> bool:
        """Whether the list has this join with other settings, because its machine has repeated `edge join`."""
        before = None if record.settings is None else self.joins.get((record.name, record.statement.starts_s))
        return before is not None and record.settings != before.settings and before[:3] == record[:3]

    def settings_for(self, token: Statement) -> Mapping[str, Any]:
        """Return the settings that `site replace` has left for the machine with this token."""
        opened = self._replacements.get(token.name.casefold())
        return (opened.settings or {}) if opened and opened.statement.nonce == token.nonce else {}

    def add_unverified(self, values: Iterable[bytes | str]) -> int:
        """Add records without verifying their signatures, and return how many values were not records."""
        unreadable = 0
        for value in values:
            try:
                record = SiteRecord.decode(value, None)
                if not SiteList.add(self, record):
                    SiteList.replace_signature(self, record)
            except RefusedError:
                unreadable += 1
        return unreadable

    def missing_from(self, other: SiteList) -> list[SiteRecord]:
        """The joins and revocations of this list that `other` lacks."""
        return self.other_than(other.records)

    def other_than(self, identities: Container[str]) -> list[SiteRecord]:
        """The joins and revocations of this list, except for those with these identities."""
        return [SiteRecord.decode(value, None) for key, value in self.records.items() if key not in identities]

    def is_revoked(self, name: str) -> bool:
        """Whether the name was revoked and has not joined again since."""
        return (name in self.revoked.until_s or "/" in name) and self.revoked.has(name, self.joined.get(name, 0))

    def revoked_at(self, site: str) -> dict[str, int]:
        """The revocations that a site's edge needs: those of its devices, and of certificates issued by hand."""
        return self._for_edges.get("", {}) | self._for_edges.get(site, {})

    def has_name(self, name: str) -> bool:
        """Whether the name, in any letter case, has joined, waits for approval, is reserved or was revoked."""
        return self._is_claimed(name.casefold()) or name.casefold() in self._reserved

    def requires_login(self, site: str) -> bool:
        """Whether the site has got a device password, and has not been removed since."""
        return site in self._requires_login_s and not self.revoked.has(f"{site}/", self._requires_login_s[site])

    def is_token_revoked(self, token: Statement) -> bool:
        """Whether a reusable token was revoked."""
        return REVOKED_TOKEN + token_id(token) in self.revoked.until_s

    def valid_tokens(self, now_s: float) -> list[Statement]:
        """Return the reusable tokens that are neither expired nor revoked. Even a used-up one can replace a site."""
        tokens = (one.statement for one in self.tokens.values())
        return [one for one in tokens if one.expires_s >= now_s and not self.is_token_revoked(one)]

    def waiting(self) -> dict[str, str]:
        """Return the sites that wait for approval, each with its key's fingerprint."""
        return {one.site: str(one.key) for one in self._undecided() if not self.is_rejected(one)}

    def rejected(self) -> dict[str, str]:
        """Return the sites whose token was revoked while they waited for approval, each with that token's id."""
        return {one.site: token_id(one.statement) for one in self._undecided() if self.is_rejected(one)}

    def is_rejected(self, claim: SiteRecord) -> bool:
        """Whether a claim has not been approved, and its token is revoked."""
        token = claim.statement
        return token.approve and not self.is_approved(claim) and self.is_token_revoked(token)

    def is_approved(self, claim: SiteRecord) -> bool:
        """Whether the operator has approved this key for this site."""
        return (claim.site, claim.key) in self._approved

    def token_of(self, site: str) -> SiteRecord | None:
        """Return the reusable token with which a site has joined, unless it has joined with a one-time token since."""
        for starts_s in sorted((starts_s for name, starts_s in self.joins if name == site), reverse=True):
            joined = SiteRecord._parse(self.joins.encoded[site, starts_s], None).statement
            if joined.kind != "replace":  # such a join is made with the token of the join before it
                return self.tokens.get(joined.nonce) if joined.kind == "reusable" else None
        return None

    def applicants(self) -> dict[str, SiteRecord]:
        """Return the first application for each open replacement, by site. It outlasts the replacement's expiry."""
        first: dict[str, SiteRecord] = {}
        for one in self.applications.values():
            if (opened := self.open_replacement(one.site, 0)) and opened.statement.starts_s == one.replaces_s:
                first.setdefault(one.site, one)
        return first

    def open_replacement(self, site: str, now_s: float) -> SiteRecord | None:
        """Return the record that lets a new machine become this site, if none has done so yet."""
        if (record := self._replacements.get(site.casefold())) is None:
            return None
        opened = record.statement
        is_used = self.joined.get(opened.name, 0) >= opened.starts_s
        return None if is_used or opened.expires_s < now_s or self.revoked.has(opened.name, opened.starts_s) else record

    def _undecided(self) -> Iterator[SiteRecord]:
        yield from (one for site, one in self._unapproved.items() if site not in self.revoked.until_s)
        yield from (one for one in self.applicants().values() if not self.is_approved(one))

    def _is_claimed(self, site: str) -> bool:
        holder = self._unapproved.get(site)
        return site in self.claimed and not (holder and self.is_rejected(holder))

    def _join(self, record: SiteRecord, encoded: str = "") -> None:
        name, starts_s = sys.intern(record.name), record.statement.starts_s
        self.joins.encoded.setdefault((name, starts_s), encoded or sys.intern(record.encode()))
        self._joined_sites += name not in self.joined and "/" not in name
        self.joined[name] = max(starts_s, self.joined.get(name, 0))
        self.claimed.add(sys.intern(name.casefold()))
        self._drop_if_rejected(self._unapproved.pop(name.casefold(), None))
        if name in self.removed and not self.revoked.has(name, starts_s):
            self.removed.discard(name)

    def _take_claim(self, record: SiteRecord) -> None:
        statement, name, key = record.statement, record.name, record.key
        if statement.kind == "reserve":
            self._reserved.add(name.casefold())
            if statement.nonce == REQUIRES_LOGIN:
                self._requires_login_s[name] = max(statement.starts_s, self._requires_login_s.get(name, 0))
        elif statement.kind == "approve":
            self._approved.add((name, statement.nonce))
            if (claim := self.claims.get(statement.nonce)) and claim.site == name:
                self._join(claim)
        elif statement.kind == "replace" and key is None:
            both = record, self._replacements.get(name.casefold(), record)
            self._replacements[name.casefold()] = max(both, key=lambda one: one.statement.starts_s)
        elif key is None:
            self.tokens.setdefault(statement.nonce, record)
        elif statement.kind == "replace":
            if self.keys.setdefault(statement.nonce, key) == key:
                self._drop_if_rejected(self.claims.get(key))
                self.claims.setdefault(key, record)
                self._join(record)
        elif record.replaces_s:
            self.applications.setdefault(key, record)
        elif self._wins(record, key):
            self._drop_if_rejected(self.claims.get(key))
            self._drop_if_rejected(self._unapproved.get(name))
            self.claims[key] = self._unapproved[name] = record
            self.claimed.add(name)
            self.uses[statement.nonce] += 1
            if not statement.approve or (name, key) in self._approved:
                self._join(record)

    def _wins(self, claim: SiteRecord, key: str) -> bool:
        """A bridge checks whether the claim is revoked or reserved, because copies get those records in any order."""
        is_free = not self._is_claimed(claim.site) and (key not in self.claims or self.is_rejected(self.claims[key]))
        return is_free and is_claimable(claim.site) and self.uses[claim.statement.nonce] < claim.statement.uses

    def _drop_if_rejected(self, claim: SiteRecord | None) -> None:
        if claim is None or not self.is_rejected(claim):
            return
        self.claims.pop(str(claim.key), None)
        if self._unapproved.get(claim.site) is claim:
            del self._unapproved[claim.site]
            self.claimed.remove(claim.site)

    def _revoke(self, name: str, until_s: int) -> None:
        self.revoked.add({name: until_s})
        self._reserved.add(name.casefold())
        if name.startswith(REVOKED_TOKEN):
            return
        if (site := name.rpartition("/")[0]) or name not in self.joined:
            self._for_edges.setdefault(site, {})[name] = self.revoked.until_s[name]


def read_revocations(path: Path) -> Revocations:
    """Return the revocations in a `StoredSiteList`'s file, without decoding its joins. Raises `ConfigError`."""
    listed = SiteList()
    listed.add_unverified(line for line in _lines_of(path) if not line.startswith(_JOIN_STARTS))
    return listed.revoked


def _lines_of(path: Path) -> Iterator[bytes]:
    try:
        with path.open("rb") as file:
            yield from filter(None, (line.rstrip(b"\r\n") for line in file))
    except FileNotFoundError:
        return
    except OSError as error:
        raise ConfigError(f"the site list {path} can't be read: {error.strerror}") from error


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
        self.damaged_lines = self.add_unverified(_lines_of(path))

    @property
    def is_saved(self) -> bool:
        """Whether the file has every record."""
        return not self._unsaved

    def add(self, record: SiteRecord) -> bool:
        """Add a record in memory; `save` writes it."""
        if is_new := super().add(record):
            self._unsaved.append(self.records.get(record.identity) or record.encode())
        return is_new

    def replace_signature(self, record: SiteRecord) -> bool:
        """Replace a record in memory; `save` writes it."""
        if differed := super().replace_signature(record):
            self._unsaved.append(record.encode())
        return differed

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
            line_end = b"\n" if is_torn else b""
            file.write(line_end + "".join(f"{line}\n" for line in lines).encode())
            file.flush()
            os.fsync(file.fileno())
        if not size_bytes:
            sync_folder(self.path.parent)
        del self._unsaved[: len(lines)]
