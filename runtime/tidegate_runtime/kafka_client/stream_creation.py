"""Creates a stream with as many of its safeguards as the cluster accepts. The bridge and the admin client use it."""

from collections.abc import Mapping, Sequence
from functools import reduce
from operator import or_
from types import MappingProxyType
from typing import Any, Final, NamedTuple, Protocol

from kio.schema.create_topics.v5 import request as create_topics
from kio.schema.types import TopicName
from kio.static.primitive import i16, i32

from tidegate_runtime.kafka_client.topic_settings import Safeguard, StreamOptions
from tidegate_wire.kafka.messages import ErrorCode, milliseconds, only_result

OPTION_REFUSED: Final = frozenset(
    {ErrorCode.invalid_config, ErrorCode.policy_violation, ErrorCode.invalid_replication_factor}
)
"""The errors with which a cluster refuses an option: it is too old or too small, or a hosted service forbids it."""

_CLUSTER_DEFAULT: Final = -1


class Answer(NamedTuple):
    """The cluster's answer to CreateTopics for one topic."""

    code: ErrorCode
    message: str | None
    settings: Mapping[str, str] = MappingProxyType({})
    """The settings of the request that was answered. `create_with_safeguards` fills them in."""
    applied: Mapping[str, str] = MappingProxyType({})
    """All settings that the topic has or would have, if the cluster reveals them."""
    replicas: int = 0


class CreateTopic(Protocol):
    """Sends CreateTopics for one topic."""

    async def __call__(self, options: StreamOptions, *, only_check: bool) -> Answer:
        """With `only_check`, the cluster validates the request and creates nothing."""


def create_topic_request(
    name: str, partitions: int, options: StreamOptions, *, timeout_ms: int, only_check: bool
) -> create_topics.CreateTopicsRequest:
    """Create a topic, or with `only_check` ask whether the cluster would."""
    configs = [create_topics.CreatableTopicConfig(name=key, value=text) for key, text in options.settings.items()]
    topic = create_topics.CreatableTopic(
        name=TopicName(name),
        num_partitions=i32(partitions),
        replication_factor=i16(options.replicas or _CLUSTER_DEFAULT),
        assignments=(),
        configs=tuple(configs),
    )
    return create_topics.CreateTopicsRequest(
        topics=(topic,), timeout=milliseconds(timeout_ms), validate_only=only_check
    )


def read_created(response: Any) -> Answer:
    """Return the result for the one requested topic."""
    topic = only_result(response.topics)
    applied = {one.name: one.value for one in topic.configs or () if one.value is not None}
    return Answer(topic.error_code, topic.error_message, applied=applied, replicas=topic.replication_factor)


async def create_with_safeguards(create: CreateTopic, asked: StreamOptions, safeguards: Sequence[Safeguard]) -> Answer:
    """Create a topic in one step, so that it never exists without the safeguards that the cluster accepts.

    The caller finds out which safeguards are missing by checking the topic, as it does for any existing one. It also
    reads the answer's settings back, because a cluster may accept one value and store another.
    """
    options = reduce(or_, (ways[0] for ways in safeguards), asked)
    answer = await create(options, only_check=False)
    if answer.code not in OPTION_REFUSED or not safeguards:
        return answer._replace(settings=options.settings)
    # A cluster may refuse everything until one setting is there, so those that came before it get a second turn.
    accepted, turns, has_accepted = asked, list(safeguards), False
    for position, ways in enumerate(turns):
        for way in ways:
            answer = await create(accepted | way, only_check=True)
            if answer.code is ErrorCode.none:
                accepted |= way
                turns += [] if has_accepted else turns[:position]
                has_accepted = True
                break
            if answer.code not in OPTION_REFUSED:  # a transient error must not cost the stream a safeguard
                return answer
    return (await create(accepted, only_check=False))._replace(settings=accepted.settings)
