"""Adds what only the bridge needs to the cluster client: channels for batches, missing topics, and frozen leaders."""

import asyncio
import contextlib
import itertools
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import structlog

from tidegate_bridge.errors import Chance, CoreRefused, CoreUnreachable, refused
from tidegate_bridge.kafka import api
from tidegate_bridge.kafka.limits import ClusterLimits, node_setting, read_node_settings
from tidegate_bridge.kafka.producer_connection import ProducerConnection
from tidegate_bridge.kafka.shared_request import SharedRequest
from tidegate_runtime.address import Address
from tidegate_runtime.backoff import Backoff
from tidegate_runtime.failures import detached
from tidegate_runtime.kafka_client import topic_settings
from tidegate_runtime.kafka_client.cluster import OVERDUE_S, ClusterClient
from tidegate_runtime.kafka_client.connection import ClientOptions
from tidegate_runtime.kafka_client.conversation import LoginRefused
from tidegate_runtime.kafka_client.fetch import Fetched, fetch_request, read_fetched
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.kafka_client.metadata import ClusterInfo, TopicInfo
from tidegate_runtime.kafka_client.offsets import EARLIEST, LATEST, offsets_request, read_offset
from tidegate_runtime.kafka_client.stream_creation import (
    Answer,
    create_topic_request,
    create_with_safeguards,
    read_created,
)
from tidegate_runtime.kafka_client.topic_settings import StreamOptions
from tidegate_runtime.tasks import spawn
from tidegate_wire.errors import TidegateError
from tidegate_wire.identifiers import Offset, ProducerEpoch, ProducerId
from tidegate_wire.kafka.batch_lookup import BRIDGE_CLIENT_ID
from tidegate_wire.kafka.messages import ErrorCode, MessageError

_log = structlog.get_logger()


CONNECT_TIMEOUT_MS: Final = 5_000
"""TCP retries a lost SYN after 1 and 3 seconds; a node that took neither is not there."""
FETCH_BYTES_MAX: Final = 1024 * 1024
"""The size of one Fetch of a compacted topic at start-up. It holds some ten thousand small records."""
TOPIC_CREATION_TIMEOUT_MS: Final = 10_000
"""The timeout from CreateTopics until each partition has a leader. A healthy cluster takes well under a second."""

BATCH_CHANNELS: Final = 8
"""The connections to each node that carry edges' batches. The bridge's own requests use channel 0.

Apache Kafka handles one request of a connection at a time, including its sync and replication. So a single connection
would carry only some hundred batches a second. The built-in core handles them together, and needs only one.
"""

LOOKUP_CHANNEL: Final = BATCH_CHANNELS + 1
"""The connection for `batch_lookup`, whose requests can wait for followers or read large batches."""

PRODUCER_IDS_AT_ONCE: Final = 200
"""Each starting edge needs a request of its own for a producer id.

Those use the negative channels, as many as batches do, so that no other request queues up behind them.
"""

RECONNECT_MS: Final = Backoff(first=50, longest=5_000)
TOPIC_POLL_MS: Final = Backoff(first=20, longest=500)

PROBE_TOPIC: Final = "tidegate.commands.-probe"
"""A name that a bridge may create, and that no command channel can have."""

_RESTORED: Final = "tidegate.restored.ms"
"""A node setting that only the built-in core has."""


Tenure = tuple[Address, int, int]
"""A partition's leader, and how often the connections to that node and the partition's leadership have changed.

While it stays the same, the partition has not been rolled back.
"""


