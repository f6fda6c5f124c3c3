"""Creates a stream with as many of its safeguards as the cluster accepts. The bridge and the admin client use it."""

from __future__ import annotations

from collections.abc import Sequence
from functools import reduce
from operator import or_
from typing import Final, NamedTuple, Protocol

from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.kafka.topic_settings import Safeguard, StreamOptions

OPTION_REFUSED: Final = frozenset(
    {ErrorCode.invalid_config, ErrorCode.policy_violation, ErrorCode.invalid_replication_factor}
)
"""The errors with which a cluster refuses an option: it is too old or too small, or a hosted service forbids it."""


class Answer(NamedTuple):
    """The cluster's answer to CreateTopics for one topic."""

    code: ErrorCode
    message: str | None


class CreateTopic(Protocol):
    """Sends CreateTopics for one topic."""

    async def __call__(self, options: StreamOptions, *, only_check: bool) -> Answer:
        """With `only_check`, the cluster validates the request and creates nothing."""


async def create_with_safeguards(create: CreateTopic, asked: StreamOptions, safeguards: Sequence[Safeguard]) -> Answer:
    """Create a topic in one step, so that it never exists without the safeguards that the cluster accepts.

    The caller finds out which safeguards are missing by checking the topic, as it does for any existing one.
    """
    answer = await create(reduce(or_, (ways[0] for ways in safeguards), asked), only_check=False)
    if answer.code not in OPTION_REFUSED or not safeguards:
        return answer
    accepted = asked
    for ways in safeguards:
        for way in ways:
            answer = await create(accepted | way, only_check=True)
            if answer.code is ErrorCode.none:
                accepted |= way
                break
            if answer.code not in OPTION_REFUSED:  # a transient error must not cost the stream a safeguard
                return answer
    return await create(accepted, only_check=False)
