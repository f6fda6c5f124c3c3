"""Checks a request's version and routes it to its handler, or forwards it to the controller."""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import replace
from datetime import timedelta
from typing import Any, Final

from tidegate_core.cluster.metadata.controller_link import CONTROLLER_WAIT_S
from tidegate_core.cluster.replication.transport.messages import Forward
from tidegate_core.errors import NodeIsolated
from tidegate_core.front.access.rights import NEEDS, Rights
from tidegate_core.front.handlers import (
    acls,
    cluster,
    configs,
    consumer_groups,
    groups,
    metadata,
    offsets,
    placement,
    quorum,
    topics,
    users,
)
from tidegate_core.front.handlers.batch_lookup import look_up
from tidegate_core.front.handlers.fetch import fetch
from tidegate_core.front.node import Client, Node
from tidegate_core.log.identity import METADATA_TOPIC
from tidegate_core.protocol.error_codes import KafkaError
from tidegate_core.protocol.translate import Fields, lift, lower
from tidegate_core.protocol.versions import Api, is_served
from tidegate_wire.kafka.batch_lookup import decode_probes, encode_locations
from tidegate_wire.kafka.messages import ErrorCode, MessageError, RequestHeader, decode_request, encode_response

Handler = Callable[[Node, Any, Client], Awaitable[Fields]]

_HANDLERS: Final[dict[int, Handler]] = {
    Api.API_VERSIONS: cluster.api_versions,
    Api.DESCRIBE_CLUSTER: cluster.describe_cluster,
    Api.FIND_COORDINATOR: groups.find_coordinator,
    Api.INIT_PRODUCER_ID: cluster.init_producer_id,
    Api.DESCRIBE_LOG_DIRS: cluster.describe_log_dirs,
    Api.LIST_OFFSETS: offsets.list_offsets,
    Api.OFFSET_FOR_LEADER_EPOCH: offsets.offset_for_leader_epoch,
    Api.DELETE_RECORDS: offsets.delete_records,
    Api.METADATA: metadata.metadata,
    Api.DESCRIBE_TOPIC_PARTITIONS: metadata.describe_topic_partitions,
    Api.DESCRIBE_CONFIGS: configs.describe_configs,
    Api.JOIN_GROUP: groups.join_group,
    Api.SYNC_GROUP: groups.sync_group,
    Api.HEARTBEAT: groups.heartbeat,
    Api.LEAVE_GROUP: groups.leave_group,
    Api.CONSUMER_GROUP_HEARTBEAT: consumer_groups.heartbeat,
    Api.CONSUMER_GROUP_DESCRIBE: consumer_groups.describe,
    Api.OFFSET_COMMIT: groups.offset_commit,
    Api.OFFSET_FETCH: groups.offset_fetch,
    Api.OFFSET_DELETE: groups.offset_delete,
    Api.LIST_GROUPS: groups.list_groups,
    Api.DESCRIBE_GROUPS: groups.describe_groups,
    Api.SASL_HANDSHAKE: users.sasl_handshake,
    Api.SASL_AUTHENTICATE: users.sasl_authenticate,
    Api.DESCRIBE_CLIENT_QUOTAS: users.describe_client_quotas,
    Api.DELETE_GROUPS: groups.delete_groups,
    Api.DESCRIBE_QUORUM: quorum.describe_quorum,
}

_CONTROLLER_HANDLERS: Final[dict[int, Handler]] = {
    Api.CREATE_TOPICS: topics.create_topics,
    Api.DELETE_TOPICS: topics.delete_topics,
    Api.CREATE_PARTITIONS: topics.create_partitions,
    Api.ALTER_CONFIGS: configs.alter_configs,
    Api.INCREMENTAL_ALTER_CONFIGS: configs.incremental_alter_configs,
    Api.ALTER_PARTITION_REASSIGNMENTS: placement.alter_partition_reassignments,
    Api.LIST_PARTITION_REASSIGNMENTS: placement.list_partition_reassignments,
    Api.ELECT_LEADERS: placement.elect_leaders,
    Api.UNREGISTER_BROKER: cluster.unregister_broker,
    Api.ADD_RAFT_VOTER: quorum.add_raft_voter,
    Api.REMOVE_RAFT_VOTER: quorum.remove_raft_voter,
    Api.DESCRIBE_ACLS: acls.describe_acls,
    Api.CREATE_ACLS: acls.create_acls,
    Api.DELETE_ACLS: acls.delete_acls,
    Api.DESCRIBE_USER_SCRAM_CREDENTIALS: users.describe_credentials,
    Api.ALTER_USER_SCRAM_CREDENTIALS: users.alter_credentials,
}
"""The requests that the controller answers, whichever node receives them."""

