"""Sends requests to other nodes, with connections per node and channel that are opened on demand.

The client id of every request names its sender (`PeerName`) and its intended receiver. So a request does not depend on
earlier ones on the connection, and a node never votes in place of another whose address it has taken over.
"""

import asyncio
import struct
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, Protocol
from uuid import UUID

import structlog

from tidegate_core.cluster.replication.transport.codec import decode, encode
from tidegate_core.cluster.replication.transport.messages import PEER_API, Channel, PeerRequest, PeerResponse, Refused
from tidegate_runtime.address import Address
from tidegate_runtime.kafka_client.connection import ClientOptions, ConnectionPool, CoreUnreachable, KafkaConnection
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.tls.identity import TlsIdentity
from tidegate_wire.errors import TidegateError
from tidegate_wire.identifiers import NodeId
from tidegate_wire.kafka.messages import ErrorCode, MessageError

REQUESTS_MAX: Final = 1000
"""The most unanswered requests on one connection. More are refused, because the node is evidently unresponsive."""

CONNECT_TIMEOUT_MS: Final = 2_000
"""The connect timeout. Across a broken link, a connection is not even refused."""

FORWARD_CONNECTIONS: Final = 4
"""Forwarding connections per node. The controller may take seconds, and each connection is answered in order."""

TLS_FAILURE_AGAIN_S: Final = 60.0
"""How often a TLS failure with the same node is logged again."""

NODE_ID_MAX: Final = 2**31 - 1

_NODE: Final = "tidegate-node"
_LENGTH: Final = struct.Struct(">i")
_REQUEST_HEADER: Final = struct.Struct(">ihhih")

_log = structlog.get_logger()


class PeerError(TidegateError):
    """Another node did not answer."""


class PeerUnreachable(PeerError):  # noqa: N818  # named for what happened
    """The node can't be reached.

    `is_down` means that the connection was refused, so no process runs there. `was_sent` means that the connection
    broke after the request was written, so it may have been carried out.
    """

    def __init__(self, message: str, *, is_down: bool, was_sent: bool = False) -> None:
        super().__init__(message)
        self.is_down = is_down
        self.was_sent = was_sent


class PeerTimeout(PeerError):  # noqa: N818
    """The node did not answer in time."""


class PeerRefused(PeerError):  # noqa: N818
    """The node refused the request."""

    def __init__(self, error: ErrorCode, reason: str) -> None:
        super().__init__(reason)
        self.error = error


class PeerNetwork(Protocol):
    """The interface for sending requests to other nodes."""

    async def request(self, node: NodeId, lane: Channel, message: PeerRequest, timeout_s: float) -> PeerResponse:
        """Send a request to `node` and return its response, or raise a `PeerError`."""

    def set_addresses(self, addresses: Mapping[NodeId, Address]) -> None:
        """Set the nodes' addresses."""

    async def close(self) -> None:
        """Close all connections."""


class PeerHandler(Protocol):
    """The interface for answering other nodes."""

    async def handle(self, sender: NodeId, message: PeerRequest) -> PeerResponse:
        """Answer `sender`, which belongs to this cluster unless the message is a Hello."""


@dataclass(frozen=True, slots=True)
class PeerName:
    """Identifies the sender of a request."""

    node_id: NodeId
    directory_id: UUID
    cluster_id: str
    """Empty while the node has none."""

    def asking(self, node: NodeId) -> str:
        """The client id of a request to `node`."""
        return f"{_NODE}/{self.node_id}/{node}/{self.directory_id}/{self.cluster_id}"

    @classmethod
    def parse(cls, client_id: str) -> tuple[PeerName, NodeId]:
        """Return the sender and the intended receiver in a client id. Raise MessageError if it is not a node's."""
        kind, _, rest = client_id.partition("/")
        try:
            sender, asked, directory_id, cluster_id = rest.split("/", 3) if kind == _NODE else [""]
            return cls(_node_id(sender), UUID(directory_id), cluster_id), _node_id(asked)
        except ValueError as error:
            raise MessageError(f"client {client_id[:100]!r} is not a node of a cluster") from error


def _node_id(text: str) -> NodeId:
    number = int(text)
    if not 0 <= number <= NODE_ID_MAX:
        raise ValueError(number)
    return NodeId(number)


_Key = tuple[NodeId, Channel, int]
"""Identifies a connection: the node, the channel, and the connection's number within the channel."""


