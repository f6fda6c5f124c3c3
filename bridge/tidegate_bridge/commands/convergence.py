"""Runs the reconciler in a bridge: feeds it the streams, and writes its progress and its commands.

Every bridge follows the lease. Only the one that holds it reads all sites' desired state, progress, reports and
outcomes, and acts. It only ever sends what operators have written to `tidegate.desired`, as commands that any bridge
delivers. A failure here never stops events.
"""

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Final

import structlog

from tidegate_bridge.commands.account_pages import AccountPages
from tidegate_bridge.errors import Chance, CoreRefused
from tidegate_bridge.kafka.api import INTERNAL_SPEC
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.internal_streams import CompactedWriter, StreamReader
from tidegate_bridge.status.report_digests import ReportDigests, decode_record, edge_of, last_two_of_each
from tidegate_runtime.boot_clock import BootClock
from tidegate_runtime.desired.attempts import ID_PREFIX
from tidegate_runtime.desired.judgement import Pages
from tidegate_runtime.desired.lease import Claim, Lease
from tidegate_runtime.desired.progress import LEASE_KEY, SiteProgress, State
from tidegate_runtime.desired.reconciler import Output, Reconciler, Sending
from tidegate_runtime.desired.records import DESIRED_STREAM, PROGRESS_STREAM, STREAMS, decode, encode
from tidegate_runtime.desired.scope import Labels
from tidegate_runtime.desired.state import LABELS_KEY, DesiredState
from tidegate_runtime.enrolment import SITES_STREAM
from tidegate_wire.errors import TidegateError
from tidegate_wire.records import Record, RecordBatchBuilder
from tidegate_wire.uplink.commands import OUTCOMES_STREAM, Outcome, Status, commands_stream
from tidegate_wire.uplink.event import EDGES_STREAM, partition_for
from tidegate_wire.uplink.json_fields import UplinkMessageError
lazy from tidegate_runtime.enrolment.site_list import SiteList

POLL_S: Final = 0.5
REFUSED_PAUSE_S: Final = 10.0
BATCH_BYTES: Final = 128 * 1024

_LEASE_KEY: Final = LEASE_KEY.encode()
_LABELS_PREFIX: Final = f"{LABELS_KEY}/".encode()
_ID_PREFIX: Final = ID_PREFIX.encode()
_STEADY: Final = BootClock()

_log = structlog.get_logger()


class _LeaseLostError(Exception):
    """Another bridge has taken the lease while this one was reading."""


