"""Checks the cluster's limits before the first batch, and warns once about each that would affect the bridge.

If a cluster does not reveal its settings, the bridge assumes that they fit.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final

import structlog
from kio.schema.describe_configs.v1.request import DescribeConfigsRequest, DescribeConfigsResource
from kio.static.primitive import i8

from tidegate_bridge.errors import CoreRefused
from tidegate_bridge.kafka.api import TopicSpec
from tidegate_runtime.kafka_client.conversation import ApiMissing
from tidegate_wire.errors import TidegateError

PRODUCER_EXPIRATION_MS_MIN: Final = 7 * 24 * 3_600_000
"""An edge's outage may last a weekend or longer."""

BATCH_BYTES_MIN: Final = 1024
"""The lowest batch size limit that the bridge gives an edge."""

TOPICS_TOLD_MAX: Final = 1000

_TOPIC, _BROKER = 2, 4
_BATCH_BYTES: Final = "max.message.bytes"
_EXPIRATION: Final = "producer.id.expiration.ms"

Call = Callable[[Any], Awaitable[Any]]

_log = structlog.get_logger()


class ClusterLimits:
    """The cluster's limits, compared with one bridge's `batch_bytes_max`."""

    def __init__(self, batch_bytes_max: int) -> None:
        self._wanted_bytes = batch_bytes_max
        self._topics: dict[str, int] = {}
        """The largest batch that each topic accepts, capped at the bridge's setting."""
        self._not_created: set[str] = set()
        self._knows_node = False

    @property
    def batch_bytes_max(self) -> int:
        """The largest batch that any topic accepts.

        Edges apply it to all streams, so one strict topic must not lower it.
        """
        return max(BATCH_BYTES_MIN, max(self._topics.values(), default=self._wanted_bytes))

    async def look_at_topics(self, call: Call, names: Iterable[str]) -> None:
        """Ask for the limits of the topics that were not checked yet.

        Raises:
            CoreUnreachable: no answer; they are asked about again.
        """
        new = set(names) - self._topics.keys()
        if not new:
            return
        sizes = await _numbers(call, _TOPIC, new, _BATCH_BYTES)
        for topic in sorted(new):
            size_bytes = min(sizes.get(topic, self._wanted_bytes), self._wanted_bytes)
            if size_bytes < self._wanted_bytes and size_bytes not in self._topics.values():
                _log.warning(
                    "core_limit",
                    limit=f"{topic} takes batches of {size_bytes} bytes at most: a larger event can't be stored",
                    remedy=f"raise {_BATCH_BYTES} to {self._wanted_bytes}, or set batch_bytes_max = {size_bytes}",
                )
            self._topics[topic] = size_bytes

    async def look_at_node(self, call: Call, node: int) -> None:
        """Ask for a node's limits, unless one has already answered. One node stands for all."""
        if self._knows_node:
            return
        self._knows_node = True
        try:
            expiration_ms = await node_setting(call, node, _EXPIRATION)
        except TidegateError:
            self._knows_node = False
            return
        if expiration_ms is not None and expiration_ms < PRODUCER_EXPIRATION_MS_MIN:
            _log.warning(
                "core_limit",
                limit=f"idle producers expire after {expiration_ms / 3_600_000:.3g} hours: an edge that is offline "
                "for longer may store its last batches twice",
                remedy=f"set {_EXPIRATION} to {2**31 - 1}, or make consumers skip duplicate sequence numbers",
            )

    def not_created(self, topic: str, spec: TopicSpec, refusal: CoreRefused) -> None:
        """The cluster does not let this bridge create a topic."""
        if topic not in self._not_created and len(self._not_created) < TOPICS_TOLD_MAX:
            self._not_created.add(topic)
            settings = "".join(f", {name}={value}" for name, value in spec.configs.items())
            remedy = f"create {topic} yourself: partitions={spec.partitions}{settings}"
            _log.warning("core_limit", limit=f"can't create {refusal}", remedy=remedy)


async def node_setting(call: Call, node: int | None, setting: str) -> int | None:
    """Return a numeric setting of the node that `call` reaches, if the node reveals it."""
    name = "" if node is None else str(node)
    return (await _numbers(call, _BROKER, [name], setting)).get(name)


async def _numbers(call: Call, kind: int, names: Iterable[str], setting: str) -> dict[str, int]:
    """Return one numeric setting of each topic or node that reveals it."""
    resources = tuple(
        DescribeConfigsResource(resource_type=i8(kind), resource_name=name, configuration_keys=(setting,))
        for name in names
    )
    results: Any = ()
    with contextlib.suppress(ApiMissing):
        results = (await call(DescribeConfigsRequest(resources=resources))).results
    return {
        result.resource_name: int(config.value)
        for result in results
        for config in result.configs
        if config.name == setting and (config.value or "").isdecimal()
    }