_FORWARDED_HANDLERS: Final[dict[int, Handler]] = {
    **_CONTROLLER_HANDLERS,
    Api.DESCRIBE_QUORUM: quorum.describe_quorum,
    Api.ALLOCATE_PRODUCER_IDS: cluster.allocate_producer_ids,
    Api.BROKER_REGISTRATION: cluster.broker_registration,
}
"""The requests that nodes forward to the controller."""

_COORDINATOR_HANDLERS: Final[dict[int, Handler]] = {Api.OFFSET_FETCH: groups.offset_fetch}
"""The requests that nodes forward to a group's coordinator."""

_ABOUT_CLUSTER: Final = frozenset(
    {
        Api.METADATA,
        Api.DESCRIBE_TOPIC_PARTITIONS,
        Api.DESCRIBE_CLUSTER,
        Api.FIND_COORDINATOR,
        Api.INIT_PRODUCER_ID,
        *_CONTROLLER_HANDLERS,
    }
)
"""The requests that an isolated node does not answer, because its metadata may be stale (ADR 0010)."""

METADATA_CACHE_MAX: Final = 32
"""Encoded Metadata responses that are kept: one for each set of topics that clients ask for. A response of 1,000
partitions takes 7 ms to encode, and a fleet that reconnects asks for the same one again and again."""

_API_VERSION: Final = slice(2, 4)
_AFTER_THROTTLE_TIME: Final = slice(12, None)
_CORRELATION_ID: Final = slice(4, 8)


