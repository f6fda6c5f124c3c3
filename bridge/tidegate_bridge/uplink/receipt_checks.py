"""Compares an edge's receipts with what the cluster has, and gives the verdicts of a handshake (ADR 0054).

The built-in core reports how far each producer has written. Apache Kafka does not, and the core forgets retired
producers. Then the sampled offsets decide: a rollback loses the end of a partition, so the samples are bisected. On
Apache Kafka, a scan then finds the producer's last batch between two samples.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Final, NamedTuple

import structlog

from tidegate_bridge.errors import CoreRefused, CoreUnreachable
from tidegate_bridge.kafka.batch_lookup import BatchLookup
from tidegate_bridge.kafka.batch_search import BatchSearch
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.uplink.allowance import Allowance
from tidegate_bridge.uplink.producers import Producers
from tidegate_bridge.uplink.rollback_fence import RollbackFence
from tidegate_bridge.uplink.stream_finder import StreamFinder
from tidegate_wire.errors import TidegateError
from tidegate_wire.kafka.batch_lookup import NONE, Location, Place, Probe
from tidegate_wire.moves import MOVES_STREAM
from tidegate_wire.records import SEQUENCE_MAX
from tidegate_wire.uplink.messages import Hello
from tidegate_wire.uplink.receipts import (
    NEEDS_SAMPLES,
    UNKNOWN,
    Receipt,
    ReceiptAnswer,
    Sample,
    Shortfall,
    StreamReceipts,
    count_near,
)

READ_BYTES_BURST: Final = 512 * 1024 * 1024
READ_BYTES_PER_S: Final = 1024 * 1024
"""One edge's share of what the cluster reads for checks. Beyond it, that edge's handshakes wait."""

LOST_BYTES: Final = 16 * 1024
"""The least that a lost batch counts as, because receipts can be invented."""

LEADER_WAIT_S: Final = 8.0
"""How long handshakes wait for a partition's leader. Then they go on, so that the edges' other streams can flow."""

FAILURE_KEPT_S: Final = 30.0
"""A failure that comes later than this after the last one starts a new wait."""

_SEQUENCES: Final = SEQUENCE_MAX + 1

_log = structlog.get_logger()


class _Held(NamedTuple):
    """One number of `ReceiptAnswer.held`, and why it is `UNKNOWN`."""

    records: int
    reason: str = ""


class _Claim(NamedTuple):
    """A receipt, and whose it is."""

    edge: str
    stream: str
    topic_id: str
    receipt: Receipt
    is_owner: bool

    def probe(self, sample: Sample | None = None) -> Probe:
        """Ask for a sample, by default the newest."""
        receipt = self.receipt
        sample = sample or (receipt.samples[-1] if receipt.samples else None)
        offset, sequence = (NONE, NONE) if sample is None else (sample.offset, sample.records_before & SEQUENCE_MAX)
        return Probe(self.stream, self.edge, receipt.partition, receipt.producer_id, offset, sequence, self.is_owner)


def count_by_state(receipt: Receipt, newest: Location) -> int | None:
    """Return how many records the producer's state proves, or None if there is none or it contradicts the sample."""
    if newest.next_sequence == NONE:
        return None
    count = count_near(newest.next_sequence, receipt.records)
    if newest.place is not Place.LOST or count <= receipt.samples[-1].records_before:
        return count
    has_wrapped = count >= _SEQUENCES and newest.last_offset < receipt.samples[-1].offset
    return count - _SEQUENCES if has_wrapped else None


