"""Handles DescribeConfigs, AlterConfigs and IncrementalAlterConfigs. Only topic settings can be changed."""

import json
from collections.abc import Callable, Mapping
from dataclasses import asdict
from enum import IntEnum
from importlib.metadata import version
from typing import Any, Final

lazy from kio.schema.alter_configs.v2.request import AlterConfigsRequest
lazy from kio.schema.describe_configs.v4.request import DescribeConfigsRequest
lazy from kio.schema.incremental_alter_configs.v1.request import IncrementalAlterConfigsRequest

from tidegate_core.cluster.metadata.assignments import config_of
from tidegate_core.cluster.metadata.topic_settings import (
    check_not_internal,
    describe_settings,
    kept_settings,
    note_on,
)
from tidegate_core.front.node import Client, Node
from tidegate_core.log.config import LogConfig
from tidegate_core.partition.data_dir import restored_ms
from tidegate_core.protocol.error_codes import ACCEPTED, KafkaError, Refusal, refusal_of
from tidegate_core.protocol.translate import Fields
from tidegate_runtime.disks.usage import USAGE_SETTING
from tidegate_runtime.enrolment.erasure import ERASED, ERASES
from tidegate_runtime.kafka_client.configs import ConfigOperation, ConfigResource
from tidegate_runtime.sink_holds import WAITS_SETTING
from tidegate_runtime.tls.identity import certificate_expiries
from tidegate_wire.kafka import acls
from tidegate_wire.kafka.disk_state import DISK_STATE_SETTING
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.kafka.offset_jumps import JUMPS_SETTING, encode_jumps
from tidegate_wire.uplink import certificate_expiry

_VERSION: Final = version("tidegate")
"""Read at startup, so that it is the running version even after another one is installed."""


class _Source(IntEnum):
    DYNAMIC_TOPIC = 1
    STATIC_BROKER = 4
    DEFAULT = 5


class _Type(IntEnum):
    BOOLEAN = 1
    STRING = 2
    LONG = 5
    DOUBLE = 6
    LIST = 7


_LIST_SETTINGS: Final = frozenset({"cleanup.policy", ERASED})
_OTHER_TYPES: Final = {
    "cleanup.policy": _Type.LIST,
    ERASED: _Type.LIST,
    "message.timestamp.type": _Type.STRING,
    "min.cleanable.dirty.ratio": _Type.DOUBLE,
}
_KAFKA_DEFAULTS: Final = LogConfig().to_names()
_TEXTS: Final = frozenset({"compression.type", "message.format.version"})
_LISTS: Final = frozenset({"leader.replication.throttled.replicas", "follower.replication.throttled.replicas"})


async def describe_configs(node: Node, request: DescribeConfigsRequest, client: Client) -> Fields:
    """The settings of topics and of this node."""
    results = []
    for resource in request.resources:
        refusal = ACCEPTED
        configs: list[dict[str, Any]] = []
        try:
            if _may_ask_for_jumps(client, resource):
                configs = [_jumps_of(node, resource.resource_name)]
            else:
                _check_allowed(client, resource)
                configs = _configs_of(node, resource, request)
        except Exception as error:  # becomes this resource's answer
            refusal = refusal_of(error)
        keys = resource.configuration_keys
        results.append(
            {
                "error_code": refusal.code,
                "error_message": refusal.message,
                "resource_type": resource.resource_type,
                "resource_name": resource.resource_name,
                "configs": [config for config in configs if not keys or config["name"] in keys],
            }
        )
    return {"results": results}


def _check_allowed(client: Client, resource: Any) -> None:
    if resource.resource_type == ConfigResource.TOPIC:
        client.check_topic(resource.resource_name)
    else:
        client.check_cluster()


def _may_ask_for_jumps(client: Client, resource: Any) -> bool:
    """Whether the client asks only for a topic's jumps. They are offsets, so they need what ListOffsets needs."""
    is_asked = resource.resource_type == ConfigResource.TOPIC and list(resource.configuration_keys or ()) == [
        JUMPS_SETTING
    ]
    return is_asked and client.may(acls.Operation.DESCRIBE, acls.ResourceType.TOPIC, resource.resource_name)


def _jumps_of(node: Node, name: str) -> dict[str, Any]:
    topic = node.image.topics.get(name)
    if topic is None:
        raise KafkaError(ErrorCode.unknown_topic_or_partition, f"there is no topic {name!r}")
    here = (node.replicas.partitions.get((name, index)) for index in range(topic.partition_count))
    jumps = {partition.index: partition.client_offsets.jumps for partition in here if partition is not None}
    return _read_only(JUMPS_SETTING, encode_jumps(jumps), _Type.STRING)