class TcpPeerNetwork:
    """Sends peer requests over TCP, with TLS if there is an `identity`."""

    def __init__(self, name: PeerName, identity: TlsIdentity | None = None) -> None:
        self._name = name
        self._options = ClientOptions(
            login=Login(identity=identity), connect_timeout_ms=CONNECT_TIMEOUT_MS, request_timeout_ms=None, is_node=True
        )
        self._client_ids: dict[NodeId, bytes] = {}
        self._addresses: dict[NodeId, Address] = {}
        self._pool = ConnectionPool(self._connect)
        self._asking: Counter[_Key] = Counter()
        """How many requests wait for an answer, or for their connection."""
        self._tls_failures: dict[NodeId, tuple[str, float]] = {}
        """The last TLS failure that was logged for each node, with its event loop time."""

    def set_name(self, name: PeerName) -> None:
        """Set the name that this node sends, for example after it has joined a cluster."""
        self._name = name
        self._client_ids.clear()

    def set_addresses(self, addresses: Mapping[NodeId, Address]) -> None:
        """Set the nodes' addresses, and close the connections to addresses that changed."""
        moved = {node for node, address in self._addresses.items() if addresses.get(node) != address}
        self._addresses = dict(addresses)
        self._pool.drop(key for key in self._pool.known() if key[0] in moved)

    async def request(self, node: NodeId, lane: Channel, message: PeerRequest, timeout_s: float) -> PeerResponse:
        """Send a request to `node` and return its response, or raise a `PeerError`."""
        key = node, lane, 0
        if lane is Channel.FORWARD:
            key = min(((node, lane, number) for number in range(FORWARD_CONNECTIONS)), key=self._asking.__getitem__)
        self._asking[key] += 1
        try:
            async with asyncio.timeout(timeout_s):
                answer = await self._ask(key, message)
        except TimeoutError:
            self._give_up(key, timeout_s)
            raise PeerTimeout(f"node {node} did not answer within {timeout_s} s") from None
        finally:
            self._asking[key] -= 1
        if isinstance(answer, Refused):
            raise PeerRefused(answer.error, f"node {node}: {answer.reason}")
        return answer

    async def _ask(self, key: _Key, message: PeerRequest) -> PeerResponse:
        node = key[0]
        try:
            connection = self._pool.ready(key) or await self._pool.get(key)
        except CoreUnreachable as error:
            raise self._unreachable(node, error, was_sent=False) from error
        if not connection.writable:
            await connection.drained()
        conversation = connection.conversation
        if len(conversation.waiting) >= REQUESTS_MAX:
            raise PeerTimeout(f"{REQUESTS_MAX} requests are already waiting for a response")
        name = self._client_ids.get(node) or self._client_ids.setdefault(node, self._name.asking(node).encode())
        number, buffers, was_sent = conversation.next_correlation_id(), encode(message), not connection.closed
        size_bytes = sum(map(len, buffers)) + len(name) + _REQUEST_HEADER.size - _LENGTH.size
        header = _REQUEST_HEADER.pack(size_bytes, PEER_API, 0, number, len(name))
        try:
            answer: PeerResponse = await connection.send([header, name, *buffers], number, _read_answer, at_once=True)
        except CoreUnreachable as error:
            raise self._unreachable(node, error, was_sent=was_sent) from error
        finally:
            conversation.waiting.pop(number, None)
        return answer

    def _give_up(self, key: _Key, timeout_s: float) -> None:
        """Close a connection that was silent during a timeout, because new requests would queue after the old ones."""
        connection, now_s = self._pool.ready(key), asyncio.get_running_loop().time()
        if (
            connection is not None and now_s - connection.heard_at >= timeout_s / 2
        ):  # connecting may have used part of the timeout
            connection.close(CoreUnreachable(f"it was silent for {timeout_s} s"))

    async def _connect(self, key: _Key) -> KafkaConnection:
        address = self._addresses.get(key[0])
        if address is None:
            raise CoreUnreachable(f"the address of node {key[0]} is not known")
        return await KafkaConnection.open(address, self._options)

    def _unreachable(self, node: NodeId, error: CoreUnreachable, *, was_sent: bool) -> PeerUnreachable:
        """Build the error for a failed connection. Log TLS failures at a limited rate, since they repeat."""
        reason, now_s = error.tls_failure, asyncio.get_running_loop().time()
        said, said_s = self._tls_failures.get(node, ("", 0.0))
        if reason and (reason != said or now_s - said_s > TLS_FAILURE_AGAIN_S):
            self._tls_failures[node] = reason, now_s
            _log.warning("node_refused", node=node, address=str(self._addresses.get(node, "")), reason=reason)
        return PeerUnreachable(f"node {node}: {error}", is_down=error.is_down, was_sent=was_sent)

    async def close(self) -> None:
        """Close all connections, and open no more."""
        self._addresses = {}
        await self._pool.close()


def _read_answer(frame: memoryview) -> PeerResponse:
    answer = decode(frame[_LENGTH.size :])  # after the correlation id
    if not isinstance(answer, PeerResponse):
        raise MessageError(f"a {type(answer).__name__}")
    return answer
