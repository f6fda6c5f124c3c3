"""Finds out whether the cluster still has a batch: by a request of the built-in core, or else by fetching the batch."""

import asyncio
import math
import time
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import Final

from tidegate_bridge.errors import CoreRefused, CoreUnreachable, refused
from tidegate_bridge.kafka.client import LOOKUP_CHANNEL, KafkaClient
from tidegate_bridge.kafka.producer_connection import ProducerConnection
from tidegate_bridge.kafka.shared_request import SharedRequest
from tidegate_runtime.address import Address
from tidegate_runtime.kafka_client.fetch import Fetched, fetch_request, read_fetched
from tidegate_wire.errors import TidegateError
from tidegate_wire.kafka.batch_lookup import (
    LOOKUP_API,
    PROBES_MAX,
    Location,
    Place,
    Probe,
    decode_locations,
    encode_probes,
    identify,
)
from tidegate_wire.kafka.messages import ErrorCode, MessageError

ANSWER_S: Final = 5.0
"""How long a leader may take. A frozen one must not hold up a handshake until the request timeout."""

FETCHES_AT_ONCE: Final = 32
"""The most batches that are being fetched. Each can have a megabyte."""

FETCH_BYTES: Final = 4_096
"""What a Fetch counts as in `Location.read_bytes`, besides its records."""

REFUSAL_KEPT_S: Final = 30.0
"""For this long a missing permission is not tried again, because the cluster logs each denial."""

_Key = tuple[str, int]


