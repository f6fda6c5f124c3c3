"""Provides `KafkaAdmin`, which sends each admin request to the right node, or to all nodes in parallel."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from types import TracebackType
from typing import Any, Final, Self

from tidegate.errors import TidegateError
from tidegate.kafka_admin import consumer_protocol, requests
from tidegate.kafka_admin.errors import ApiMissing, CoreUnreachable, RequestRefused
from tidegate.kafka_admin.values import Allowed, DiskUsage, GroupInfo, GroupListing, OffsetFound, QuorumInfo
from tidegate_runtime.address import Address
from tidegate_runtime.kafka_client import produce
from tidegate_runtime.kafka_client.cluster import ClusterClient
from tidegate_runtime.kafka_client.configs import ConfigResource, describe_configs_request
from tidegate_runtime.kafka_client.connection import ClientOptions, KafkaConnection
from tidegate_runtime.kafka_client.fetch import fetch_request, read_fetched
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.kafka_client.metadata import ClusterInfo, metadata_request
from tidegate_runtime.kafka_client.offsets import offsets_request
from tidegate_runtime.kafka_client.retries import retrying
from tidegate_runtime.kafka_client.rights import Right, grant_hint
from tidegate_runtime.tls.identity import TlsIdentity
from tidegate_runtime.writes import Write, note_write
from tidegate_values.event import StreamPartition
from tidegate_wire.internal_streams import find_internal
from tidegate_wire.kafka.messages import ErrorCode

CLIENT_ID: Final = "tidegate-admin"

CONNECT_TIMEOUT_MS: Final = 3_000
"""TCP resends a lost SYN after one second. An operator should not have to wait for more than the third attempt."""

RETRY_INTERVAL_S: Final = 0.5
"""After a failed connection attempt, callers get the same error immediately for this long."""

REQUEST_TIMEOUT_MS: Final = 3_000
"""Admin requests are answered from memory, so a node that takes longer is effectively down."""

PARTITIONS_ASKED_MAX: Final = 1_000
"""The most partitions in one ListOffsets, which then takes a few milliseconds on both sides."""

GROUPS_ASKED_MAX: Final = 100
"""The most groups in one DescribeGroups. The response lists their members, which may be many."""

_LOG_DIRS: Final = 35
_LIST_GROUPS: Final = 16
_MOVED: Final = frozenset(
    {
        ErrorCode.not_coordinator,
        ErrorCode.coordinator_not_available,
        ErrorCode.coordinator_load_in_progress,
        ErrorCode.not_controller,
    }
)
"""Errors that mean that the coordinator or controller has moved, so that a new lookup may help."""

_ONLY_READ: Final = frozenset({1, 2, 3, 9, 10, 15, 16, 29, 32, 35, 46, 50, 55, 69})
"""The API keys of Fetch, Metadata, OffsetFetch, FindCoordinator, and the requests that list or describe.

