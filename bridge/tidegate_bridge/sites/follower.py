"""Follows the cluster's site list, and admits no edge while that list is missing or older than it was.

A bridge can know this in three ways:

- Its own copy of the list, in memory and on disk, has a record that the cluster lacks.
- An operator's command or an edge shows a signed version that is newer than the cluster's.
- An edge shows a certificate from a join that the cluster does not list, and that no version covers.

A restored server signs a new version, which records the time of the last version that it knew. A version between those
two is evidence too: the CA's folder has then lost a change.

The bridge can't know what else the cluster has lost, so it waits for `tidegate site sync`. That command writes the
records of the CA's folder and then a new version. When a bridge reads that version, it adds the records that only its
own copy has, and admits edges again.
"""

import asyncio
import json
import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import filterfalse, takewhile
from pathlib import Path
from typing import Final

import structlog
from cryptography import x509

from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.uplink.admission import UplinkGate
from tidegate_runtime.enrolment import FOLLOW_INTERVAL_S, LOST_ROTATION, NEEDS_SYNC, SITES_STREAM, SYNC_HINT, ClosedCode
from tidegate_runtime.enrolment.lasting_keys import lasting_key
from tidegate_runtime.enrolment.register import Register
from tidegate_runtime.enrolment.signing import read_trusted
from tidegate_runtime.enrolment.site_list import SiteList, SiteRecord, StoredSiteList
from tidegate_runtime.tls.certificates import REVOKED, Certificate
from tidegate_runtime.tls.identity import TlsIdentity
from tidegate_runtime.tls.rotations import retired_issuers
from tidegate_wire.errors import RefusedError, TidegateError
from tidegate_wire.records import RecordBatchBuilder
from tidegate_wire.uplink.event import EDGES_STREAM, partition_for
from tidegate_wire.uplink.topics import is_edge_id

REMINDER_S: Final = 60.0
"""How often the bridge logs that the list is out of date."""

FIRST_READ_STALL_S: Final = 10.0
"""A starting bridge stops waiting for the list when the core has sent none of it for this long."""
FIRST_READ_FAILURES_MAX: Final = 3
"""It also stops after this many failures, because the core may need the bridge to renew its certificate."""

_BATCH_RECORDS_MAX: Final = 50
"""Every reader fetches the last batch once a second, so batches stay small."""

_log = structlog.get_logger()


def default_copy_file(certificate: Path) -> Path:
    """Where a bridge keeps its copy unless `site_list_file` is set: in a folder that it can write anyway."""
    if state := os.environ.get("STATE_DIRECTORY"):  # set by systemd
        return Path(state.split(":")[0], "site-list.jsonl")
    return certificate.with_name(f"{certificate.stem}-site-list.jsonl")


def _is_signed(record: str, authorities: Sequence[x509.Certificate]) -> bool:
    try:
        SiteRecord.decode(record, authorities)
    except RefusedError:
        return False
    return True