class _FleetState:
    """The reconciler, and the readers that feed it. It exists only while the bridge holds the lease."""

    def __init__(self, client: KafkaClient) -> None:
        self.reconciler = Reconciler(lambda site: self._token_labels.get(site, {}))
        self.unwritten = Output()
        self.differing: dict[str, tuple[State, ...]] = {}
        """The states of the sites that differ, which are not worked out again for each scrape of the metrics."""
        self._is_reconciling = False
        self._client = client
        self._desired = StreamReader(client, DESIRED_STREAM, self._forget_desired)
        self._reports = StreamReader(client, EDGES_STREAM)
        self._outcomes = StreamReader(client, OUTCOMES_STREAM)
        self._digests = ReportDigests()
        self._token_labels: dict[str, Labels] = {}
        self._claims_seen = 0

    async def read_on(self, keep_lease: Callable[[], Awaitable[None]]) -> None:
        """Bring the reconciler up to date. In a large fleet, the first call takes longer than the lease lasts."""
        for reader, take in (
            (self._desired, self._take_desired),
            (self._outcomes, self._take_outcomes),
            (self._reports, self._take_reports),
        ):
            async for records in reader.read_on():
                await keep_lease()
                take(records)
        if self._is_reconciling:
            return
        progress: dict[str, SiteProgress] = {}
        async for records in StreamReader(self._client, PROGRESS_STREAM, progress.clear).read_on():
            await keep_lease()
            for key, value in {record.key: record.value for record in records if record.key != _LEASE_KEY}.items():
                progress.pop(site := (key or b"").decode(errors="replace"), None)
                if value is not None:
                    with suppress(UplinkMessageError):  # without its progress, a site is asked what it has
                        progress[site] = decode(SiteProgress, value)
        self.reconciler.start_over(progress)
        self._is_reconciling, self.unwritten, self.differing = True, Output(), {}
        self._note_differences(progress)

    def step(self) -> None:
        """Let the reconciler decide, unless its last decisions are still to be written."""
        if not (self.unwritten.progress or self.unwritten.sendings):
            self.unwritten = self.reconciler.step(_now_ms())
            self._note_differences(self.unwritten.progress)

    def _note_differences(self, progress: Mapping[str, SiteProgress | None]) -> None:
        for site, one in progress.items():
            if one and (states := tuple({track.state for _, track in one.differences()})):
                self.differing[site] = states
            else:
                self.differing.pop(site, None)

    def learn_labels(self, listed: SiteList) -> None:
        """Learn the labels of the tokens with which sites have joined."""
        if len(listed.claims) != self._claims_seen:
            self._claims_seen = len(listed.claims)
            new = [one for one in listed.claims.values() if one.statement.labels and one.site not in self._token_labels]
            for one in new:
                self._token_labels[one.site] = dict(label.partition("=")[::2] for label in one.statement.labels)
            self.reconciler.look_at(one.site for one in new)

    def _take_desired(self, records: Sequence[Record]) -> None:
        sites: set[str | None] = set()
        for record in records:
            try:
                sites.add(self.reconciler.desired.take((record.key or b"").decode(errors="replace"), record.value))
            except UplinkMessageError as error:
                sites.add(None)
                self._desired.skips.record(record, str(error))
        self.reconciler.look_at(None if None in sites else filter(None, sites))

    def _take_outcomes(self, records: Sequence[Record]) -> None:
        for record in records:
            if record.value and _ID_PREFIX in record.value:
                with suppress(UplinkMessageError):  # the downlink logs it
                    self.reconciler.take_outcome(Outcome.decode(record.value))

    def _take_reports(self, records: Sequence[Record]) -> None:
        for record in last_two_of_each(records):
            try:
                if self._digests.is_unchanged(edge := edge_of(record), record):
                    self.reconciler.reported_again(edge, record.timestamp_ms)
                else:
                    self.reconciler.reported(edge, decode_record(edge, record), record.timestamp_ms)
                    self._digests.decoded(edge, record)
            except UplinkMessageError as error:
                self._reports.skips.record(record, str(error))

    def _forget_desired(self) -> None:
        self.reconciler.desired, self._is_reconciling = DesiredState(), False