class ReceiptChecks:
    """Checks the receipts of all edges. `user` is the bridge's name in ACLs."""

    def __init__(
        self,
        client: KafkaClient,
        lookup: BatchLookup,
        search: BatchSearch,
        *,
        producers: Producers,
        streams: StreamFinder,
        fence: RollbackFence,
        user: str,
    ) -> None:
        self._client = client
        self._lookup = lookup
        self._search = search
        self._producers = producers
        self._streams = streams
        self._fence = fence
        self._user = user
        self._reads = Allowance(burst=READ_BYTES_BURST, per_s=READ_BYTES_PER_S)
        self._failing: dict[tuple[str, int], tuple[float, float]] = {}
        """For each partition whose leader does not answer, the times of the first and the last failure."""

    def wait_s(self, edge: str) -> float:
        """Return how long an edge that has used up its share of reads must wait."""
        return self._reads.wait_s(edge, time.monotonic())

    async def check(
        self, hello: Hello, partitions: Mapping[str, int], topic_ids: Mapping[str, str]
    ) -> dict[str, ReceiptAnswer]:
        """Return the verdicts of the granted streams, except where every receipt holds exactly.

        Raises:
            TidegateError: the core does not answer, or a leader is changing.
        """
        streams = {name: one for name, one in hello.receipts.items() if name in partitions and one.receipts}
        if not streams:
            return {}
        await self._producers.learn_owners(one.producer_id for stream in streams.values() for one in stream.receipts)
        claims = {name: self._claims(hello.edge, name, one) for name, one in streams.items()}
        causes = {name: await self._cause(hello, name, topic_ids.get(name, "")) for name in streams}
        probes = [
            claim.probe()
            for name, some in claims.items()
            for claim in some
            if claim.receipt.partition < partitions[name]
            and (causes[name] or ReceiptAnswer(())).cause != Shortfall.MOVED
        ]
        found = dict(zip(probes, await self._lookup.find_all(probes), strict=True))  # where one is lost, the core jumps
        self._charge(hello.edge, sum(_cost(one) for one in found.values() if isinstance(one, Location)))
        verdicts = {}
        for name, some in claims.items():
            exact = tuple(claim.receipt.records for claim in some)
            if (cause := causes[name]) is None:
                verdict = await self._judge(some, found)
                if verdict.held != exact:
                    verdicts[name] = verdict
            else:
                lost = (UNKNOWN if cause.reason else 0,) * len(some)
                verdicts[name] = cause._replace(held=exact if cause.cause == Shortfall.MOVED else lost)
        await self._confirm(hello, verdicts, topic_ids)
        return verdicts

    def _claims(self, edge: str, stream: str, receipts: StreamReceipts) -> list[_Claim]:
        owner = self._producers.owner
        return [
            _Claim(edge, stream, receipts.topic_id, one, owner(one.producer_id) == edge) for one in receipts.receipts
        ]

    async def _cause(self, hello: Hello, stream: str, current_id: str) -> ReceiptAnswer | None:
        """Return a verdict without numbers if the receipts are of another cluster or topic."""
        cluster, topic_id = hello.cluster, hello.receipts[stream].topic_id
        if cluster and self._client.cluster_id and cluster != self._client.cluster_id:
            if self._client.former_clusters is None:
                grant = f"tidegate acl add {self._user} --allow read --stream {MOVES_STREAM}"
                reason = f"the cluster has changed, and the bridge can't see whether that was planned; run `{grant}`"
                return ReceiptAnswer((), Shortfall.OTHER_CLUSTER, reason)
            if cluster in self._client.former_clusters:
                return ReceiptAnswer((), Shortfall.MOVED)
            await self._was_deleted(stream, topic_id)  # so that `status` reports a stream that has lost its settings
            return ReceiptAnswer((), Shortfall.OTHER_CLUSTER)
        if topic_id and current_id and topic_id != current_id:
            is_deleted = await self._was_deleted(stream, topic_id)
            return ReceiptAnswer((), Shortfall.DELETED if is_deleted else Shortfall.ROLLED_BACK)
        return None

    async def _was_deleted(self, stream: str, topic_id: str) -> bool:
        try:
            return await self._streams.was_deleted(stream, topic_id)
        except CoreRefused:  # in doubt, the operator decides whether the events come back
            return True

    async def _confirm(self, hello: Hello, verdicts: Mapping[str, ReceiptAnswer], topic_ids: Mapping[str, str]) -> None:
        """Log the shortfalls. A stream that was replaced during the check has another cause, so it is checked again."""
        short = [
            name
            for name, verdict in verdicts.items()
            if any(map(_is_short, hello.receipts[name].receipts, verdict.held))
        ]
        if not short:
            return
        now = await self._client.topic_ids(short)
        if any(now.get(name, "") != topic_ids.get(name, "") for name in short):
            raise CoreUnreachable("a stream was deleted during the check of its receipts")
        causes = {name: str(verdicts[name].cause) for name in short}
        _log.warning("receipts_not_held", edge=hello.edge, causes=causes)

    async def _judge(self, claims: list[_Claim], found: Mapping[Probe, Location | TidegateError]) -> ReceiptAnswer:
        newest = [found.get(claim.probe()) for claim in claims]
        is_rolled_back = any(one is None or (isinstance(one, Location) and one.place is Place.LOST) for one in newest)
        results = []
        for claim, location in zip(claims, newest, strict=True):
            if location is None:  # the partition was added after the backup
                results.append(_Held(0))
            elif isinstance(location, TidegateError):
                results.append(self._without_leader(claim, location))
            else:
                self._failing.pop((claim.stream, claim.receipt.partition), None)
                results.append(await self._count(claim, location, is_rolled_back=is_rolled_back))
        reason = next((one.reason for one in results if one.reason), "")
        return ReceiptAnswer(tuple(one.records for one in results), Shortfall.ROLLED_BACK, reason)

    def _without_leader(self, claim: _Claim, error: TidegateError) -> _Held:
        """Raise the error during a failover. After that the edge goes on, and is checked when the leader is back."""
        key, now_s = (claim.stream, claim.receipt.partition), time.monotonic()
        first_s, last_s = self._failing.get(key, (now_s, now_s))
        first_s = first_s if now_s - last_s < FAILURE_KEPT_S else now_s
        self._failing[key] = first_s, now_s
        if isinstance(error, CoreUnreachable) and now_s - first_s < LEADER_WAIT_S:
            raise error
        self._fence.check_later(claim.edge, claim.probe(), is_urgent=isinstance(error, CoreUnreachable))
        return _Held(UNKNOWN, f"{error}; the bridge repeats the check when the partition is available")

    async def _count(self, claim: _Claim, newest: Location, *, is_rolled_back: bool) -> _Held:
        """Count the records of a receipt, given the answer for its newest sample."""
        receipt = claim.receipt
        if receipt.samples and newest.place in (Place.PRESENT, Place.UNSEEN):
            await self._fence.found(claim.probe())
        if (claim.is_owner or newest.place is Place.PRESENT) and (count := count_by_state(receipt, newest)) is not None:
            return _Held(count)
        if newest.place is Place.LOST:
            return await self._bisect(claim)
        if newest.place is Place.DELETED:
            return _Held(receipt.records)
        if newest.place is Place.UNSEEN:
            return await self._count_unseen(claim, newest)
        count = receipt.samples[-1].records_before + newest.record_count
        if count >= receipt.records and not is_rolled_back:  # the edge retransmits what it has in flight
            return _Held(receipt.records)
        if await self._lookup.has_request(claim.stream, receipt.partition):  # the producer was retired after this batch
            return _Held(receipt.records)
        return _Held(max(count, (await self._scan(claim, receipt.samples[-1].offset))[0]))

    async def _count_unseen(self, claim: _Claim, newest: Location) -> _Held:
        """Count the records of a receipt that has no sample, or whose sample the bridge may not read."""
        receipt = claim.receipt
        if receipt.samples:
            self._fence.check_later(claim.edge, claim.probe(), is_urgent=False)
            return _Held(UNKNOWN, await self._lookup.remedy(claim.stream, receipt.partition, self._user))
        if await self._lookup.has_request(claim.stream, receipt.partition):
            count, is_complete = 0, claim.is_owner and newest.next_sequence == NONE
        else:
            count, is_complete = await self._scan(claim, self._floor(claim))
        if is_complete or count or not receipt.records:
            return _Held(count)
        return _Held(UNKNOWN, "the cluster has forgotten a producer whose offsets the edge never learned")

    async def _bisect(self, claim: _Claim) -> _Held:
        """Count the records of a receipt whose newest sample is lost."""
        samples = claim.receipt.samples
        if len(samples) == 1:
            return _Held(NEEDS_SAMPLES if samples[0].records_before else 0)
        count, low, high, middle = 0, -1, len(samples) - 1, 0  # most producers are lost whole, so the first comes first
        while high - low > 1:
            location = await self._lookup.find(claim.probe(samples[middle]))
            self._charge(claim.edge, _cost(location))
            if location.place is Place.PRESENT and location.next_sequence != NONE:
                return _Held(min(count_near(location.next_sequence, samples[middle].records_before), samples[high][0]))
            if location.place in (Place.PRESENT, Place.DELETED):
                count, low = samples[middle].records_before + location.record_count, middle
            else:
                high = middle
            middle = (low + high) // 2
        lost = samples[high]
        if count < lost.records_before and not await self._lookup.has_request(claim.stream, claim.receipt.partition):
            floor = samples[low].offset if low >= 0 else self._floor(claim)
            count = max(count, (await self._scan(claim, floor, lost) if low >= 0 or claim.is_owner else (0, False))[0])
        return _Held(min(count, lost.records_before))

    async def _scan(self, claim: _Claim, floor: int, lost: Sample | None = None) -> tuple[int, bool]:
        """Return the count up to the producer's last batch that a search finds, and whether the search was complete."""
        receipt = claim.receipt
        if not (claim.is_owner or receipt.samples):  # the id may be another producer's by now
            return 0, False
        try:
            found = await self._search.find(
                claim.stream,
                receipt.partition,
                (receipt.producer_id, 0),
                floor,
                ceiling=None if lost is None else lost.offset,
                on_read=lambda size_bytes: self._charge(claim.edge, size_bytes),
            )
        except CoreRefused:
            return 0, False
        batches = [one for one in found.batches if lost is None or one.offset < lost.offset]
        near = receipt.records if lost is None else lost.records_before
        count = count_near(batches[-1].base_sequence + batches[-1].record_count, near) if batches else 0
        return count, found.is_complete

    def _floor(self, claim: _Claim) -> int:
        receipt = claim.receipt
        return self._producers.floor(claim.edge, receipt.producer_id, claim.stream, receipt.partition, claim.topic_id)

    def _charge(self, edge: str, size_bytes: int) -> None:
        if size_bytes:
            self._reads.take(edge, time.monotonic(), size_bytes)


def _cost(location: Location) -> int:
    return max(location.read_bytes, LOST_BYTES if location.place is Place.LOST else 0)


def _is_short(receipt: Receipt, held: int) -> bool:
    return held != UNKNOWN and held < receipt.records
