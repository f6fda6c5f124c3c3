"""Checks the settings of the cluster and of each stream that the bridge uses, and warns once about each problem.

`kafka_client.topic_settings` does the judging. A setting that the cluster does not reveal is assumed to fit.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any, Final

import structlog

from tidegate_bridge.errors import CoreRefused, CoreUnreachable, refused
from tidegate_bridge.kafka.api import TopicSpec
from tidegate_runtime.kafka_client import topic_settings
from tidegate_runtime.kafka_client.configs import (
    ConfigOperation,
    ConfigResource,
    alter_configs_request,
    describe_configs_request,
)
from tidegate_runtime.kafka_client.conversation import ApiMissing
from tidegate_runtime.kafka_client.topic_settings import (
    CLEANUP_POLICY,
    COMPRESSION,
    MESSAGE_BYTES,
    PRODUCER_EXPIRATION,
    REPLICATION,
    RETENTION,
    Problem,
)
from tidegate_wire.errors import TidegateError
from tidegate_wire.internal_streams import OWN_PREFIXES
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.kafka.retention_records import encode_retention
from tidegate_wire.records import Compression
from tidegate_wire.records.expansion import padded
from tidegate_wire.records.recompression import recompressed_if_fits
from tidegate_wire.uplink.latest import LATEST_PREFIX

BATCH_BYTES_MIN: Final = 1024
"""The lowest batch size limit that the bridge gives an edge."""

TOPICS_TOLD_MAX: Final = 1000

_KAFKA_EXPIRATION_MS: Final = 86_400_000
"""Kafka's default, which is assumed if the cluster does not reveal its own."""

_CODECS: Final = {"gzip": Compression.GZIP, "zstd": Compression.ZSTD}
"""The values of `compression.type` that the bridge applies itself. The cluster applies the others."""

_READS_BACK_MAX, _READ_BACK_S = 50, 0.1
"""A node shows a change a little after the controller has accepted it."""

Call = Callable[[Any], Awaitable[Any]]

_log = structlog.get_logger()