Any other request counts as a change, so that a new one is kept with the server's backup.
"""

TRIES: Final = 3


class KafkaAdmin:
    """An admin client. Use it with `async with`, on one event loop.

    Args:
        core: Addresses of some nodes, `HOST:PORT[,HOST:PORT...]`; the others are found through them.
        request_timeout_ms: How long a node may take to answer.
        login: How to authenticate; every method may raise `LoginRefused`. With None, the connection is plain text
            unless `tls` is given.
        tls: Short for `login=Login(identity=tls)`.

    Raises:
        AddressError: `core` is not a list of addresses.
    """

    def __init__(
        self,
        core: str,
        *,
        request_timeout_ms: int = REQUEST_TIMEOUT_MS,
        login: Login | None = None,
        tls: TlsIdentity | None = None,
    ) -> None:
        self.core = core
        self.login = login or Login(identity=tls)
        options = ClientOptions(
            client_id=CLIENT_ID,
            login=self.login,
            connect_timeout_ms=CONNECT_TIMEOUT_MS,
            request_timeout_ms=request_timeout_ms,
        )
        self._client = ClusterClient(
            Address.parse_list(core),
            self.login,
            connect=lambda address: self._connect(address, options),
            pause_s=lambda _: RETRY_INTERVAL_S,
            is_patient=False,
        )
        self.request_timeout_ms = request_timeout_ms
        self.cluster: ClusterInfo | None = None
        """The newest answer to `describe_cluster`."""
        self.reconnects = 0
        """How often a node was connected to again. It may have restarted with other data."""
        self._connected: set[Address] = set()

    async def _connect(self, address: Address, options: ClientOptions) -> KafkaConnection:
        connection = await KafkaConnection.open(address, options)
        self.reconnects += address in self._connected
        self._connected.add(address)
        return connection

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if isinstance(error, RequestRefused) and error.missing is not None:  # only the client knows its principal
            error.hint = grant_hint(self.login, self.core, error.missing.options())
        await self._client.close()

    # --- the cluster

    async def describe_cluster(self) -> ClusterInfo:
        """Return the nodes, the controller and the topics, as reported by the first node that answers.

        Raises:
            CoreUnreachable: no node answers.
        """
        cluster = self.cluster = await self._client.describe(None)
        self._client.drop_former_nodes()
        return cluster

    async def known_cluster(self) -> ClusterInfo:
        """Return the latest result of `describe_cluster`, calling it if there is none yet.

        Raises:
            CoreUnreachable: no node answers.
        """
        return self.cluster or await self.describe_cluster()

    async def is_built_in_core(self) -> bool:
        """Return whether the cluster is Tidegate's own core. This needs no permission.

        Raises:
            CoreUnreachable: no node answers.
        """
        return await self._client.is_built_in_core()

    async def topic_ids(self, topics: Sequence[str]) -> dict[str, str]:
        """Return the ids of those topics that exist. They are empty on a cluster without topic ids.

        Raises:
            CoreUnreachable: no node answers.
        """
        return {name: topic.topic_id for name, topic in (await self._client.describe_with_ids(topics)).topics.items()}

    async def allowed(self, topics: Iterable[str]) -> Allowed:
        """Return the operations that ACLs allow this client on the cluster and on these topics.

        Raises:
            CoreUnreachable: no node answers.
        """
        return requests.read_allowed(await self.call_any(metadata_request(topics, with_operations=True)))

    async def probe(self, node: int) -> float:
        """Measure how long a node takes to answer, in ms.

        Raises:
            CoreUnreachable: the node does not answer.
        """
        loop = asyncio.get_running_loop()
        request = metadata_request(())
        address = await self._address(node)
        began = loop.time()
        await self._client.call_at(address, request)
        return (loop.time() - began) * 1000

    async def describe_quorum(self) -> QuorumInfo:
        """Return the leader of the metadata quorum.

        Raises:
            CoreUnreachable: no node answers.
            ApiMissing: the cluster has no such quorum, or does not describe it.
            RequestRefused: the quorum has no leader at the moment.
        """
        return requests.read_quorum(await self.call_any(requests.quorum_request()))

    async def describe_disk(self, node: int) -> DiskUsage:
        """Return the sizes of a node's replicas, and the free space on its disk.

        Raises:
            CoreUnreachable: the node does not answer.
            ApiMissing: the node does not support the request.
        """
        address = await self._address(node)
        version = 4 if await self._speaks(address, _LOG_DIRS, 4) else 1
        return requests.read_log_dirs(await self._client.call_at(address, requests.log_dirs_request(version)))

    async def describe_settings(self, node: int, *names: str) -> dict[str, str]:
        """Return a node's settings, under Kafka's names. Settings that the node does not have are left out.

        Raises:
            CoreUnreachable: the node does not answer.
            ApiMissing: the node does not support the request.
            RequestRefused: the client is not authorized.
        """
        request = describe_configs_request(ConfigResource.NODE, [str(node)], names)
        return requests.read_settings(await self.call_node(node, request))

    # --- offsets

    async def list_offsets(
        self, partitions: Iterable[StreamPartition], timestamp_ms: int
    ) -> dict[StreamPartition, OffsetFound]:
        """Look up each partition's offset for a time (ms since the Unix epoch), `EARLIEST` or `LATEST`.

        Partitions without a leader, or whose leader does not answer, are left out.

        Raises:
            CoreUnreachable: some partitions have leaders, but none of the leaders answers.
        """
        cluster = await self.known_cluster()
        by_leader: dict[int, list[StreamPartition]] = {}
        for partition in partitions:
            leader = leader_of(cluster, partition)
            if leader is not None:
                by_leader.setdefault(leader, []).append(partition)
        chunks = [
            (leader, mine[start : start + PARTITIONS_ASKED_MAX])
            for leader, mine in by_leader.items()
            for start in range(0, len(mine), PARTITIONS_ASKED_MAX)
        ]
        answers = await asyncio.gather(
            *(self.call_node(leader, _offsets_request(mine, timestamp_ms)) for leader, mine in chunks),
            return_exceptions=True,
        )
        found: dict[StreamPartition, OffsetFound] = {}
        for answer in _some(answers):
            found |= requests.read_offsets(answer)
        return found

    async def fetch_batches(self, partition: StreamPartition, offset: int, bytes_max: int) -> bytes | memoryview:
        """Fetch record batches, starting with the one that holds `offset`. The first is returned whatever its size.

        Raises:
            CoreUnreachable: the leader does not answer, or there is none.
            RequestRefused: the node is not the leader, or does not have the offset.
        """
        request = fetch_request(*partition, offset, bytes_max)
        fetched = read_fetched(await self._client.call_at(await self._leader(partition), request))
        what = f"{partition.stream}[{partition.partition}]"
        requests.check(fetched.error_code, what, needs=Right("read", (partition.stream,)))
        return fetched.records

    async def produce_batch(
        self,
        partition: StreamPartition,
        batch: bytes,
        *,
        timeout_ms: int,
        acks: int = produce.ACKS_ALL,
        node: int | None = None,
    ) -> None:
        """Send one record batch to the partition's leader, or to `node`, without retrying.

        Raises:
            CoreUnreachable: the leader does not answer, or there is none.
            RequestRefused: the node is not the leader, or does not accept the batch.
        """
        address = await (self._leader(partition) if node is None else self._address(node))
        connection = await self._client.connection(address)
        if not connection.conversation.speaks(produce.API_KEY, produce.API_VERSION):
            raise ApiMissing("Produce")
        if (row := find_internal(partition.stream)) and row.restored:
            note_write(Write.RECORDS)
        result = await connection.produce(*partition, batch, timeout_ms, acks)
        what = f"{partition.stream} can't be written"
        requests.check(result.error_code, what, result.message, needs=Right("write", (partition.stream,)))

    async def _leader(self, partition: StreamPartition) -> Address:
        await self.known_cluster()
        if (address := self._client.leader_address(*partition)) is None:
            raise CoreUnreachable(
                f"{partition.stream}[{partition.partition}] has no leader", hint="run `tidegate cluster health`"
            )
        return address

    # --- groups

    async def list_groups(self) -> list[GroupListing]:
        """All groups, from all nodes that answer.

        Raises:
            CoreUnreachable: no node answers.
            ApiMissing: the cluster does not list groups.
        """
        cluster = await self.known_cluster()
        answers = await asyncio.gather(*(self._list_groups(node) for node in cluster.nodes), return_exceptions=True)
        return [group for groups in _some(answers) for group in groups]

    async def _list_groups(self, node: int) -> list[GroupListing]:
        version = 4 if await self._speaks(await self._address(node), _LIST_GROUPS, 4) else 3
        return requests.read_groups(await self.call_node(node, requests.groups_request(version)), node)

    async def describe_groups(self, coordinators: Mapping[str, int]) -> dict[str, GroupInfo]:
        """Return the state and members of groups, given each one's coordinator.

        Groups without an answer are left out.

        Raises:
            CoreUnreachable: no coordinator answers.
            ApiMissing: the cluster does not describe groups.
        """
        by_node: dict[int, list[str]] = {}
        for group, node in coordinators.items():
            by_node.setdefault(node, []).append(group)
        answers = await asyncio.gather(
            *(
                self._describe_groups(node, names[start : start + GROUPS_ASKED_MAX])
                for node, names in by_node.items()
                for start in range(0, len(names), GROUPS_ASKED_MAX)
            ),
            return_exceptions=True,
        )
        found: dict[str, GroupInfo] = {}
        for answer in _some(answers):
            found |= answer
        return found

    async def _describe_groups(self, node: int, names: list[str]) -> dict[str, GroupInfo]:
        """Ask for groups of the consumer protocol first, and then for the others as classic groups."""
        found: dict[str, GroupInfo] = {}
        request = consumer_protocol.describe_request(names)
        if await self.speaks(node, request):
            found = consumer_protocol.read_described(await self.call_node(node, request))
        if others := [name for name in names if name not in found]:
            found |= requests.read_described_groups(
                await self.call_node(node, requests.describe_groups_request(others))
            )
        return found

    async def find_coordinator(self, group: str) -> int:
        """The node that coordinates a group.

        Raises:
            CoreUnreachable: no node answers.
            RequestRefused: there is no coordinator at the moment.
        """
        return requests.read_coordinator(await self.call_any(requests.coordinator_request(group)), group)

    async def committed_offsets(self, coordinators: Mapping[str, int]) -> dict[str, dict[StreamPartition, int]]:
        """Return the committed offsets of groups, given each one's coordinator.

        Groups without an answer are left out.

        Raises:
            CoreUnreachable: no coordinator answers.
        """
        names = list(coordinators)
        answers = await asyncio.gather(
            *(self._committed(group, coordinators[group]) for group in names), return_exceptions=True
        )
        _some(answers)
        return {
            group: answer for group, answer in zip(names, answers, strict=True) if not isinstance(answer, BaseException)
        }

    async def _committed(self, group: str, node: int) -> dict[StreamPartition, int]:
        return requests.read_committed(await self.call_node(node, requests.committed_request(group)), group)

    async def call_coordinator(self, group: str, request: Any) -> Any:
        """Find a group's coordinator, and send it a request.

        Raises:
            CoreUnreachable, RequestRefused: the group has no coordinator at the moment.
        """
        return await self.call_node(await self.find_coordinator(group), request)

    # --- sending requests

    async def call_node(self, node: int, request: Any) -> Any:
        """Send a request to the node with this id.

        Raises:
            CoreUnreachable: it does not answer, or is not known.
            ApiMissing: it does not have the API.
        """
        _note_if_change(request)
        return await self._client.call_at(await self._address(node), request)

    async def speaks(self, node: int, request_type: Any) -> bool:
        """Whether a node supports this request type and version.

        Raises:
            CoreUnreachable: it does not answer.
        """
        return await self._speaks(await self._address(node), request_type.__api_key__, request_type.__version__)

    async def call_any(self, request: Any) -> Any:
        """Send a request to one node after another, connected ones first, until one answers.

        Raises:
            CoreUnreachable: no node answers.
            ApiMissing: the first that can be reached does not have the API.
        """
        _note_if_change(request)
        return await self._client.call_any(request)

    async def controller(self) -> int:
        """Fetch the current controller's node id.

        Raises:
            CoreUnreachable: no node answers, or there is no controller at the moment.
        """
        cluster = await self.describe_cluster()
        if cluster.controller is None:
            raise CoreUnreachable("the cluster has no controller at the moment")
        return cluster.controller

    async def _speaks(self, address: Address, api_key: int, version: int) -> bool:
        return (await self._client.connection(address)).conversation.speaks(api_key, version)

    async def _address(self, node: int) -> Address:
        address = (await self.known_cluster()).nodes.get(node)
        if address is None:
            raise CoreUnreachable(f"the cluster knows of no node {node}")
        return address


def _note_if_change(request: Any) -> None:
    if request.__api_key__ not in _ONLY_READ:
        note_write(Write.METADATA)


def leader_of(cluster: ClusterInfo, partition: StreamPartition) -> int | None:
    """Return a partition's leader, or None if it has none or does not exist."""
    topic = cluster.topics.get(partition.stream)
    if topic is None or not 0 <= partition.partition < len(topic.partitions):
        return None
    return topic.partitions[partition.partition].leader


async def try_again[T](function: Callable[[], Awaitable[T]]) -> T:
    """Await `function()`, and retry if a node is unreachable, or the coordinator or controller has moved.

    Raises:
        TidegateError: the error of the last attempt.
    """
    return await retrying(function, _MOVED, tries=TRIES)


def _offsets_request(partitions: Iterable[StreamPartition], timestamp_ms: int) -> Any:
    asked: dict[str, dict[int, int]] = {}
    for stream, index in partitions:
        asked.setdefault(stream, {})[index] = timestamp_ms
    return offsets_request(asked)


def _some[T](answers: Sequence[T | BaseException]) -> list[T]:
    """Return the successful answers.

    Raises:
        TidegateError: all of them failed; this is the first error.
    """
    found = [answer for answer in answers if not isinstance(answer, BaseException)]
    for answer in answers:
        if isinstance(answer, BaseException) and not isinstance(answer, CoreUnreachable | RequestRefused | ApiMissing):
            raise answer
    errors = [answer for answer in answers if isinstance(answer, TidegateError)]
    if errors and not found:
        raise errors[0]
    return found
