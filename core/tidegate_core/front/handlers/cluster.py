"""Handles requests about the cluster and this node: ApiVersions, DescribeCluster, producer ids, DescribeLogDirs."""

import shutil
from typing import Final

lazy from kio.schema.allocate_producer_ids.v0.request import AllocateProducerIdsRequest
lazy from kio.schema.api_versions.v4.request import ApiVersionsRequest
lazy from kio.schema.broker_registration.v0.request import BrokerRegistrationRequest
lazy from kio.schema.describe_cluster.v2.request import DescribeClusterRequest
lazy from kio.schema.describe_log_dirs.v4.request import DescribeLogDirsRequest
lazy from kio.schema.init_producer_id.v4.request import InitProducerIdRequest
lazy from kio.schema.unregister_broker.v0.request import UnregisterBrokerRequest

from tidegate_core.front.handlers.metadata import client_addresses, cluster_operations, controller_id, live_addresses
from tidegate_core.front.node import Client, Node
from tidegate_core.protocol.error_codes import KafkaError, refusal_of
from tidegate_core.protocol.translate import Fields
from tidegate_core.protocol.versions import FOR_BRIDGES, VERSIONS
from tidegate_runtime.address import Address
from tidegate_wire.identifiers import NodeId
from tidegate_wire.kafka.batch_lookup import BRIDGE_CLIENT_ID
from tidegate_wire.kafka.messages import ErrorCode

_BROKERS: Final = 1
_NO_PRODUCER: Final = -1

_NOT_TOLD: Final = -(2**31)


async def api_versions(_node: Node, _request: ApiVersionsRequest, client: Client) -> Fields:
    """List the supported APIs and versions."""
    return api_versions_fields(ErrorCode.none, is_bridge=client.client_id == BRIDGE_CLIENT_ID)


def api_versions_fields(error: ErrorCode, *, is_bridge: bool = False) -> Fields:
    """The ApiVersions response; UNSUPPORTED_VERSION goes with the same list, in version 0 (KIP-511)."""
    return {
        "error_code": error,
        "api_keys": [
            {"api_key": int(api_key), "min_version": versions.lowest, "max_version": versions.highest}
            for api_key, versions in (VERSIONS | FOR_BRIDGES if is_bridge else VERSIONS).items()
        ],
    }


async def describe_cluster(node: Node, request: DescribeClusterRequest, client: Client) -> Fields:
    """List the nodes (KIP-700). Offline nodes are included only on request (KIP-1073)."""
    if request.endpoint_type != _BROKERS:
        return {
            "error_code": ErrorCode.unsupported_endpoint_type,
            "error_message": "only broker endpoints can be described",
            "endpoint_type": request.endpoint_type,
            "cluster_id": "",
            "brokers": [],
        }
    addresses = (client_addresses if request.include_fenced_brokers else live_addresses)(node, client.listener)
    return {
        "error_code": ErrorCode.none,
        "cluster_id": node.cluster_id,
        "controller_id": controller_id(node),
        "brokers": [
            {
                "broker_id": node_id,
                "host": address.host,
                "port": address.port,
                "is_fenced": not node.replicas.is_alive(node_id),
            }
            for node_id, address in addresses.items()
        ],
        "cluster_authorized_operations": (
            cluster_operations(client) if request.include_cluster_authorized_operations else _NOT_TOLD
        ),
    }


async def unregister_broker(node: Node, request: UnregisterBrokerRequest, client: Client) -> Fields:
    """Remove a node that is permanently gone and has no replicas. Runs on the controller."""
    try:
        client.check_cluster()
        client.check_controller()
        await node.controller.unregister_node(NodeId(request.broker_id))
    except Exception as error:  # becomes the answer
        refusal = refusal_of(error)
        return {"error_code": refusal.code, "error_message": refusal.message}
    return {"error_code": ErrorCode.none, "error_message": None}


async def init_producer_id(node: Node, request: InitProducerIdRequest, client: Client) -> Fields:
    """Return a new producer id, even if the request contains one. Transactional ids are refused."""
    if request.transactional_id is not None:
        refusal, producer_id = ErrorCode.transactional_id_authorization_failed, _NO_PRODUCER
    else:
        try:
            client.check_idempotent_write()
            refusal, producer_id = ErrorCode.none, int(await node.producer_ids.take())
        except Exception as error:  # becomes the answer
            refusal, producer_id = _as_coordinator(refusal_of(error).code), _NO_PRODUCER
    return {
        "error_code": refusal,
        "producer_id": producer_id,
        "producer_epoch": 0 if producer_id >= 0 else -1,
    }


def _as_coordinator(code: ErrorCode) -> ErrorCode:
    """Map controller errors to the code that makes InitProducerId clients retry."""
    is_away = code in (ErrorCode.not_controller, ErrorCode.request_timed_out)
    return ErrorCode.coordinator_not_available if is_away else code


async def allocate_producer_ids(node: Node, _request: AllocateProducerIdsRequest, client: Client) -> Fields:
    """Allocate a block of producer ids to another node (KIP-730). Runs on the controller."""
    try:
        _check_node(client)
        block = await node.controller.allocate_producer_ids()
    except Exception as error:  # becomes the answer
        return {"error_code": refusal_of(error).code, "producer_id_start": _NO_PRODUCER, "producer_id_len": 0}
    return {"error_code": ErrorCode.none, "producer_id_start": block.start, "producer_id_len": len(block)}


async def broker_registration(node: Node, request: BrokerRegistrationRequest, client: Client) -> Fields:
    """Register another node's additional listeners. Runs on the controller."""
    try:
        _check_node(client)
        listeners = {one.name: Address.parse(str(Address(one.host, one.port))) for one in request.listeners}
        await node.controller.register_listeners(NodeId(request.broker_id), listeners)
    except Exception as error:  # becomes the answer
        return {"error_code": refusal_of(error).code}
    return {"error_code": ErrorCode.none}


def _check_node(client: Client) -> None:
    if not client.is_node:
        raise KafkaError(ErrorCode.cluster_authorization_failed, "only core nodes may send this request")


async def describe_log_dirs(node: Node, request: DescribeLogDirsRequest, client: Client) -> Fields:
    """How much each partition takes on disk (KIP-113, KIP-827)."""
    try:
        client.check_cluster()
    except KafkaError as error:
        return {"error_code": error.code, "results": []}
    asked = None
    if request.topics is not None:
        asked = {(topic.topic, index) for topic in request.topics for index in topic.partitions}
    topics: dict[str, list[Fields]] = {}
    for (topic, index), partition in sorted(node.logs.partitions.items()):
        if asked is None or (topic, index) in asked:
            topics.setdefault(topic, []).append(
                {
                    "partition_index": index,
                    "partition_size": partition.size_bytes,
                    "offset_lag": 0,
                    "is_future_key": False,
                }
            )
    usage = shutil.disk_usage(node.settings.data_dir)
    return {
        "error_code": ErrorCode.none,
        "results": [
            {
                "error_code": ErrorCode.none,
                "log_dir": str(node.settings.data_dir.resolve()),
                "topics": [{"name": topic, "partitions": parts} for topic, parts in topics.items()],
                "total_bytes": usage.total,
                "usable_bytes": usage.free,
            }
        ],
    }
