"""Asks the cluster about an edge's receipts, and gives the verdicts of a handshake by `receipt_rule` (ADR 0054)."""

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

import structlog

from tidegate_bridge.errors import CoreRefused, CoreUnreachable
from tidegate_bridge.kafka.batch_lookup import BatchLookup
from tidegate_bridge.kafka.batch_search import BatchSearch, Found
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.uplink.allowance import Allowance
from tidegate_bridge.uplink.producers import Producers
from tidegate_bridge.uplink.receipt_rule import Claim, Origin, count_held, judge_origin, shows_rollback
from tidegate_bridge.uplink.rollback_fence import RollbackFence
from tidegate_bridge.uplink.stream_finder import StreamFinder
from tidegate_wire.errors import TidegateError
from tidegate_wire.kafka.batch_lookup import Location, Place, Probe
from tidegate_wire.moves import MOVES_STREAM
from tidegate_wire.uplink.messages import Hello
from tidegate_wire.uplink.receipts import UNKNOWN, Receipt, ReceiptAnswer, Sample, Shortfall, StreamReceipts

READ_BYTES_BURST: Final = 512 * 1024 * 1024
READ_BYTES_PER_S: Final = 1024 * 1024
"""One edge's share of what the cluster reads for checks. Beyond it, that edge's handshakes wait."""

LOST_BYTES: Final = 16 * 1024
"""The least that a lost batch counts as, because receipts can be invented."""

LEADER_WAIT_S: Final = 8.0
"""How long handshakes wait for a partition's leader. Then they go on, so that the edges' other streams can flow."""

FAILURE_KEPT_S: Final = 30.0
"""A failure that comes later than this after the last one starts a new wait."""

_log = structlog.get_logger()


class _Held(NamedTuple):
    """One number of `ReceiptAnswer.held`, and why it is `UNKNOWN`."""

    records: int
    reason: str = ""


@dataclass(frozen=True, slots=True)
class _Partition:
    """The `receipt_rule.Partition` of one claim. `charge` is called with the bytes that the cluster reads."""

    claim: Claim
    lookup: BatchLookup
    batches: BatchSearch
    producers: Producers
    charge: Callable[[int], None]

    async def locate(self, sample: Sample) -> Location:
        location = await self.lookup.find(self.claim.probe(sample))
        self.charge(_cost(location))
        return location

    async def is_built_in(self) -> bool:
        return await self.lookup.has_request(self.claim.stream, self.claim.receipt.partition)

    async def search(self, floor: int | None, ceiling: int | None) -> Found:
        edge, stream, topic_id, (partition, producer_id, *_), _ = self.claim
        if floor is None:
            floor = self.producers.floor(edge, producer_id, stream, partition, topic_id)
        try:
            return await self.batches.find(
                stream, partition, (producer_id, 0), floor, ceiling=ceiling, on_read=self.charge
            )
        except CoreRefused:
            return Found((), is_complete=False)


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
            verdict = causes[name] or await self._judge(some, found)
            if causes[name] or verdict.held != tuple(claim.receipt.records for claim in some):
                verdicts[name] = verdict
        await self._confirm(hello, verdicts, topic_ids)
        return verdicts

    def _claims(self, edge: str, stream: str, receipts: StreamReceipts) -> list[Claim]:
        owner = self._producers.owner
        return [
            Claim(edge, stream, receipts.topic_id, one, owner(one.producer_id) == edge) for one in receipts.receipts
        ]

    async def _cause(self, hello: Hello, stream: str, current_id: str) -> ReceiptAnswer | None:
        """Return the verdict if the receipts are of another cluster or topic."""
        topic_id, receipts = hello.receipts[stream]
        grant = f"tidegate acl add {self._user} --allow read --stream {MOVES_STREAM}"
        return await judge_origin(
            receipts,
            Origin(hello.cluster, topic_id),
            Origin(self._client.cluster_id, current_id),
            former_clusters=self._client.former_clusters,
            was_deleted=partial(self._was_deleted, stream, topic_id),
            unknown_reason=f"the cluster has changed, and the bridge can't see whether that was planned; run `{grant}`",
        )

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
            if any(map(_is_short, hello.receipts[name].receipts, verdict.held, strict=False))
        ]
        if not short:
            return
        now = await self._client.topic_ids(short)
        if any(now.get(name, "") != topic_ids.get(name, "") for name in short):
            raise CoreUnreachable("a stream was deleted during the check of its receipts")
        causes = {name: str(verdicts[name].cause) for name in short}
        _log.warning("receipts_not_held", edge=hello.edge, causes=causes)

    async def _judge(self, claims: list[Claim], found: Mapping[Probe, Location | TidegateError]) -> ReceiptAnswer:
        newest = [found.get(claim.probe()) for claim in claims]
        is_rolled_back, results = shows_rollback(newest), []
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

    def _without_leader(self, claim: Claim, error: TidegateError) -> _Held:
        """Raise the error during a failover. After that the edge goes on, and is checked when the leader is back."""
        key, now_s = (claim.stream, claim.receipt.partition), time.monotonic()
        first_s, last_s = self._failing.get(key, (now_s, now_s))
        first_s = first_s if now_s - last_s < FAILURE_KEPT_S else now_s
        self._failing[key] = first_s, now_s
        if isinstance(error, CoreUnreachable) and now_s - first_s < LEADER_WAIT_S:
            raise error
        self._fence.batches.postpone(claim.edge, claim.probe(), is_urgent=isinstance(error, CoreUnreachable))
        return _Held(UNKNOWN, f"{error}; the bridge repeats the check when the partition is available")

    async def _count(self, claim: Claim, newest: Location, *, is_rolled_back: bool) -> _Held:
        """Count the records of a receipt, given the answer for its newest sample."""
        receipt = claim.receipt
        if receipt.samples and newest.place in (Place.PRESENT, Place.UNSEEN):
            await self._fence.found(claim.probe())
        partition = _Partition(claim, self._lookup, self._search, self._producers, partial(self._charge, claim.edge))
        if (count := await count_held(claim, newest, partition, is_rolled_back=is_rolled_back)) != UNKNOWN:
            return _Held(count)
        if not receipt.samples:
            return _Held(UNKNOWN, "the cluster has forgotten a producer whose offsets the edge never learned")
        self._fence.batches.postpone(claim.edge, claim.probe(), is_urgent=False)
        command = f"tidegate acl add {self._user} --allow read --stream {claim.stream}"
        return _Held(UNKNOWN, f"the bridge may not read {claim.stream}; run `{command}`")

    def _charge(self, edge: str, size_bytes: int) -> None:
        if size_bytes:
            self._reads.take(edge, time.monotonic(), size_bytes)


def _cost(location: Location) -> int:
    return max(location.read_bytes, LOST_BYTES if location.place is Place.LOST else 0)


def _is_short(receipt: Receipt, held: int) -> bool:
    return held != UNKNOWN and held < receipt.records