class ClusterLimits:
    """What one bridge has found out about the settings of the cluster and its topics."""

    def __init__(self, batch_bytes_max: int) -> None:
        self._wanted_bytes = batch_bytes_max
        self._topics: dict[str, int] = {}
        """The largest batch that each topic accepts, capped at the bridge's setting."""
        self._codecs: dict[str, Compression | None] = {}
        self._problems: dict[str, list[Problem]] = {}
        self.retentions_ms: dict[str, int] = {}
        """On a cluster other than the built-in core, the limited `retention.ms` of the topics that were checked."""
        self._not_created: set[str] = set()
        self._unread: dict[str, Mapping[str, str]] = {}
        """The settings with which this bridge has created topics, until they are read back."""
        self.unrecorded_retentions: dict[str, bytes] = {}
        """For the streams that this bridge has created, the value that is still to go into `tidegate.retention`."""
        self._knows_node = False
        self.producer_expiration_ms: int | None = None
        """How old a producer's last timestamp may be before the cluster forgets it. None on the built-in core."""

    @property
    def batch_bytes_max(self) -> int:
        """The largest batch that any topic accepts.

        Edges apply it to all streams, so one strict topic must not lower it.
        """
        return max(BATCH_BYTES_MIN, max(self._topics.values(), default=self._wanted_bytes))

    def problems_with(self, setting: str) -> dict[str, list[str]]:
        """Return what is wrong with one setting of the gateway's streams, and which streams are affected."""
        affected: dict[str, list[str]] = {}
        for name, found in sorted(self._problems.items()):
            for problem in (one for one in found if one.setting == setting):
                affected.setdefault(problem.text, []).append(name)
        return affected

    def codec(self, topic: str) -> Compression | None:
        """Return the codec that the bridge gives a topic's batches. If it is outdated, the cluster corrects it."""
        return self._codecs.get(topic)

    def note_codec(self, topic: str, settings: Mapping[str, str]) -> None:
        """Follow the `compression.type` of a topic that this bridge uses."""
        if topic in self._topics:
            self._codecs[topic] = _CODECS.get(settings.get(COMPRESSION, ""))

    def to_store(self, topic: str, batch: bytes | memoryview) -> bytes | memoryview:
        """Return a batch as it is to be produced. Only the built-in core limits what a Fetch response expands to.

        Apache Kafka keeps the padding only if the batch already has the topic's codec.
        """
        bytes_max = self._topics.get(topic, 0)
        if (codec := self.codec(topic)) is not None:
            batch = recompressed_if_fits(batch, codec, bytes_max)
        return batch if self.producer_expiration_ms is None else padded(batch, bytes_max)

    async def look_at_topics(self, call: Call, replicas: Mapping[str, int], *, is_built_in: bool) -> None:
        """Check the topics that were not checked yet, given each one's number of replicas.

        Raises:
            CoreUnreachable: no answer; they are asked about again.
        """
        for topic, stored in (
            await _describe(call, ConfigResource.TOPIC, sorted(replicas.keys() & self._unread.keys()))
        ).items():
            _report_differences(topic, self._unread.pop(topic, {}), stored)
        new = sorted(replicas.keys() - self._topics.keys())
        settings = await read_topic_settings(call, new)
        if not is_built_in:
            self.producer_expiration_ms = self.producer_expiration_ms or _KAFKA_EXPIRATION_MS
            self._problems = {topic: [] for topic in new} | self._problems
        for topic in settings:
            size_bytes = min(topic_settings.number(settings[topic], MESSAGE_BYTES) or 2**31, self._wanted_bytes)
            if size_bytes < self._wanted_bytes and size_bytes not in self._topics.values():
                _log.warning(
                    "core_limit",
                    limit=f"{topic} takes batches of {size_bytes} bytes at most: a larger event can't be stored",
                    remedy=f"raise {MESSAGE_BYTES} to {self._wanted_bytes}, or set batch_bytes_max = {size_bytes}",
                )
            self._topics[topic] = size_bytes
            self.note_codec(topic, settings[topic])
            if not is_built_in:
                self.judge(topic, settings[topic], replicas[topic])

    def judge(self, topic: str, settings: Mapping[str, str], replicas: int) -> None:
        """Warn about the new problems of one of the gateway's topics. Its settings may have changed."""
        self.note_codec(topic, settings)
        self.retentions_ms.pop(topic, None)
        if topic_settings.deletes(settings) and (retention_ms := topic_settings.number(settings, RETENTION) or 0) > 0:
            self.retentions_ms[topic] = retention_ms
        self._problems.setdefault(topic, [])
        # The size limit has its own warning, because the bridge adapts to it.
        found = topic_settings.stream_problems(topic, settings, replicas=replicas, batch_bytes=0) if settings else []
        if not settings:
            found.append(Problem(setting="", text="its settings can't be checked, and its retention isn't enforced"))
        for problem in found:
            # Only a problem with retention is logged for every stream. The others usually affect all streams.
            is_its_own = problem.setting in (RETENTION, CLEANUP_POLICY)
            others = [self._problems[topic]] if is_its_own else self._problems.values()
            if not any(problem in known for known in others):
                _log.warning("core_limit", limit=f"stream {topic}: {problem.text}", remedy=_remedy(topic, problem))
        self._problems[topic] = found

    def forget_others(self, topics: Iterable[str]) -> None:
        """Forget the problems of the topics that are deleted or disowned, given the gateway's topics."""
        for topic in self._problems.keys() - set(topics):
            self._problems[topic] = []

    async def look_at_node(self, call: Call, node: int) -> None:
        """Ask for a node's limits, unless one has already answered. One node stands for all."""
        if self._knows_node:
            return
        self._knows_node = True
        try:
            expiration_ms = await node_setting(call, node, PRODUCER_EXPIRATION)
        except TidegateError:
            self._knows_node = False
            return
        self.producer_expiration_ms = expiration_ms or self.producer_expiration_ms
        if problem := topic_settings.expiration_problem(expiration_ms):
            remedy = (
                f"set {PRODUCER_EXPIRATION} to {topic_settings.PRODUCER_EXPIRATION_MS_MAX}, or make consumers skip "
                "duplicate sequence numbers"
            )
            _log.warning("core_limit", limit=problem.text, remedy=remedy)

    def created(self, topic: str, spec: TopicSpec, node: Mapping[str, str] | None, settings: Mapping[str, str]) -> None:
        """This bridge has created a topic. `node` holds the cluster's defaults, or is None for the built-in core."""
        _log.info("topic_created", topic=topic, partitions=spec.partitions)
        self._unread[topic] = settings
        if node is None or not topic_settings.needs_retention_record(topic, settings):
            return
        wanted = topic_settings.wanted_retention(topic, spec.configs)
        if (retention_ms := topic_settings.retention_to_record(wanted, node)) is not None:
            self.unrecorded_retentions[topic] = encode_retention(retention_ms, is_default=wanted is None)
        if wanted is None and topic_settings.default_retention_ms(node) is None:
            _log.warning(
                "core_limit",
                limit=f"the cluster does not reveal its default retention, so stream {topic} keeps its events forever",
                remedy=f"run `tidegate stream alter {topic} --retention 7d`, with the duration that you want",
            )

    def not_created(self, topic: str, refusal: CoreRefused) -> None:
        """The cluster does not let this bridge create a topic."""
        if topic not in self._not_created and len(self._not_created) < TOPICS_TOLD_MAX:
            self._not_created.add(topic)
            name = topic.removeprefix(LATEST_PREFIX)
            command = "tidegate stream plan" + ("" if name.startswith(OWN_PREFIXES) else f" --stream={name}")
            remedy = f"if only the cluster's administrator may create topics, `{command}` prints them"
            _log.warning("core_limit", limit=f"can't create {refusal}", remedy=remedy)