class Convergence:
    """Keeps sites in their desired state. `has_reports()` says whether this bridge can read the sites' reports."""

    site_list: Callable[[], SiteList | None] | None = None
    """Returns the site list once it has been read. It is None at a bridge that does not follow one."""

    def __init__(
        self, client: KafkaClient, name: str, channels: Sequence[str], has_reports: Callable[[], bool], chance: Chance
    ) -> None:
        self._client, self._channels, self._has_reports = client, {"", *channels}, has_reports
        self._identity = name, _now_ms()
        self._lease = Lease(*self._identity)
        self._fleet: _FleetState | None = None
        self._desired = StreamReader(client, DESIRED_STREAM)
        self._progress = StreamReader(client, PROGRESS_STREAM, self._forget_progress)
        self._writer = CompactedWriter(client, PROGRESS_STREAM, chance=chance)
        self._pages = AccountPages(client)
        self._is_needed = False
        """Whether anything has ever been declared."""
        self._has_read_progress = False
        self._wake = asyncio.Event()

    def count_differences(self) -> dict[str, int]:
        """Count the sites that are not in their desired state, by state. Only the bridge that acts counts them."""
        counts = Counter(chain.from_iterable(self._fleet.differing.values() if self._fleet else ()))
        return {state.value: counts[state] for state in State if state is not State.IN_SYNC}

    def note_outcome(self, outcome: Outcome) -> None:
        """Take a record of `tidegate.outcomes`, so that the next step need not wait for the next poll."""
        if self._fleet and outcome.final and outcome.id.startswith(ID_PREFIX):
            self._wake.set()

    async def run(self) -> None:
        """Work until cancelled."""
        trouble, has_streams = "", False
        while True:
            pause_s = POLL_S
            try:
                if not has_streams:
                    await self._create_streams()
                    has_streams = True
                if await self._may_act():
                    pause_s = 0 if await self._act() else POLL_S
            except _LeaseLostError:
                self._fleet = None
            except TidegateError as error:  # an unreachable core is logged by the uplink
                if isinstance(error, CoreRefused) and not error.code.retriable:
                    if trouble != (trouble := str(error)):
                        _log.warning("desired_state_not_kept", reason=trouble, hint="events are still forwarded")
                    pause_s, has_streams = REFUSED_PAUSE_S, False
            except Exception:
                _log.exception("desired_state_not_kept")
                pause_s, self._fleet = REFUSED_PAUSE_S, None
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await self._wake.wait()
            self._wake.clear()

    async def _create_streams(self) -> None:
        """By these streams, a command can tell that a bridge keeps the desired state."""
        for found in (await self._client.ensure_topics(dict.fromkeys(STREAMS, INTERNAL_SPEC))).values():
            if isinstance(found, CoreRefused):
                raise found

    async def _may_act(self) -> bool:
        """Return whether anything is declared, all can be known, and this bridge has the lease."""
        if not self._is_needed:
            async for records in self._desired.read_on():
                self._is_needed |= any(one.value and not (one.key or b"").startswith(_LABELS_PREFIX) for one in records)
        if self._has_read_progress and not self._is_needed:
            return False
        await self._read_lease()
        return self._is_needed and self._has_reports() and await self._knows_labels() and await self._hold_lease()

    async def _hold_lease(self) -> bool:
        """Claim or renew the lease if that is due, and return whether this bridge holds it."""
        if claim := self._lease.claim(_STEADY.now_ms()):
            await self._writer.write({LEASE_KEY: encode(claim)})
            await self._read_lease()
        return self._lease.is_held(_STEADY.now_ms())

    async def _keep_lease(self, fleet: _FleetState) -> None:
        if not await self._hold_lease() or fleet is not self._fleet:
            raise _LeaseLostError

    async def _act(self) -> bool:
        """Do one step, and return whether work is left."""
        fleet = self._fleet = self._fleet or _FleetState(self._client)
        await fleet.read_on(partial(self._keep_lease, fleet))
        await self._keep_lease(fleet)
        if self.site_list is not None and (listed := self.site_list()) is not None:
            fleet.learn_labels(listed)
        fleet.step()
        if progress := fleet.unwritten.progress:
            await self._writer.write({site: encode(one) if one else None for site, one in progress.items()})
            progress.clear()
        await self._send(fleet.reconciler, fleet.unwritten.sendings)
        fleet.unwritten = Output()
        return fleet.reconciler.has_work

    async def _read_lease(self) -> None:
        async for records in self._progress.read_on():
            for record in records:
                if record.value is None:
                    continue
                if record.key != _LEASE_KEY:
                    self._is_needed = True
                    continue
                # The age of a claim that existed at start-up is taken from its writer's clock.
                age_ms = 0 if self._has_read_progress else max(0, _now_ms() - record.timestamp_ms)
                with suppress(UplinkMessageError):
                    self._lease.take(decode(Claim, record.value), _STEADY.now_ms() - age_ms)
                if not self._lease.is_own:
                    self._fleet = None
        self._has_read_progress = True

    async def _knows_labels(self) -> bool:
        """Return whether the labels of the tokens with which sites have joined are known."""
        if self.site_list is None:  # where sites join with tokens, such a bridge leaves the work to another
            return self._fleet is not None or SITES_STREAM not in (await self._client.describe([SITES_STREAM])).topics
        return self.site_list() is not None

    async def _send(self, reconciler: Reconciler, sendings: Sequence[Sending]) -> None:
        """Write commands. After a failure they are all written again, and an edge ignores an id that it has had."""
        batches = defaultdict[tuple[str, int], RecordBatchBuilder](RecordBatchBuilder)
        for sending in sendings:
            stream, payloads = commands_stream(sending.channel), sending.payloads
            found = await self._pages.read(sending.site, payloads) if isinstance(payloads, Pages) else payloads
            if found is None or sending.channel not in self._channels:
                reason = "the cluster lacks some of its accounts; run `tidegate device sync`"
                reason = reason if found is None else f"the bridge's command_channels lacks {sending.channel}"
                for command in sending.commands([b""] * len(payloads)):
                    reconciler.take_outcome(command.outcome(Status.REFUSED, _now_ms(), reason=reason))
                continue
            if (partitions := self._client.partition_count(stream)) is None:
                await self._client.refresh([stream])
            where = stream, partition_for(sending.site, partitions or self._client.partition_count(stream) or 1)
            for command in sending.commands(found):
                batches[where].append(_now_ms(), command.edge.encode(), command.encode())
                if batches[where].size_bytes > BATCH_BYTES:
                    await self._client.produce(*where, batches.pop(where).build())
        for where, batch in batches.items():
            await self._client.produce(*where, batch.build())

    def _forget_progress(self) -> None:
        self._lease, self._fleet = Lease(*self._identity), None


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