class BatchLookup:
    """Answers probes. Concurrent callers share their requests."""

    def __init__(self, client: KafkaClient) -> None:
        self._client = client
        self._requests: dict[Address, SharedRequest[Probe, dict[Probe, Location]]] = {}
        self._spans: dict[_Key, SharedRequest[int, tuple[int, int]]] = {}
        self._fetches = asyncio.Semaphore(FETCHES_AT_ONCE)
        self._refused_s: dict[str, float] = {}

    async def close(self) -> None:
        """Cancel the requests."""
        await asyncio.gather(*(one.close() for one in self._requests.values()))
        await asyncio.gather(*(one.close() for one in self._spans.values()))

    async def has_request(self, stream: str, partition: int) -> bool:
        """Whether the partition's leader answers probes itself, and so reports the state of producers."""
        return _has_request(await self._client.leader(stream, partition, LOOKUP_CHANNEL))

    async def find(self, probe: Probe) -> Location:
        """Answer one probe.

        Raises:
            CoreUnreachable: the partition has no leader that is sure of its high watermark.
            CoreRefused: the bridge may not even describe the stream.
        """
        (found,) = await self.find_all([probe])
        if isinstance(found, TidegateError):
            raise found
        return found

    async def find_all(self, probes: Sequence[Probe]) -> list[Location | TidegateError]:
        """Return for each probe its answer, or the error that `find` would raise."""
        by_leader: defaultdict[ProducerConnection | _Key, list[Probe]] = defaultdict(list)
        for probe in dict.fromkeys(probes):
            ready = self._client.ready_leader(probe.stream, probe.partition, LOOKUP_CHANNEL)
            key = ready if ready is not None and _has_request(ready) else (probe.stream, probe.partition)
            by_leader[key].append(probe)
        found: dict[Probe, Location | TidegateError] = {}
        if len(by_leader) == 1:  # the usual case needs no task
            await self._ask(*by_leader.values(), found=found)
        else:
            await asyncio.gather(*(self._ask(some, found=found) for some in by_leader.values()))
        return [found[probe] for probe in probes]

    async def _ask(self, probes: list[Probe], *, found: dict[Probe, Location | TidegateError]) -> None:
        """Answer probes that have the same leader."""
        try:
            async with asyncio.timeout(ANSWER_S):
                connection = await self._client.leader(probes[0].stream, probes[0].partition, LOOKUP_CHANNEL)
                answers = await self._request_at(connection.address).ask(probes) if _has_request(connection) else None
            for probe in probes:
                location = await self._fetch(connection, probe) if answers is None else answers[probe]
                found[probe] = location if location.error is ErrorCode.none else self._failure(probe, location.error)
        except (TidegateError, MessageError, TimeoutError) as error:
            is_lasting = isinstance(error, CoreRefused) and not error.code.retriable
            failure = (
                error
                if isinstance(error, CoreRefused) and is_lasting
                else CoreUnreachable(str(error) or "no answer in time")
            )
            for probe in probes:
                if not is_lasting:
                    self._client.forget_leader(probe.stream, probe.partition)
                found.setdefault(probe, failure)

    def _failure(self, probe: Probe, code: ErrorCode) -> TidegateError:
        what = f"partition {probe.partition} of {probe.stream}"
        if not code.retriable:
            return refused(what, code)
        self._client.forget_leader(probe.stream, probe.partition)
        return CoreUnreachable(f"{what}: {code.name}")

    def _request_at(self, address: Address) -> SharedRequest[Probe, dict[Probe, Location]]:
        if address not in self._requests:
            self._requests[address] = SharedRequest(partial(self._request, address))
        return self._requests[address]

    async def _request(self, address: Address, probes: list[Probe]) -> dict[Probe, Location]:
        connection = await self._client.connection(address, LOOKUP_CHANNEL)
        if not _has_request(connection):
            raise CoreUnreachable(f"the core at {address} was replaced by an older version")
        answers: dict[Probe, Location] = {}
        for at in range(0, len(probes), PROBES_MAX):
            some, correlation_id = probes[at : at + PROBES_MAX], connection.conversation.next_correlation_id()
            decode = partial(decode_locations, count=len(some))
            locations = await connection.send([encode_probes(some, correlation_id)], correlation_id, decode)
            answers.update(zip(some, locations, strict=True))
        return answers

    async def _fetch(self, connection: ProducerConnection, probe: Probe) -> Location:
        """A batch that is present takes one request. Any other answer may be outdated, and is confirmed."""
        if probe.offset < 0:
            return Location()
        fetched = await self._read(connection, probe)
        if fetched is not None and (location := identify(probe, fetched.records)).place is Place.PRESENT:
            return location._replace(read_bytes=location.read_bytes + FETCH_BYTES)
        key = probe.stream, probe.partition
        if key not in self._spans:
            self._spans[key] = SharedRequest(partial(self._span, key))
        async with asyncio.timeout(ANSWER_S):
            start, end = await self._spans[key].ask([probe.offset])
        if not start <= probe.offset < end:
            return Location(place=Place.DELETED if probe.offset < start else Place.LOST, read_bytes=FETCH_BYTES)
        if (fetched := await self._read(connection, probe)) is None:
            return Location(read_bytes=FETCH_BYTES)
        if fetched.error_code is not ErrorCode.none or fetched.high_watermark <= probe.offset:
            raise CoreUnreachable(f"partition {probe.partition} of {probe.stream} has changed during a lookup")
        location = identify(probe, fetched.records)
        return location._replace(read_bytes=2 * (location.read_bytes + FETCH_BYTES))

    async def _read(self, connection: ProducerConnection, probe: Probe) -> Fetched | None:
        """Fetch the one batch at the probe's offset. Return None if the bridge may not."""
        if time.monotonic() - self._refused_s.get(probe.stream, -math.inf) < REFUSAL_KEPT_S:
            return None
        async with self._fetches, asyncio.timeout(ANSWER_S):
            fetched = read_fetched(await connection.call(fetch_request(probe.stream, probe.partition, probe.offset, 1)))
        if fetched.error_code is ErrorCode.topic_authorization_failed:
            self._refused_s[probe.stream] = time.monotonic()
            return None
        return fetched

    async def _span(self, key: _Key, offsets: list[int]) -> tuple[int, int]:
        """Return a partition's start and end offsets.

        A leader that was replaced unawares would report an old end. So if one of `offsets` is beyond the end, every
        node that answers must name the same leader.
        """
        stream, partition = key
        start, end = await self._client.earliest_offset(*key), await self._client.end_offset(*key)
        leader = self._client.leader_address(*key)
        others = [address for address in self._client.nodes() if address != leader and max(offsets) >= end]
        for named in await asyncio.gather(*(self._leader_named_by(address, key) for address in others)):
            if named not in (None, leader):
                raise CoreUnreachable(f"the leader of partition {partition} of {stream} is changing")
        return start, end

    async def _leader_named_by(self, address: Address, key: _Key) -> Address | None:
        try:
            async with asyncio.timeout(ANSWER_S / 5):
                cluster = await self._client.describe([key[0]], at=address)
        except CoreUnreachable, CoreRefused, TimeoutError:
            return None
        leaders = cluster.topics[key[0]].leaders if key[0] in cluster.topics else []
        node = leaders[key[1]] if key[1] < len(leaders) else None
        return None if node is None else cluster.nodes.get(node)


def _has_request(connection: ProducerConnection) -> bool:
    return connection.conversation.speaks(LOOKUP_API, 0)