class Dispatcher:
    """Answers every request except Produce, which has its own fast path.

    With `is_forwarded`, it serves the requests that other nodes forward to this one as controller or coordinator.
    """

    def __init__(self, node: Node, *, is_forwarded: bool = False) -> None:
        self._node = node
        self._is_forwarded = is_forwarded
        self._metadata: OrderedDict[Any, bytes] = OrderedDict()

    async def answer(
        self,
        header: RequestHeader,
        frame: memoryview,
        host: str,
        rights: Rights | None,
        listener: str = "",
        *,
        hurry: asyncio.Future[None] | None = None,
    ) -> list[bytes | memoryview]:
        """Return the response frame as a list of buffers. Without `rights`, the client may do everything.

        Raises MessageError for an unsupported API or version or a malformed frame, KafkaError (NOT_CONTROLLER) for a
        forwarded request if this node is not the controller, and NodeIsolated if the client must try another node.
        """
        api_key, version = header.api_key, header.api_version
        if (api_key, version) == (Api.LOOK_UP_BATCHES, 0) and not self._is_forwarded:
            return [await self._look_up(header, frame, host, rights)]
        if not is_served(api_key, version):
            if api_key == Api.API_VERSIONS:
                fields = cluster.api_versions_fields(ErrorCode.unsupported_version)
                return [encode_response(lower(api_key, 0, fields), header.correlation_id)]
            if (api_key, version) == (Api.CREATE_TOPICS, 1):
                return [await self._create_topics_v1(header, frame, host, rights)]
            raise MessageError(f"API {api_key} version {version} is not served")
        if not self._is_forwarded:
            self._check_reach(api_key)
        request: Any = decode_request(header, frame.toreadonly())
        if api_key == Api.FETCH and not self._is_forwarded:
            return list(await fetch(self._node, header, request, rights, hurry))
        request = lift(api_key, version, request)
        client = Client(header.client_id or "", host, version, NEEDS[api_key], rights, listener)
        if self._is_forwarded:
            return await self._answer_forwarded(header, request, client)
        if api_key == Api.METADATA:
            return [await self._metadata_response(header, request, client)]
        if api_key in _CONTROLLER_HANDLERS or (api_key == Api.DESCRIBE_QUORUM and _is_about_metadata(request)):
            return [await self._controllers_answer(header, frame, request, client)]
        handler = _HANDLERS.get(api_key)
        if handler is None:
            raise MessageError(f"API {api_key} is not for clients")
        return [await self._respond(handler, header, request, client)]

    async def _look_up(self, header: RequestHeader, frame: memoryview, host: str, rights: Rights | None) -> bytes:
        self._check_reach(header.api_key)
        client = Client(header.client_id or "", host, header.api_version, NEEDS[header.api_key], rights)
        locations = await look_up(self._node, decode_probes(frame[header.body_offset :]), client)
        return encode_locations(locations, header.correlation_id)

    async def _create_topics_v1(
        self, header: RequestHeader, frame: memoryview, host: str, rights: Rights | None
    ) -> bytes:
        """Serve CreateTopics v1, which Faust sends without checking versions. v2 only adds the throttle time."""
        raised = bytearray(frame)
        raised[_API_VERSION] = (2).to_bytes(2, "big")
        (response,) = await self.answer(replace(header, api_version=2), memoryview(raised), host, rights)
        body = b"".join((response[_CORRELATION_ID], response[_AFTER_THROTTLE_TIME]))
        return len(body).to_bytes(4, "big") + body

    def _check_reach(self, api_key: int) -> None:
        replicas = self._node.replicas
        if replicas.is_cut_off and (api_key in _ABOUT_CLUSTER or not replicas.leads_any):
            raise NodeIsolated(f"node {self._node.node_id} has had no contact with a controller for too long")

    async def _respond(self, handler: Handler, header: RequestHeader, request: Any, client: Client) -> bytes:
        fields = await handler(self._node, request, client)
        self._note_error(header.api_key, fields)
        return encode_response(lower(header.api_key, header.api_version, fields), header.correlation_id)

    async def _answer_forwarded(self, header: RequestHeader, request: Any, client: Client) -> list[bytes | memoryview]:
        handler = _COORDINATOR_HANDLERS.get(header.api_key)
        if handler is not None:
            return [await self._respond(handler, header, request, client)]
        handler = _FORWARDED_HANDLERS.get(header.api_key)
        if handler is None:
            raise MessageError(f"API {header.api_key} can't be forwarded between nodes")
        if not self._node.controller.is_active:
            raise KafkaError(ErrorCode.not_controller, f"node {self._node.node_id} is not the controller")
        return [await self._respond(handler, header, request, client)]

    async def _controllers_answer(
        self, header: RequestHeader, frame: memoryview, request: Any, client: Client
    ) -> bytes | memoryview:
        """Answer as the controller, or forward the request to it, or report why it can't be reached."""
        timeout = getattr(request, "timeout", timedelta(seconds=CONTROLLER_WAIT_S))
        try:
            principal = "" if client.rights is None else client.rights.principal
            answer = await self._node.link.ask(Forward(frame, client.host, principal), timeout.total_seconds())
        except KafkaError as error:
            client = replace(client, refusal=error)
        else:
            if answer is not None:
                return answer
        handler = _FORWARDED_HANDLERS[header.api_key]
        return await self._respond(handler, header, request, client)

    async def _metadata_response(self, header: RequestHeader, request: Any, client: Client) -> bytes:
        if request.topics:
            # A client may notice a dead leader before this node does. If it is given that leader again, it waits a
            # second before retrying, so probe the leaders first.
            await self._node.replicas.announcer.probe_leaders()
        if not metadata.can_be_shared(request, client):
            return await self._respond(metadata.metadata, header, request, client)
        version = header.api_version
        names = metadata.topics_shown(self._node, request, client)
        flags = request.include_topic_authorized_operations, request.allow_auto_topic_creation, client.listener
        key = self._metadata_version, version, names, flags
        cached = self._metadata.get(key)
        if cached is None:
            fields = await metadata.metadata(self._node, request, client)
            cached = encode_response(lower(Api.METADATA, version, fields), 0)
            self._note_error(Api.METADATA, fields)
            if not any(topic["error_code"] for topic in fields["topics"]):  # errors can clear without a metadata change
                self._remember((self._metadata_version, version, names, flags), cached)
        else:
            self._metadata.move_to_end(key)
        frame = bytearray(cached)
        frame[_CORRELATION_ID] = header.correlation_id.to_bytes(4, "big", signed=True)
        return bytes(frame)

    def _note_error(self, api_key: int, fields: Fields) -> None:
        code = _first_error(fields)
        if code:
            self._node.stats.errors[api_key, code] += 1

    @property
    def _metadata_version(self) -> tuple[int, int]:
        return self._node.image.version, self._node.leaders.version

    def _remember(self, key: Any, response: bytes) -> None:
        self._metadata[key] = response
        while len(self._metadata) > METADATA_CACHE_MAX:
            self._metadata.popitem(last=False)


def _first_error(fields: Fields) -> int:
    """Return the first error code anywhere in a response, or 0."""
    code = int(fields.get("error_code", 0))
    for value in fields.values():
        if code:
            break
        if isinstance(value, list):
            code = next((found for one in value if isinstance(one, dict) and (found := _first_error(one))), 0)
    return code


def _is_about_metadata(request: Any) -> bool:
    return any(topic.topic_name == METADATA_TOPIC for topic in request.topics)
