"""Builds DescribeConfigs and IncrementalAlterConfigs requests, without I/O."""

from collections.abc import Iterable
from enum import IntEnum
from typing import Any, Final

from kio.schema.describe_configs.v1 import request as describe_configs
from kio.schema.describe_configs.v3 import request as document_configs
from kio.schema.incremental_alter_configs.v1 import request as alter_configs

SET_ON_TOPIC: Final = 1
"""The `config_source` of a value that the topic has itself, and does not inherit from the cluster."""


class ConfigResource(IntEnum):
    """What a setting belongs to. A node's name is its id."""

    TOPIC = 2
    NODE = 4


class ConfigOperation(IntEnum):
    """What IncrementalAlterConfigs does to a setting (KIP-339). The last two apply to lists."""

    SET = 0
    DELETE = 1
    APPEND = 2
    SUBTRACT = 3


def describe_configs_request(
    kind: ConfigResource, names: Iterable[str], settings: Iterable[str] | None = None
) -> describe_configs.DescribeConfigsRequest:
    """Ask for some settings of topics or of a node, or for all of them if `settings` is None."""
    schema: Any = describe_configs  # kio has a distinct type for every number
    keys = None if settings is None else tuple(settings)
    resources = tuple(
        schema.DescribeConfigsResource(resource_type=kind.value, resource_name=name, configuration_keys=keys)
        for name in names
    )
    return describe_configs.DescribeConfigsRequest(resources=resources)


def documentation_request(topic: str) -> document_configs.DescribeConfigsRequest:
    """Ask for a topic's settings with their documentation. This needs a version that not every cluster has."""
    schema: Any = document_configs
    resource = schema.DescribeConfigsResource(
        resource_type=ConfigResource.TOPIC.value, resource_name=topic, configuration_keys=None
    )
    return document_configs.DescribeConfigsRequest(resources=(resource,), include_documentation=True)


def alter_configs_request(
    topic: str, changes: Iterable[tuple[ConfigOperation, str, str | None]], *, only_check: bool = False
) -> alter_configs.IncrementalAlterConfigsRequest:
    """Change a topic's settings. Each change is an operation, the setting's name and a value."""
    schema: Any = alter_configs
    configs = tuple(
        schema.AlterableConfig(name=setting, config_operation=operation.value, value=value)
        for operation, setting, value in changes
    )
    resource = schema.AlterConfigsResource(
        resource_type=ConfigResource.TOPIC.value, resource_name=topic, configs=configs
    )
    return alter_configs.IncrementalAlterConfigsRequest(resources=(resource,), validate_only=only_check)