class KafkaClient(ClusterClient[ProducerConnection]):
    """The bridge's client of the core. All methods must run in one event loop."""

    def __init__(
        self,
        bootstrap: Sequence[Address],
        *,
        request_timeout_ms: int,
        chance: Chance,
        login: Login | None = None,
        batch_bytes_max: int = 1_000_000,
    ) -> None:
        login = login or Login()
        super().__init__(
            bootstrap,
            login,
            connect=self._connect,
            pause_s=lambda failures: RECONNECT_MS.jittered(failures, chance) / 1000,
            is_patient=True,
            chance=chance,
        )
        self._diagnosed: set[Address] = set()
        self._options = ClientOptions(
            client_id=BRIDGE_CLIENT_ID,
            login=login,
            connect_timeout_ms=CONNECT_TIMEOUT_MS,
            request_timeout_ms=request_timeout_ms,
        )
        self.limits = ClusterLimits(batch_bytes_max)
        self.before_use: Callable[[ClusterInfo], Awaitable[None]] | None = None
        """Awaited before topics are created or used. It raises `CoreUnreachable` to keep the bridge off them."""
        self.before_creation: Callable[[str], Awaitable[None]] | None = None
        """Awaited with a topic's name when a cluster other than the built-in core has said that it would create it."""
        self.after_creation: Callable[[], Awaitable[None]] | None = None
        """Awaited when this client has created topics."""
        self.inherited_restored_ms = 0
        """When a cluster from which the gateway has moved here was restored from a backup."""
        self.former_clusters: tuple[str, ...] | None = ()
        """The clusters from which the gateway has moved here, or None if ACLs hide that."""
        self.changes = 0
        """It rises whenever a `tenure` changes."""
        self._connection_changes: Counter[Address] = Counter()
        self._leader_changes: Counter[tuple[str, int]] = Counter()
        self._leader_epochs: dict[tuple[str, int], tuple[int | None, int]] = {}
        self._request_timeout_ms = request_timeout_ms
        self._failures: dict[Address, tuple[str, int]] = {}
        """For each node that can't be connected to, the last reason and the number of failures in a row."""
        self._batch_channels = 1
        self._producer_id_requests = itertools.count()
        self._producer_id_turns = asyncio.Semaphore(PRODUCER_IDS_AT_ONCE)
        self._watch: asyncio.Task[None] | None = None
        self._metadata: SharedRequest[str, ClusterInfo] = SharedRequest(lambda topics: self.describe(set(topics)))
        self._topic_ids: SharedRequest[str, ClusterInfo] = SharedRequest(
            lambda topics: self.describe_with_ids(sorted(set(topics)))
        )

    async def close(self) -> None:
        """Close every connection; requests without an answer fail."""
        await self._metadata.close()
        await self._topic_ids.close()
        if self._watch is not None:
            self._watch.cancel()
            await asyncio.gather(self._watch, return_exceptions=True)
        await super().close()

    @property
    def connections(self) -> int:
        """The number of nodes to which there is a connection."""
        return len({connection.address for connection in self._pool.open_ones()})

    def nodes(self) -> list[Address]:
        """Return the addresses of the nodes in the newest metadata."""
        return list(self.addresses.values())

    def tenure(self, topic: str, partition: int) -> Tenure | None:
        """Return the partition's current tenure, or None if its leader is not known."""
        address = self.leader_address(topic, partition)
        if address is None:
            return None
        return address, self._connection_changes[address], self._leader_changes[topic, partition]

    async def reach_leader(self, topic: str, partition: int) -> Tenure | None:
        """Connect to the partition's leader if need be, and return its tenure. Raises like `leader`."""
        await self.leader(topic, partition)
        return self.tenure(topic, partition)

    def forget_leader(self, topic: str, partition: int) -> None:
        """Forget a leader, and end its tenure."""
        if self.leader_address(topic, partition) is not None:
            self._leader_changed((topic, partition))
        super().forget_leader(topic, partition)

    async def describe(self, topics: Iterable[str] | None, *, at: Address | None = None) -> ClusterInfo:
        """Ask for metadata, and end the tenures whose leader or leader epoch has changed."""
        cluster = await super().describe(topics, at=at)
        for name, topic in cluster.topics.items():
            for one in topic.partitions:
                key, leadership = (name, one.partition), (one.leader, one.leader_epoch)
                if self._leader_epochs.setdefault(key, leadership) != leadership:
                    self._leader_epochs[key] = leadership
                    self._leader_changed(key)
        return cluster

    def _leader_changed(self, key: tuple[str, int]) -> None:
        self._leader_changes[key] += 1
        self.changes += 1

    def _connection_changed(self, address: Address) -> None:
        self._connection_changes[address] += 1
        self.changes += 1

    def batch_channel(self, producer_id: int, partition: int) -> int:
        """Return the channel for a producer's batches to a partition. They all use the same one, to stay in order."""
        return 1 + (producer_id + partition) % self._batch_channels

    def ready_leader(self, topic: str, partition: int, channel: int) -> ProducerConnection | None:
        """An open connection with room to write to the partition's leader, if there is one now."""
        address = self.leader_address(topic, partition)
        connection = None if address is None else self._pool.ready((address, channel))
        return connection if connection is not None and connection.writable else None

    async def leader(self, topic: str, partition: int, channel: int = 0) -> ProducerConnection:
        """A connection to the partition's leader with room to write, looked up and opened as needed.

        Raises:
            CoreUnreachable: there is no leader, or it can't be connected to.
            CoreRefused: the core says that there is no such topic.
        """
        address = self.leader_address(topic, partition)
        if address is None:
            code = (await self.refresh([topic])).errors.get(topic)
            address = self.leader_address(topic, partition)
            if address is None:
                if code is not None:
                    raise refused(f"topic {topic}", code)
                raise CoreUnreachable(f"partition {partition} of {topic} has no leader")
        try:
            connection = await self._pool.get((address, channel))
        except CoreUnreachable:
            self.forget_leader(topic, partition)
            raise
        await connection.drained()
        return connection

    async def refresh(self, topics: Iterable[str]) -> ClusterInfo:
        """Ask for the metadata of `topics`. Calls that arrive while a request is in flight share the next one.

        Raises:
            CoreUnreachable: no node answered.
        """
        return await self._metadata.ask(topics)

    async def ensure_topics(
        self, specs: Mapping[str, api.TopicSpec], may_create: Callable[[str], bool] = lambda _topic: True
    ) -> dict[str, int | CoreRefused]:
        """Look up topics, and create those that are missing.

        Returns:
            For each topic its number of partitions, or why it is not available. A missing topic for which `may_create`
            returns False is left out.

        Raises:
            CoreUnreachable: the core does not answer, or new partitions got no leader in time.
        """
        cluster = await self.refresh(specs)
        if self.before_use is not None:
            await self.before_use(cluster)
        topics = dict(cluster.topics)
        missing = {
            name: spec for name, spec in specs.items() if cluster.error_of(name) is ErrorCode.unknown_topic_or_partition
        }
        withheld = {name for name in missing if not may_create(name)}
        missing = {name: spec for name, spec in missing.items() if name not in withheld}
        not_made: dict[str, int | CoreRefused] = {}
        if missing:
            defaults = None if await self.is_built_in_core() else await self.defaults()
            for name, spec in missing.items():
                if (refusal := await self._create_topic(name, spec, defaults)) is not None:
                    self.limits.not_created(name, refusal)
                    not_made[name] = refusal
            created = missing.keys() - not_made.keys()
            topics |= await self._wait_for_leaders(created)
            if self.after_creation is not None:
                await self.after_creation()
        found: dict[str, int | CoreRefused] = {}
        for name in specs.keys() - not_made.keys() - withheld:
            if name in topics and topics[name].partitions:
                found[name] = len(topics[name].partitions)
            else:
                found[name] = refused(f"topic {name}", cluster.error_of(name))
        await self._look_at_limits({name: topics[name].replicas for name in found if isinstance(found[name], int)})
        return found | not_made

    async def ensure_internal(self, stream: str) -> int:
        """Look up an internal stream, create it if it is missing, and return its number of partitions.

        Raises:
            CoreUnreachable, CoreRefused: the stream is not available.
        """
        found = (await self.ensure_topics({stream: api.INTERNAL_SPEC}))[stream]
        if isinstance(found, CoreRefused):
            raise found
        return found

    async def describe_ids(self, topics: Iterable[str]) -> ClusterInfo:
        """Describe at least these topics, with their ids. Concurrent calls share a request.

        Raises:
            CoreUnreachable: no node answered.
        """
        return await self._topic_ids.ask(topics)

    async def topic_ids(self, topics: Iterable[str]) -> dict[str, str]:
        """Return the topic ids in hexadecimal, for the topics for which the core reports one.

        Raises:
            CoreUnreachable: no node answered.
        """
        names = list(topics)
        found = (await self.describe_ids(names)).topics
        return {name: found[name].topic_id for name in names if name in found and found[name].topic_id}

    async def restored_ms(self, connection: ProducerConnection) -> int:
        """Return when that node was restored from a backup (Unix time), or 0 if it reports no restore.

        Raises:
            CoreUnreachable: the node does not answer.
        """
        node = self.node_at(connection.address)
        return await node_setting(connection.call, node, _RESTORED) or 0

    async def defaults(self) -> dict[str, str]:
        """Return those of the cluster's defaults for new topics that it reveals. One node stands for all."""
        failure = CoreUnreachable("the cluster has not named any of its nodes yet")
        for address in self.candidates():
            if (node := self.node_at(address)) is not None:
                try:
                    return await read_node_settings(partial(self.call_at, address), node, topic_settings.NODE_SETTINGS)
                except CoreUnreachable as error:
                    failure = detached(error)
        raise detached(failure)

    async def _look_at_limits(self, replicas: Mapping[str, int]) -> None:
        await self.limits.look_at_topics(self.call_any, replicas, is_built_in=await self.is_built_in_core())
        for address in self.candidates():
            if (node := self.node_at(address)) is not None:
                await self.limits.look_at_node(partial(self.call_at, address), node)
                return

    async def would_accept(self, settings: Mapping[str, str]) -> bool:
        """Whether the cluster is known to allow these topic settings. Nothing is created.

        Raises:
            CoreUnreachable: no node answered.
        """
        answer = await self._ask_to_create(PROBE_TOPIC, 1, StreamOptions(settings=settings), only_check=True)
        return answer.code is ErrorCode.none

    async def _ask_to_create(self, name: str, partitions: int, options: StreamOptions, *, only_check: bool) -> Answer:
        request = create_topic_request(
            name, partitions, options, timeout_ms=self._request_timeout_ms, only_check=only_check
        )
        controller = None if self.controller is None else self.addresses.get(self.controller)
        return read_created(await (self.call_any(request) if controller is None else self.call_at(controller, request)))

    async def _create_topic(
        self, name: str, spec: api.TopicSpec, defaults: Mapping[str, str] | None
    ) -> CoreRefused | None:
        """Create a topic, or return why the cluster refuses it. `defaults` is None for the built-in core."""

        async def create(options: StreamOptions, *, only_check: bool) -> Answer:
            if not only_check and defaults is not None and self.before_creation is not None:
                if (answer := await create(options, only_check=True)).code is not ErrorCode.none:
                    return answer
                await self.before_creation(name)
            return await self._ask_to_create(name, spec.partitions, options, only_check=only_check)

        asked = StreamOptions(settings=spec.configs)
        safeguards = topic_settings.safeguards(name, asked, node=defaults, nodes=len(self.nodes()))
        # The spec's own settings come last, so that they take precedence.
        safeguards += [topic_settings.optional_setting(*one) for one in spec.configs_if_known.items()]
        code, message, settings, *_ = await create_with_safeguards(create, asked, safeguards)
        if code is ErrorCode.none:
            self.limits.created(name, spec, defaults, settings)
        elif code.retriable:
            raise CoreUnreachable(f"topic {name} can't be created now: {code.name}")
        elif code is not ErrorCode.topic_already_exists:  # another bridge may have been faster
            return refused(f"topic {name}", code, message)
        return None

    async def _wait_for_leaders(self, names: Iterable[str]) -> dict[str, TopicInfo]:
        requested = set(names)
        failures = 0
        try:
            async with asyncio.timeout(TOPIC_CREATION_TIMEOUT_MS / 1000):
                while True:
                    topics = (await self.refresh(requested)).topics
                    found = {name: topics[name] for name in requested if name in topics}
                    if len(found) == len(requested) and all(
                        topic.partitions and None not in topic.leaders for topic in found.values()
                    ):
                        return found
                    failures += 1
                    await asyncio.sleep(TOPIC_POLL_MS.jittered(failures, self._chance) / 1000)
        except TimeoutError as error:
            raise CoreUnreachable(f"topics without a leader: {', '.join(sorted(requested))}") from error

    async def init_producer_id(self) -> tuple[ProducerId, ProducerEpoch]:
        """Request a new producer id.

        Raises:
            CoreUnreachable: no answer, or no producer id is available at the moment.
            CoreRefused: the core does not give one.
        """
        async with self._producer_id_turns:
            channel = -1 - next(self._producer_id_requests) % self._batch_channels
            response = await self.call_any(api.init_producer_id_request(), channel)
        code, producer_id, producer_epoch = api.read_producer_id(response)
        _raise_for(code, "a producer id")
        return producer_id, producer_epoch

    async def earliest_offset(self, topic: str, partition: int) -> Offset:
        """Where the partition's log begins.

        Raises:
            CoreUnreachable: no leader, or no answer.
            CoreRefused: the core does not say.
        """
        return await self._ask_leader(topic, partition, offsets_request({topic: {partition: EARLIEST}}), read_offset)

    async def end_offset(self, topic: str, partition: int) -> Offset:
        """Return the offset after the partition's last acknowledged record.

        Raises:
            CoreUnreachable: no leader, no answer, or a new leader does not know that offset yet.
            CoreRefused: the core does not say.
        """
        request = offsets_request({topic: {partition: LATEST}})
        return await self._ask_leader(topic, partition, request, read_offset)

    async def check_readable(self, topic: str, partition: int) -> None:
        """Raise like `end_offset`, unless a Fetch from the partition's leader gets all acknowledged records.

        Apache Kafka answers a Fetch with an outdated high watermark, and no error, on a new leader and on a node that
        has become a follower. The bridge would then miss the newest producer ids, revocations and commands. Such a
        node does refuse to list the end offset (KIP-207), so the bridge asks for that first.
        """
        connection = await self.leader(topic, partition)
        if not topic_settings.is_built_in_core(connection.conversation.versions):
            await self.end_offset(topic, partition)

    async def fetch(self, topic: str, partition: int, offset: Offset) -> Fetched:
        """What the partition has from `offset` on; OFFSET_OUT_OF_RANGE is left to the caller.

        Raises:
            CoreUnreachable: no leader, or no answer.
            CoreRefused: the core refuses.
        """

        def read(response: Any) -> tuple[ErrorCode, Fetched]:
            fetched = read_fetched(response)
            code = ErrorCode.none if fetched.error_code is ErrorCode.offset_out_of_range else fetched.error_code
            return code, fetched

        request = fetch_request(topic, partition, offset, FETCH_BYTES_MAX)
        await self.check_readable(topic, partition)
        return await self._ask_leader(topic, partition, request, read)

    async def produce(self, topic: str, partition: int, batch: bytes) -> Offset:
        """Write one of the bridge's own batches, without retrying.

        Raises:
            CoreUnreachable: no leader, or no answer, or a transient error in the core.
            CoreRefused: the core refuses the batch.
        """
        connection = await self.leader(topic, partition)
        try:
            stored = self.limits.to_store(topic, batch)
            result = await connection.produce(topic, partition, stored, self._request_timeout_ms)
        except CoreUnreachable:
            self.forget_leader(topic, partition)
            raise
        if result.error_code is not ErrorCode.none:
            self.forget_leader(topic, partition)
        _raise_for(result.error_code, f"partition {partition} of {topic}", result.message)
        return Offset(result.base_offset)

    async def _ask_leader[R](self, topic: str, partition: int, request: Any, read: Callable[[Any], tuple[Any, R]]) -> R:
        connection = await self.leader(topic, partition)
        try:
            code, answer = read(await connection.call(request))
        except CoreUnreachable:
            self.forget_leader(topic, partition)
            raise
        if code is not ErrorCode.none:
            self.forget_leader(topic, partition)
        _raise_for(code, f"partition {partition} of {topic}")
        return answer

    async def _diagnose(self, failure: CoreUnreachable, address: Address) -> CoreUnreachable:
        explained = await super()._diagnose(failure, address)
        if explained.is_diagnosed and address not in self._diagnosed:
            self._diagnosed.add(address)
            _log.warning("core_unreachable", address=str(address), reason=str(explained), hint=explained.hint)
        return explained

    async def _connect(self, address: Address) -> ProducerConnection:
        """Open a channel to a node. Only changes in the node's state are logged, not each channel's."""
        try:
            connection = await ProducerConnection.open(address, self._options)
        except TidegateError as error:
            reason, count = self._failures.get(address, ("", 0))
            self._failures[address] = str(error), count + 1
            if reason != str(error):
                event = "core_login_refused" if isinstance(error, LoginRefused) else "core_unreachable"
                _log.warning(event, address=str(address), reason=str(error), hint=error.hint)
            raise
        connection.on_closed = partial(self._connection_changed, address)
        self._connection_changed(address)
        is_built_in = topic_settings.is_built_in_core(connection.conversation.versions)
        self._batch_channels = 1 if is_built_in else BATCH_CHANNELS
        _, count = self._failures.pop(address, ("", 0))
        if count or all(other.address != address for other in self._pool.open_ones()):
            _log.info("core_connected", address=str(address), after_failures=count)
        self._watch = self._watch or spawn(self._watch_leaders())
        return connection

    async def _watch_leaders(self) -> None:
        while True:
            await asyncio.sleep(OVERDUE_S / 2)
            for connection in self._pool.open_ones():
                if connection.partitions and connection.waited_s > OVERDUE_S:
                    with contextlib.suppress(TidegateError, TimeoutError, MessageError):
                        async with asyncio.timeout(OVERDUE_S):
                            await self._leave_if_replaced(connection)

    async def _leave_if_replaced(self, silent: ProducerConnection) -> None:
        """Close a silent connection whose node no longer leads, so that its batches are sent to the new leaders."""
        other = self.candidates()[0]
        if other == silent.address:
            return
        await self.describe({topic for topic, _ in silent.partitions}, at=other)
        leaders = {self.leader_address(topic, partition) for topic, partition in silent.partitions}
        if leaders - {None, silent.address} and silent.waited_s > OVERDUE_S:
            silent.close(CoreUnreachable(f"the core at {silent.address} does not answer, and another node leads"))


def _raise_for(code: ErrorCode, what: str, message: str = "") -> None:
    if code is ErrorCode.none:
        return
    if code.retriable:
        raise CoreUnreachable(f"{what}: {message or code.name}")
    raise refused(what, code, message)
