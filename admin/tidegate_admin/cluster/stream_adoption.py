"""Carries out `tidegate stream adopt` and `disown`, which decide whose a topic of a shared cluster is."""

from collections.abc import Sequence

from tidegate.kafka_admin import KafkaAdmin, ownership, streams
from tidegate_admin.cluster import stream_changes
from tidegate_admin.cluster.stream_catalog import record_stream
from tidegate_wire.errors import ConfigError
from tidegate_wire.kafka.stream_owners import Ownership


async def decide(admin: KafkaAdmin, names: Sequence[str], decision: Ownership) -> list[streams.StreamReport] | None:
    """Record the decision, and describe the topics, none of which is changed. Return None on the built-in core.

    Raises:
        ConfigError, UnknownStreamError: a topic is internal, or does not exist. Nothing is recorded then.
        CoreUnreachable, RequestRefused: the cluster does not answer, or the client lacks a permission.
    """
    if internal := next(filter(stream_changes.is_internal, names), None):
        raise ConfigError(
            f"{internal} is not a stream of events",
            hint="topics named tidegate.* are always the gateway's, and those named __* are the cluster's",
        )
    topics = [await streams.find_stream(admin, name) for name in dict.fromkeys(names)]
    if await admin.is_built_in_core():
        return None
    await streams.prepare_records(admin, ownership.NEEDS, "the owner of a topic can't be recorded")
    for topic in topics:
        await ownership.write_owner(admin, topic.name, decision)
        if decision.is_own:
            await record_stream(admin, topic.name, is_chosen=True)  # after a failure, a bridge records it
    return await streams.describe_streams(admin, topics)
