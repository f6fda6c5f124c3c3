"""Handles requests from other core nodes (`replication.transport.messages`), on the same port as clients."""

import asyncio
import struct
from typing import Final
from uuid import UUID

from tidegate_core.cluster.replication.bootstrap import HandshakeResponder
from tidegate_core.cluster.replication.transport.codec import decode, encode
from tidegate_core.cluster.replication.transport.messages import Hello, PeerRequest, PeerResponse, Refused
from tidegate_core.cluster.replication.transport.peers import PeerHandler, PeerName
from tidegate_wire.identifiers import NodeId
from tidegate_wire.kafka.messages import ErrorCode, MessageError, RequestHeader

NAMES_MAX: Final = 1000
"""The most parsed client ids to cache. There is one per node."""

_FRAME: Final = struct.Struct(">ii")


class PeerServer:
    """Checks the sender of a peer request, and answers it. `cluster_id` is None until this node joins a cluster."""

    def __init__(self, cluster_id: str | None) -> None:
        self.cluster_id = cluster_id
        self.handshake_responder: HandshakeResponder | None = None
        self.handler: PeerHandler | None = None
        """None until the node has started replication."""
        self.heard: dict[NodeId, tuple[UUID, float]] = {}
        """The data directory id and event loop time of each node's last request."""
        self._loop = asyncio.get_running_loop()
        self._names: dict[str, tuple[PeerName, NodeId]] = {}

    async def answer(self, header: RequestHeader, frame: memoryview) -> list[bytes | memoryview]:
        """Return the response frame for a peer request, as buffers. Raise MessageError if it is malformed."""
        name, asked = self._parse(header.client_id or "")
        message = decode(frame[header.body_offset :].toreadonly())
        buffers = encode(await self._answer(name, asked, message))
        size_bytes = sum(map(len, buffers)) + 4
        return [_FRAME.pack(size_bytes, header.correlation_id), *buffers]

    def refuse(self, header: RequestHeader, principal: str) -> list[bytes | memoryview]:
        """Return the refusal for a sender that is not authorized as a core node."""
        reason = f"{principal} is not among the superusers of this node, as all core nodes have to be (or --role node)"
        buffers = encode(Refused(ErrorCode.cluster_authorization_failed, reason))
        return [_FRAME.pack(sum(map(len, buffers)) + 4, header.correlation_id), *buffers]

    async def _answer(self, name: PeerName, asked: NodeId, message: PeerRequest | PeerResponse) -> PeerResponse:
        if self.handshake_responder is None:
            return Refused(ErrorCode.broker_not_available, "this node has just started")
        if isinstance(message, Hello):
            return self.handshake_responder.hello(message)
        if asked != self.handshake_responder.node_id:
            return Refused(
                ErrorCode.broker_not_available, f"this is node {self.handshake_responder.node_id}, not node {asked}"
            )
        if self.cluster_id is None or name.cluster_id != self.cluster_id:
            return Refused(
                ErrorCode.inconsistent_cluster_id, f"this is cluster {self.cluster_id}, not {name.cluster_id or 'none'}"
            )
        self._hear(name)
        if self.handler is None:
            return Refused(ErrorCode.broker_not_available, "this node has just started")
        if isinstance(message, PeerResponse):
            raise MessageError(f"a {type(message).__name__} is not a request")
        return await self.handler.handle(name.node_id, message)

    def _hear(self, name: PeerName) -> None:
        self.heard.pop(name.node_id, None)
        self.heard[name.node_id] = name.directory_id, self._loop.time()
        if len(self.heard) > NAMES_MAX:
            del self.heard[next(iter(self.heard))]

    def _parse(self, client_id: str) -> tuple[PeerName, NodeId]:
        parsed = self._names.get(client_id)
        if parsed is None:
            parsed = PeerName.parse(client_id)
            if len(self._names) >= NAMES_MAX:
                self._names.clear()
            self._names[client_id] = parsed
        return parsed
