"""Connects to the nodes of a Kafka cluster, finds one that answers, and tracks which node leads each partition."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, Final

from tidegate_runtime.address import Address
from tidegate_runtime.failures import detached
from tidegate_runtime.kafka_client.connection import ConnectionPool, KafkaConnection, diagnosed
from tidegate_runtime.kafka_client.conversation import ApiMissing, CoreUnreachable
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.kafka_client.metadata import ClusterInfo, metadata_request, read_metadata, topic_ids_request
from tidegate_runtime.kafka_client.topic_settings import is_built_in_core
from tidegate_wire.errors import TidegateError

OVERDUE_S: Final = 1.0
"""After this long without a response, a node is asked last, because it may be frozen."""


class ClusterClient[C: KafkaConnection]:
    """A client that bootstraps from any node. All methods must run in one event loop.

    It can have several connections to a node, which are numbered channels. What it knows of the cluster may be
    outdated. A node then answers with an error, and the caller calls `forget_leader` or `describe`.

    Args:
        bootstrap: The addresses of some nodes.
        login: The login that `connect` uses. It is needed to explain a closed connection.
        connect: Opens a connection.
        pause_s: Returns the delay before the next attempt to connect, given the number of consecutive failures.
        is_patient: A service is patient: it waits for that next attempt, and tries the other nodes if one rejects
            its login. An operator's tool gets the error at once.
        chance: Returns a random number that spreads requests over the nodes. By default, they are asked in order.
    """

    def __init__(
        self,
        bootstrap: Sequence[Address],
        login: Login,
        *,
        connect: Callable[[Address], Awaitable[C]],
        pause_s: Callable[[int], float],
        is_patient: bool,
        chance: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self.cluster_id = ""
        """It is empty before the first metadata, or if the cluster has none."""
        self.addresses: Mapping[int, Address] = {}
        """Where the nodes in the newest metadata listen."""
        self.controller: int | None = None
        self._bootstrap, self._login, self._is_patient, self._chance = tuple(bootstrap), login, is_patient, chance
        self._leaders: dict[str, list[int | None]] = {}
        self._pool: ConnectionPool[tuple[Address, int], C] = ConnectionPool(lambda key: connect(key[0]), pause_s)

    async def close(self) -> None:
        """Close every connection; requests without an answer fail."""
        await self._pool.close()

    # --- metadata

    async def describe(self, topics: Iterable[str] | None, *, at: Address | None = None) -> ClusterInfo:
        """Ask any node, or the one `at` an address, for the nodes and for `topics` (None means all of them).

        Raises:
            CoreUnreachable: no node answered.
        """
        request = metadata_request(topics)
        cluster = read_metadata(await (self.call_any(request) if at is None else self.call_at(at, request)))
        self.cluster_id, self.addresses, self.controller = cluster.cluster_id, cluster.nodes, cluster.controller
        for name in [*self._leaders] if topics is None else cluster.errors:
            self._leaders.pop(name, None)
        self._leaders |= {name: topic.leaders for name, topic in cluster.topics.items()}
        return cluster

    async def describe_with_ids(self, topics: Sequence[str] | None, *, with_operations: bool = False) -> ClusterInfo:
        """Describe topics with their ids, which stay empty if the cluster has none. The answer is not cached.

        Raises:
            CoreUnreachable: no node answered.
        """
        try:
            return read_metadata(await self.call_any(topic_ids_request(topics, with_operations=with_operations)))
        except ApiMissing:
            return read_metadata(await self.call_any(metadata_request(topics)))

    async def is_built_in_core(self) -> bool:
        """Return whether the cluster is Tidegate's own core. This needs no permission.

        Raises:
            CoreUnreachable: no node answered.
        """
        if not self._pool.open_ones():
            await self.describe(())
        for connection in self._pool.open_ones():
            return is_built_in_core(connection.conversation.versions)
        raise CoreUnreachable("the core has closed the connection")

    def node_at(self, address: Address) -> int | None:
        """Return the node at this address, or None for an address that is only used for bootstrapping."""
        return next((node for node, known in self.addresses.items() if known == address), None)

    def partition_count(self, topic: str) -> int | None:
        """Return how many partitions `topic` had when it was last described, or None if that is not known."""
        return len(self._leaders.get(topic, ())) or None

    def leader_address(self, topic: str, partition: int) -> Address | None:
        """Return where the partition's leader listens, or None if that is not known."""
        leaders = self._leaders.get(topic)
        if leaders is None or not 0 <= partition < len(leaders):
            return None
        node = leaders[partition]
        return None if node is None else self.addresses.get(node)

    def forget_leader(self, topic: str, partition: int) -> None:
        """Forget a leader that has denied leading or does not answer, so that it is looked up again."""
        leaders = self._leaders.get(topic)
        if leaders is not None and partition < len(leaders):
            leaders[partition] = None

    # --- connections

    async def connection(self, address: Address, channel: int = 0) -> C:
        """Return a connection, and open it if need be.

        Raises:
            TidegateError: what `connect` raised.
        """
        failure = self._pool.failures.get((address, channel))
        if failure is not None and not self._is_patient and asyncio.get_running_loop().time() < failure.retry_at:
            raise detached(failure.error)
        return await self._pool.get((address, channel))

    def drop_former_nodes(self) -> None:
        """Close the connections to addresses that the newest metadata no longer lists."""
        if self.addresses:
            current = {*self._bootstrap, *self.addresses.values()}
            self._pool.drop([key for key in self._pool.known() if key[0] not in current])

    def candidates(self) -> list[Address]:
        """Return every known address.

        Those with a connection come first, then those whose next attempt is due, and those with an overdue response
        last.
        """

        def order(address: Address) -> tuple[bool, bool, float, float]:
            connection, failure = self._pool.ready((address, 0)), self._pool.failures.get((address, 0))
            is_overdue = connection is not None and connection.waited_s > OVERDUE_S
            return is_overdue, connection is None, 0.0 if failure is None else failure.retry_at, self._chance()

        return sorted(dict.fromkeys((*self.addresses.values(), *self._bootstrap)), key=order)

    # --- requests

    async def call_at(self, address: Address, request: Any, channel: int = 0) -> Any:
        """Send one of kio's requests to an address.

        Raises:
            CoreUnreachable: the node does not answer.
            ApiMissing: the node does not have the API.
        """
        return await (await self.connection(address, channel)).call(request)

    async def call_any(self, request: Any, channel: int = 0) -> Any:
        """Send a request to one node after another, until one answers.

        Raises:
            CoreUnreachable: no node answered.
            LoginRefused: the cluster rejects the login.
            ApiMissing: the first node that can be reached does not have the API.
        """
        failures: dict[Address, CoreUnreachable] = {}
        refusal = None
        for address in self.candidates():
            try:
                return await self.call_at(address, request, channel)
            except CoreUnreachable as error:
                failures[address] = detached(error)
            except TidegateError as error:
                if isinstance(error, ApiMissing) or not self._is_patient:
                    raise
                refusal = detached(error)
        raise detached(refusal or await self._explain(failures, channel))

    async def _explain(self, failures: Mapping[Address, CoreUnreachable], channel: int) -> CoreUnreachable:
        """Choose the most helpful error. The choice does not depend on the order in which the nodes were asked."""

        def has_connected(address: Address) -> bool:
            return (address, channel) not in self._pool.failures

        address = max(sorted(failures, key=str), key=lambda one: (failures[one].is_diagnosed, has_connected(one)))
        failure = failures[address]
        # A listener that requires a login accepts a client without one, and closes at its first request. A service
        # whose login has worked does not spend time on that question during an outage.
        if failure.is_down and has_connected(address) and not (self._is_patient and self.addresses):
            failure = await self._diagnose(failure, address)
        if failure.hint:
            return failure
        remedy = "is the core running?"
        if has_connected(address):
            remedy = "does the cluster have a majority? Run `tidegate doctor --core`"
        hint = remedy if len(failures) == 1 else f"none of {len(failures)} addresses answers: {remedy}"
        return CoreUnreachable(
            str(failure),
            hint=hint,
            is_down=failure.is_down,
            tls_failure=failure.tls_failure,
            has_hung_up=failure.has_hung_up,
        )

    async def _diagnose(self, failure: CoreUnreachable, address: Address) -> CoreUnreachable:
        return await diagnosed(failure, address, self._login)
