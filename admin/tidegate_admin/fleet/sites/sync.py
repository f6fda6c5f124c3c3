"""Compares the site list in the CA's folder with a cluster's, and brings the cluster in line with the folder."""

import json
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal

from cryptography import x509

from tidegate_admin.fleet.sites.bridge_client import BridgeClient, LostRotationError, decode_closed
from tidegate_admin.trust.ca.authority import CLOCK_SLACK
from tidegate_admin.units import listing
from tidegate_runtime.enrolment import QUESTION_BYTES_MAX
from tidegate_runtime.enrolment.signing import Signer, Statement
from tidegate_runtime.enrolment.site_list import REVOCATIONS, SiteRecord, StoredSiteList
from tidegate_runtime.enrolment.tokens import token_id
from tidegate_wire.errors import RefusedError

ORDER_S: Final = 3_600
"""How long a signed request stays valid, which is also how far the clocks may differ."""

_ENVELOPE_BYTES: Final = 512
"""The part of a `sync` request that is not records."""
_NAMES_SHOWN_MAX: Final = 20
_RECORD_WORDS: Final = dict.fromkeys(REVOCATIONS, "the revocation of") | {
    "reusable": "the token",
    "approve": "the approval of",
    "reserve": "the reserved name",
    "replace": "the replacement of",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Difference:
    """What a cluster's site list lacks."""

    missing: Sequence[SiteRecord]
    closed_because: str = ""
    """Why the bridge admits no edge, if it doesn't."""
    has_lost_rotation: bool = False
    """Whether that is because the gateway was restored from before a step of a CA rotation."""
    unreadable: int = 0

    @property
    def needs_sync(self) -> bool:
        """Whether `tidegate site sync` has work to do."""
        return bool(self.missing or self.closed_because)

    def describe(self) -> str:
        """Say in one line what the cluster lacks."""
        parts = [f"the cluster's site list lacks {describe_records(self.missing)}"] if self.missing else []
        if self.closed_because:
            parts.append("the bridge admits no edge until the list is synced")
        return "; ".join(parts)

    def describe_repair(self) -> str:
        """Say in one line what a sync has done about this difference."""
        added = f"added {describe_records(self.missing)}; " if self.missing else ""
        return f"{added}it is in sync with the CA's folder, and the bridges admit edges"


def describe_records(records: Sequence[SiteRecord]) -> str:
    """Name the revocations and the joins among the records."""
    groups: dict[str, set[str]] = {"the revocation of": set(), "the join of": set()}
    for one in records:
        what = "the join of" if one.key else _RECORD_WORDS.get(one.statement.kind, "the join of")
        groups.setdefault(what, set()).add(one.name or token_id(one.statement))
    return " and ".join(f"{what} {some_names(names)}" for what, names in groups.items() if names)


def some_names(names: set[str]) -> str:
    """List names, and count those that don't fit in a line."""
    return listing(sorted(names), _NAMES_SHOWN_MAX)


def starts_now_s() -> int:
    """Return the start time of a certificate that is issued now. Revocations and versions use the same scale."""
    return int(time.time() - CLOCK_SLACK.total_seconds())


class SiteListReader:
    """Reads a cluster's site list through the bridges. Methods raise `TidegateError`."""

    def __init__(
        self,
        remembered: StoredSiteList,
        authorities: Sequence[x509.Certificate],
        bridges: BridgeClient,
        order: Callable[[Literal["list", "sync"]], str],
    ) -> None:
        """`order(kind)` returns the statement of the CA that authorizes a request."""
        self.remembered = remembered
        self._authorities, self._bridges, self._order = authorities, bridges, order

    def ask(self, what: str, order: Literal["list", "sync"], **fields: object) -> dict[str, Any]:
        """Send a request that a statement of the CA authorizes."""
        return self._bridges.ask({"ask": what, "statement": self._order(order), **fields})

    def compare(self) -> Difference:
        """Add the cluster's records to the folder's list in memory, and return what the cluster lacks.

        The bridge is shown the folder's version, so it stops admitting edges if the cluster's is older.
        """
        listed, offset, version = set[str](), 0, self.remembered.version
        identities = {value: identity for identity, value in self.remembered.records.items()}
        while True:
            page = self.ask("records", "list", offset=offset, version=version and version.signed)
            for value in [*page["records"], *filter(None, [page["version"]])]:
                if (identity := identities.get(value)) and self.remembered.records[identity] == value:
                    listed.add(identity)
                    continue
                record = SiteRecord.decode(value, None)
                if not self._is_superseded(record):
                    listed.add(record.identity)
                if self.remembered.lacks(record):
                    self._learn(value)
                elif self.remembered.corrects_settings(record):
                    self.remembered.replace_signature(record)
            offset += len(page["records"])
            if not page["records"] or offset >= page["count"]:
                missing = self.remembered.other_than(listed)
                return Difference(
                    missing=missing,
                    closed_because=page["closed"],
                    has_lost_rotation=isinstance(decode_closed(page), LostRotationError),
                    unreadable=page["unreadable"],
                )

    def _is_superseded(self, record: SiteRecord) -> bool:
        """Whether a retired CA has signed the record. A bridge lists it until that bridge learns of the retirement."""
        if not self.remembered.has_other_signature(record):
            return False
        try:
            Statement.verified(record.signed, self._authorities)
        except RefusedError:
            return True
        return False

    def _learn(self, value: str) -> None:
        """A bridge is not trusted to say who is revoked, so the folder takes only what this CA has signed."""
        try:
            self.remembered.add(SiteRecord.decode(value, self._authorities))
        except RefusedError:  # during a change of CAs, the cluster also has records of the other one
            return


class SiteListSync(SiteListReader):
    """Syncs the folder's site list through the bridges. Methods raise `TidegateError`, or `OSError` for the folder."""

    def __init__(
        self, remembered: StoredSiteList, signer: Signer, authorities: Sequence[x509.Certificate], bridges: BridgeClient
    ) -> None:
        def order(kind: Literal["list", "sync"]) -> str:
            return signer.state(Statement(kind=kind, expires_s=int(time.time()) + ORDER_S))

        super().__init__(remembered, authorities, bridges, order)
        self._signer = signer

    def record(self, statement: Statement, settings: Mapping[str, Any] | None = None) -> SiteRecord:
        """Sign a statement, and add it to the folder's list in memory. `sync` saves and delivers it."""
        record = SiteRecord(statement, self._signer.state(statement), settings=settings)
        self.remembered.add(record)
        return record

    def revoke(self, name: str, *, remove: bool) -> None:
        """Save the revocation in the folder first, so that the cluster never has one that the folder lacks."""
        now_s = starts_now_s()
        statement = Statement(
            kind="remove" if remove else "revoke", name=name, starts_s=now_s, expires_s=int(time.time()) + ORDER_S
        )
        record = self.record(statement)
        self.remembered.save()
        while starts_now_s() == now_s:  # certificates count in seconds, and the next one issued here has to be valid
            time.sleep(0.05)
        self._bridges.ask({"ask": "revoke", "statement": record.signed})

    def deliver(self, statements: Sequence[Statement]) -> None:
        """Write statements to the cluster, and then to the folder. Unlike `sync`, this opens no closed bridge."""
        self.send([self.record(statement) for statement in statements])
        self.remembered.save()

    def send(self, records: Sequence[SiteRecord]) -> None:
        """Write records to the cluster."""
        for chunk in _chunks([record.encode() for record in records]):
            self.ask("sync", "sync", records=chunk)

    def sync(self, *, is_restored: bool = False) -> Difference:
        """Write what the cluster lacks and then a new version, and return what the cluster lacked."""
        difference = self.compare()
        self.remembered.save()
        self.send(difference.missing)
        statement = Statement(kind="version", starts_s=max(starts_now_s(), self.remembered.version_s + 1), expires_s=1)
        if is_restored:
            before = self.remembered.version
            earlier_s = before.statement.restored_from_s if before else None
            statement = statement.as_restored_from(self.remembered.version_s if earlier_s is None else earlier_s)
        version = SiteRecord(statement, self._signer.state(statement))
        obstacle = decode_closed(self.ask("sync", "sync", records=[version.encode()]))
        self.remembered.add(version)
        if difference.closed_because:
            self.compare()  # the bridge has added the records that only it had
        self.remembered.save()
        if isinstance(obstacle, LostRotationError):
            raise obstacle
        if obstacle:
            hint = "the bridge's log gives the reason; check that this machine's clock is right"
            raise RefusedError("the site list was written, but the bridge still admits no edge", hint=hint)
        return difference


def _chunks(values: Sequence[str]) -> Iterator[list[str]]:
    chunk: list[str] = []
    for value in values:
        if chunk and len(json.dumps([*chunk, value])) > QUESTION_BYTES_MAX - _ENVELOPE_BYTES:
            yield chunk
            chunk = []
        chunk.append(value)
    if chunk:
        yield chunk