def _configs_of(node: Node, resource: Any, request: DescribeConfigsRequest) -> list[dict[str, Any]]:
    if resource.resource_type == ConfigResource.TOPIC:
        configs = _topic_configs(node, resource, request)
        if WAITS_SETTING in (resource.configuration_keys or ()):  # tools would copy it from a listing of all settings
            own = node.image.topics[resource.resource_name].settings
            if config_of(own, node.settings.topic_defaults).waits_for_sinks:
                configs.append(_read_only(WAITS_SETTING, str(node.holds_since_ms), _Type.LONG))
        return configs
    if resource.resource_type == ConfigResource.NODE:
        configs = _node_configs(node, resource.resource_name)
        if USAGE_SETTING in (resource.configuration_keys or ()):  # it is too long for a listing of all settings
            counts = {name: topic.partition_count for name, topic in node.image.topics.items()}
            configs.append(_read_only(USAGE_SETTING, node.growth.report(counts), _Type.STRING))
        return configs
    raise KafkaError(
        ErrorCode.invalid_request,
        f"only topics and nodes have settings, and resource type {resource.resource_type} is neither",
    )


def _topic_configs(node: Node, resource: Any, request: DescribeConfigsRequest) -> list[dict[str, Any]]:
    name = resource.resource_name
    topic = node.image.topics.get(name)
    if topic is None:
        raise KafkaError(ErrorCode.unknown_topic_or_partition, f"there is no topic {name!r}")
    node_defaults, own = node.settings.topic_defaults, kept_settings(topic.settings)
    config = config_of(own, node_defaults)
    defaults = describe_settings(LogConfig(), {}, len(topic.replicas[0]))
    configs = []
    for setting, value in describe_settings(config, own, len(topic.replicas[0])).items():
        layers = [
            (source, text)
            for source, text in (
                (_Source.DYNAMIC_TOPIC, own.get(setting)),
                (_Source.STATIC_BROKER, node_defaults.get(setting)),
                (_Source.DEFAULT, defaults.get(setting)),
            )
            if text is not None
        ]
        configs.append(
            {
                "name": setting,
                "value": value,
                "read_only": False,
                "config_source": layers[0][0],
                "is_sensitive": False,
                "synonyms": [{"name": setting, "value": text, "source": source} for source, text in layers]
                if request.include_synonyms
                else [],
                "config_type": _type_of(setting, value),
                "documentation": note_on(setting) if request.include_documentation else None,
            }
        )
    return configs


def _type_of(setting: str, value: str) -> _Type:
    if setting in _LISTS:
        return _Type.LIST
    if setting in _TEXTS:
        return _Type.STRING
    if value.lower() in ("true", "false"):
        return _Type.BOOLEAN
    return _OTHER_TYPES.get(setting, _Type.LONG)


def _node_configs(node: Node, name: str) -> list[dict[str, Any]]:
    """This node's settings by the names that Kafka has for the same things."""
    settings = node.settings
    if name not in ("", str(settings.node_id)):
        raise KafkaError(ErrorCode.invalid_request, f"this is node {settings.node_id}, not {name!r}")
    listeners = {"PLAINTEXT": node.advertised} | node.listeners
    values: dict[str, tuple[str, _Type]] = {
        "broker.id": (str(settings.node_id), _Type.LONG),
        "advertised.listeners": (",".join(f"{name}://{address}" for name, address in listeners.items()), _Type.STRING),
        "log.dirs": (str(settings.data_dir), _Type.STRING),
        "log.retention.ms": (str(config_of({}, settings.topic_defaults).retention_ms), _Type.LONG),
        "num.partitions": (str(settings.default_partitions), _Type.LONG),
        "default.replication.factor": (str(settings.default_replication_factor), _Type.LONG),
        "auto.create.topics.enable": (str(settings.auto_create_topics).lower(), _Type.BOOLEAN),
        "offsets.topic.num.partitions": (str(settings.offsets_partitions), _Type.LONG),
        "offsets.retention.minutes": (str(settings.offsets_retention_minutes), _Type.LONG),
        "max.connections": (str(settings.connections_max), _Type.LONG),
        "connections.max.idle.ms": (str(int(settings.connection_idle_s * 1000)), _Type.LONG),
        "socket.request.max.bytes": (str(settings.request_bytes_max), _Type.LONG),
        "fetch.max.bytes": (str(settings.fetch_bytes_max), _Type.LONG),
        "group.initial.rebalance.delay.ms": (str(settings.group_initial_delay_ms), _Type.LONG),
        "group.max.size": (str(settings.group_members_max), _Type.LONG),
        "group.min.session.timeout.ms": (str(settings.group_session_timeout_ms_min), _Type.LONG),
        "group.max.session.timeout.ms": (str(settings.group_session_timeout_ms_max), _Type.LONG),
        "group.consumer.heartbeat.interval.ms": (str(settings.group_consumer_heartbeat_interval_ms), _Type.LONG),
        "group.consumer.session.timeout.ms": (str(settings.group_consumer_session_timeout_ms), _Type.LONG),
        "tidegate.version": (_VERSION, _Type.STRING),
        "tidegate.restored.ms": (str(restored_ms(settings.data_dir)), _Type.LONG),
        ERASES: ("true", _Type.BOOLEAN),
        DISK_STATE_SETTING: (node.logs.disk_state.value, _Type.STRING),
        "tidegate.damage": (node.logs.describe_damage(), _Type.STRING),
        certificate_expiry.NODE_SETTING: (json.dumps([*map(asdict, certificate_expiries())]), _Type.STRING),
    }
    return [_read_only(setting, value, kind) for setting, (value, kind) in values.items()]