def _report_differences(topic: str, requested: Mapping[str, str], stored: Mapping[str, str]) -> None:
    for difference in topic_settings.differences(topic, requested, stored):
        _log.warning("core_limit", limit=difference, remedy="ask the cluster's operator which values it supports")


def _remedy(topic: str, problem: Problem) -> str:
    if not problem.setting:
        return (
            "allow this bridge DescribeConfigs on its topics and on the cluster "
            "(`tidegate manual install/kafka-rights`)"
        )
    if problem.setting == REPLICATION:
        return "when the cluster has three nodes, run `tidegate stream fix`"
    command = f"tidegate stream fix {topic}" if problem.setting == RETENTION else "tidegate stream fix"
    return f"run `{command}`, which corrects that if the cluster allows it"


def some(names: Sequence[str]) -> str:
    """List the first few names, and count the others."""
    return ", ".join(names[:3]) + (f" and {len(names) - 3} more" if len(names) > 3 else "")


async def node_setting(call: Call, node: int | None, setting: str) -> int | None:
    """Return a numeric setting of the node that `call` reaches, if the node reveals it."""
    return topic_settings.number(await read_node_settings(call, node, [setting]), setting)


async def read_node_settings(call: Call, node: int | None, settings: Sequence[str]) -> dict[str, str]:
    """Return those of the settings that the node reveals. `call` must reach that node."""
    name = "" if node is None else str(node)
    return (await _describe(call, ConfigResource.NODE, [name], settings)).get(name, {})


async def read_topic_settings(call: Call, topics: Sequence[str]) -> dict[str, dict[str, str]]:
    """Return each topic's settings that matter to Tidegate. They are empty if the cluster does not reveal them.

    A topic that the answering node has not heard of yet is left out.

    Raises:
        CoreUnreachable: no answer.
    """
    return await _describe(call, ConfigResource.TOPIC, topics, topic_settings.STREAM_SETTINGS)


async def change_topic_setting(call: Call, topic: str, setting: str, value: str, *, only_check: bool = False) -> None:
    """Change one setting of a topic, read it back, and warn if the cluster has stored another value.

    Raises:
        CoreUnreachable, CoreRefused: the cluster does not answer, or refuses the change.
    """
    request = alter_configs_request(topic, [(ConfigOperation.SET, setting, value)], only_check=only_check)
    what = f"changing {setting} of {topic}"
    try:
        (result,) = (await call(request)).responses
    except ApiMissing as error:
        raise refused(what, ErrorCode.unsupported_version) from error
    if result.error_code.retriable:
        raise CoreUnreachable(f"{what}: {result.error_code.name}")
    if result.error_code is not ErrorCode.none:
        raise refused(what, result.error_code, result.error_message)
    if only_check:
        return
    for _ in range(_READS_BACK_MAX):
        stored = (await read_topic_settings(call, [topic])).get(topic, {})
        if not topic_settings.differences(topic, {setting: value}, stored):
            break
        await asyncio.sleep(_READ_BACK_S)
    _report_differences(topic, {setting: value}, stored)


async def _describe(
    call: Call, kind: ConfigResource, names: Sequence[str], settings: Sequence[str] | None = None
) -> dict[str, dict[str, str]]:
    found: dict[str, dict[str, str]] = {name: {} for name in names}
    with contextlib.suppress(ApiMissing):
        for result in (await call(describe_configs_request(kind, names, settings))).results if names else ():
            if result.error_code.retriable:
                found.pop(result.resource_name, None)
                continue
            found[result.resource_name] = {one.name: one.value for one in result.configs if one.value is not None}
    return found
