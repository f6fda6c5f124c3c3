"""Identifies partitions by topic id, as KIP-848 does, and converts them from and to topic names."""

from collections.abc import Iterable, Mapping
from uuid import UUID

from tidegate_core.cluster.metadata.image import MetadataImage

PartitionId = tuple[str, int]
"""A topic's id and a partition's index. The id is text, because a UUID is several times slower to hash."""

Partitions = frozenset[PartitionId]


def by_topic_id(partitions: Iterable[PartitionId]) -> dict[str, list[int]]:
    """Return the partitions' indexes by topic id, in order."""
    indexes: dict[str, list[int]] = {}
    for topic_id, index in sorted(partitions):
        indexes.setdefault(topic_id, []).append(index)
    return indexes


def from_topic_ids(indexes: Mapping[str, Iterable[int]]) -> Partitions:
    """Return the partitions that `by_topic_id` has listed."""
    return frozenset((topic_id, index) for topic_id, of_topic in indexes.items() for index in of_topic)


def by_topic_name(partitions: Iterable[PartitionId], image: MetadataImage) -> dict[str, list[int]]:
    """Return the partitions' indexes by topic name. Topics that don't exist are left out."""
    return {
        topic.name: indexes
        for topic_id, indexes in by_topic_id(partitions).items()
        if (topic := image.topic_by_id(UUID(topic_id))) is not None
    }


def from_topic_names(indexes: Mapping[str, Iterable[int]], image: MetadataImage) -> Partitions:
    """Return the partitions that `by_topic_name` has listed. Topics that don't exist are left out."""
    topics = image.topics
    return from_topic_ids(
        {str(topics[name].topic_id): of_topic for name, of_topic in indexes.items() if name in topics}
    )


def is_image_behind(partitions: Iterable[PartitionId], image: MetadataImage) -> bool:
    """Return whether a partition belongs to a topic whose creation has not reached this node yet."""
    topic_ids = {UUID(topic_id) for topic_id in by_topic_id(partitions)}
    return any(image.topic_by_id(topic_id) is None and not image.is_deleted(topic_id) for topic_id in topic_ids)