def _read_only(setting: str, value: str, kind: _Type) -> dict[str, Any]:
    return {
        "name": setting,
        "value": value,
        "read_only": True,
        "config_source": _Source.STATIC_BROKER,
        "is_sensitive": False,
        "synonyms": [],
        "config_type": kind,
        "documentation": None,
    }


Settings = Mapping[str, str]


async def alter_configs(node: Node, request: AlterConfigsRequest, client: Client) -> Fields:
    """Replace all settings of a topic."""
    responses = []
    for resource in request.resources:
        given = {config.name: config.value for config in resource.configs if config.value is not None}

        def replace(_before: Settings, given: Settings = given) -> Settings:
            return given

        responses.append(await _alter(node, client, resource, replace, validates_only=request.validate_only))
    return {"responses": responses}


async def incremental_alter_configs(node: Node, request: IncrementalAlterConfigsRequest, client: Client) -> Fields:
    """Change some settings of a topic (KIP-339).

    Deleting a node's dynamic settings succeeds although it has none, because `kafka-reassign-partitions` does that
    after every reassignment.
    """
    responses = []
    for resource in request.resources:
        if _takes_back_a_nodes(resource) and client.may_cluster():
            responses.append(_altered(resource, ACCEPTED))
            continue

        def change(before: Settings, configs: Any = resource.configs) -> Settings:
            settings = dict(before)
            for config in configs:
                _change_one(node, settings, config)
            return settings

        responses.append(await _alter(node, client, resource, change, validates_only=request.validate_only))
    return {"responses": responses}


def _takes_back_a_nodes(resource: Any) -> bool:
    is_node = resource.resource_type == ConfigResource.NODE
    return is_node and all(config.config_operation == ConfigOperation.DELETE for config in resource.configs)


async def _alter(
    node: Node, client: Client, resource: Any, change: Callable[[Settings], Settings], *, validates_only: bool
) -> Fields:
    refusal = ACCEPTED
    name = resource.resource_name
    try:
        _check_allowed(client, resource)
        _check_alterable(resource)
        client.check_controller()
        if validates_only:
            await node.controller.check_settings(name, change)
        else:
            await node.controller.configure_topic(name, change)
    except Exception as error:  # becomes this resource's answer
        refusal = refusal_of(error)
    return _altered(resource, refusal)


def _altered(resource: Any, refusal: Refusal) -> Fields:
    return {
        "error_code": refusal.code,
        "error_message": refusal.message,
        "resource_type": resource.resource_type,
        "resource_name": resource.resource_name,
    }


def _check_alterable(resource: Any) -> None:
    if resource.resource_type != ConfigResource.TOPIC:
        raise KafkaError(
            ErrorCode.invalid_request,
            "only topic settings can be changed at run time; change node settings in the node's configuration "
            "file, including the reassignment throttle (recovery_bytes_per_s)",
        )
    check_not_internal(resource.resource_name)


def _change_one(node: Node, settings: dict[str, str], config: Any) -> None:
    name, operation, value = config.name, config.config_operation, config.value
    if operation == ConfigOperation.DELETE:
        settings.pop(name, None)
        return
    if value is None:
        raise KafkaError(ErrorCode.invalid_config, f"{name}: a value is missing")
    if operation == ConfigOperation.SET:
        settings[name] = value
        return
    if operation not in (ConfigOperation.APPEND, ConfigOperation.SUBTRACT) or name not in _LIST_SETTINGS:
        raise KafkaError(ErrorCode.invalid_config, f"{name}: operation {operation} applies only to list settings")
    current = settings.get(name) or node.settings.topic_defaults.get(name) or _KAFKA_DEFAULTS.get(name, "")
    items = [item for item in current.split(",") if item]
    for item in value.split(","):
        if operation == ConfigOperation.APPEND and item not in items:
            items.append(item)
        elif operation == ConfigOperation.SUBTRACT and item in items:
            items.remove(item)
    settings[name] = ",".join(items)