class SiteListFollower:
    """Owns the bridge's copy of the list, and opens and closes the gate."""

    def __init__(
        self, client: KafkaClient, gate: UplinkGate, *, identity: TlsIdentity, file: Path, forget: Callable[[str], None]
    ) -> None:
        """`forget(site)` is called for each removed site.

        Raises:
            ConfigError: `file` exists and can't be read.
        """
        self.known = StoredSiteList(file)
        """Every record that this bridge has ever read."""
        self.has_read = False
        self._ends_first_wait = asyncio.Event()
        self.news = asyncio.Event()
        """Set, and then replaced, when a revocation arrives."""
        self._client, self._gate, self._identity, self._forget = client, gate, identity, forget
        self._register = Register(identity.authorities, REVOKED, self._take, identity.steps)
        self._lacks_rotation = False
        self._reading = asyncio.Lock()
        self._handled_version_s = self.known.version_s
        self._unlisted: Certificate | None = None
        self._reminded_s: float | None = None
        self._doubted_version_s = 0
        self._save_failed = False
        REVOKED.add(self.known.revoked.until_s)
        gate.close("the bridge has not read the site list from the core yet")

    @property
    def listed(self) -> SiteList:
        """The records that the cluster has."""
        return self._register.listed

    @property
    def unreadable(self) -> int:
        """How many records of the stream can't be read."""
        return self._register.unreadable

    def authorities(self) -> list[x509.Certificate]:
        """Return the CAs whose statements are valid. Raises `ConfigError` if they can't be read."""
        return read_trusted(self._identity.authorities, self._identity.steps())

    def note_lost_rotation(self) -> None:
        """Admit no edge any more, because the CA has signed a rotation step that this bridge does not have."""
        if not self._lacks_rotation:
            _log.error("ca_rotation_lost", reason=f"no edge is admitted: {LOST_ROTATION}")
        self._lacks_rotation = True
        self._gate.close(LOST_ROTATION, ClosedCode.LOST_ROTATION)

    async def run(self) -> None:
        """Follow the stream until cancelled."""
        failures = 0
        while True:
            try:
                await self.read()
                failures = 0
            except TidegateError as error:
                if not failures:
                    _log.warning("sites_not_read", reason=str(error), lets_edges_in=not self._gate.closed_because)
                failures += 1
                if failures == FIRST_READ_FAILURES_MAX:
                    self._ends_first_wait.set()
            await asyncio.sleep(FOLLOW_INTERVAL_S)

    async def wait_for_first_read(self) -> None:
        """Return when `run` has read the list, or can't. In the second case, the gate stays closed.

        A bridge that listened earlier would do each edge's TLS handshake only to refuse the edge.
        """
        offset = None
        while not self._ends_first_wait.is_set() and offset != (offset := self._register.next_offset):
            with suppress(TimeoutError):
                async with asyncio.timeout(FIRST_READ_STALL_S):
                    await self._ends_first_wait.wait()

    def mark(self, site: str) -> int:
        """Return a number that grows with each revocation that the site's edge needs. It is the same at all bridges."""
        return sum(self.known.revoked_at(site).values())

    async def read(self) -> None:
        """Read the stream to its end, and open or close the gate.

        Raises:
            TidegateError: the core does not answer, or refuses.
        """
        async with self._reading:
            await self._read_to_end()
            if self.listed.version_s > self._handled_version_s:
                if missing := self.known.missing_from(self.listed):
                    await self.write(missing)
                    await self._read_to_end()
                self._handled_version_s = self.listed.version_s
            self.has_read = True
            self._ends_first_wait.set()
            self._judge()
            await self._save()

    async def write(self, records: Sequence[SiteRecord]) -> None:
        """Append records to the stream.

        Raises:
            TidegateError: the core did not take them all.
        """
        for start in range(0, len(records), _BATCH_RECORDS_MAX):
            builder, now_ms = RecordBatchBuilder(), time.time_ns() // 1_000_000
            for record in records[start : start + _BATCH_RECORDS_MAX]:
                value = record.encode().encode()
                builder.append(now_ms, lasting_key(record.name.encode(), value), value)
            await self._client.produce(SITES_STREAM, 0, builder.build())

    async def delete_status(self, site: str) -> None:
        """Delete a removed site's status report, so that the monitor and the alerts forget the site."""
        builder = RecordBatchBuilder()
        builder.append(time.time_ns() // 1_000_000, site.encode(), None)
        partition = partition_for(site, await self._partitions(EDGES_STREAM))
        await self._client.produce(EDGES_STREAM, partition, builder.build())

    async def note_version(self, signed: object) -> None:
        """Take the version that a client shows. One that the CA has not signed is ignored."""
        if not signed or (self.known.version is not None and signed == self.known.version.signed):
            return
        try:
            record = SiteRecord.decode(json.dumps({"statement": signed}), self.authorities())
        except RefusedError, RecursionError:
            return
        if self._was_lost(record):
            self._doubted_version_s = self.known.version_s
            self._judge()
        if record.statement.kind != "version" or not self.known.lacks(record):
            return
        await self.read()  # it may have been written a moment ago
        if self.known.add(record):
            self._handled_version_s = self.known.version_s
            self._judge()

    async def note_joined(self, certificate: Certificate) -> None:
        """Take a certificate that a bridge has issued. Its join has to be in the list, or older than the version."""
        if not self._covers(certificate):
            await self.read()  # it may have joined a moment ago, at another bridge
        if not self._covers(certificate):
            self._unlisted = certificate
            self._judge()

    def _was_lost(self, shown: SiteRecord) -> bool:
        """Whether this is a version that the CA signed after the backup from which the server was restored."""
        current, other = self.known.version, shown.statement
        if current is None or other.kind != "version" or other.restored_from_s is not None:
            return False
        backup_s = current.statement.restored_from_s
        return backup_s is not None and backup_s < other.starts_s < current.statement.starts_s

    def _covers(self, certificate: Certificate) -> bool:
        joined_s = self.listed.joined.get(certificate.full_name or "", 0)
        return max(joined_s, self.listed.version_s) >= certificate.starts.timestamp()

    async def _read_to_end(self) -> None:
        await self._partitions(SITES_STREAM)
        await self._register.read_to_end(self._client)

    async def _partitions(self, stream: str) -> int:
        return self._client.partition_count(stream) or await self._client.ensure_internal(stream)

    def _take(self, record: SiteRecord) -> None:
        revocations, name = self.known.revoked.version, record.statement.name
        if not self.known.add(record):
            self.known.replace_signature(record)
        if record.statement.kind == "remove" and name in self.known.removed and is_edge_id(name):
            self._forget(name)
        if self.known.revoked.version != revocations:
            self.news.set()
            self.news = asyncio.Event()

    def _judge(self) -> None:
        if self._lacks_rotation:
            return
        reason, now_s = self._evidence_of_loss(), time.monotonic()
        if reason is None:
            if self._reminded_s is not None:
                _log.info("site_list_in_sync", records=len(self.listed.records))
            self._reminded_s = None
            self._gate.open()
            return
        self._gate.close(NEEDS_SYNC, ClosedCode.NEEDS_SYNC)
        if self._reminded_s is None or now_s - self._reminded_s >= REMINDER_S:
            self._reminded_s = now_s
            _log.error("site_list_out_of_date", reason=f"{reason}; no edge is admitted", hint=SYNC_HINT)

    def _evidence_of_loss(self) -> str | None:
        if self.listed.version is None and retired_issuers(self._identity.steps()):
            return f"the new CA has not signed the joins and revocations in {SITES_STREAM} yet"
        known, listed = self.known.records, self.listed.records
        if len(known) > len(listed):
            authorities = self.authorities()
            lacking = filterfalse(listed.__contains__, reversed(known))  # a rollback loses the newest records
            # Those of a CA that is no longer trusted don't count.
            for identity in list(takewhile(lambda one: not _is_signed(known[one], authorities), lacking)):
                del known[identity]
            if any(filterfalse(listed.__contains__, reversed(known))):
                return f"{SITES_STREAM} lacks {len(known) - len(listed)} of the joins and revocations that it had"
        if (version := self.known.version) is not None and self.listed.lacks(version):
            if _is_signed(version.encode(), self.authorities()):
                return f"the CA has signed a newer version of the site list than {SITES_STREAM} has"
            self.known.version = self.listed.version
        if 0 < self.listed.version_s <= self._doubted_version_s:
            return "a site has seen a site list that the server's backup lacked, so a revocation may be lost"
        if self._unlisted is not None and not self._covers(self._unlisted):
            return f"{SITES_STREAM} does not list the join of {self._unlisted.full_name}"
        return None

    async def _save(self) -> None:
        if self.known.is_saved:
            return
        try:
            await asyncio.to_thread(self.known.save)
            self._save_failed = False
        except OSError as error:
            if not self._save_failed:
                hint = "set site_list_file to a writable path, or the bridge forgets its copy when it restarts"
                _log.warning("site_list_not_saved", file=str(self.known.path), reason=error.strerror, hint=hint)
            self._save_failed = True
