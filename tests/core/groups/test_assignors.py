"""The server-side assignors, on seeded groups whose members and topics change."""

from random import Random

import pytest

from tidegate_core.cluster.groups.consumer.assignors import (
    ASSIGNORS,
    Subscriber,
    TopicShape,
    assign_ranges,
    assign_uniformly,
)

NOTHING = frozenset()


def random_group(chance: Random) -> list[Subscriber]:
    """The previous assignments are arbitrary: they overlap, and include partitions that don't exist."""
    topics = [TopicShape(f"t{number}", chance.randint(1, 12)) for number in range(chance.randint(1, 5))]
    return [
        Subscriber(
            frozenset(chance.sample(topics, chance.randint(0, len(topics)))),
            frozenset((f"t{chance.randrange(6)}", chance.randrange(14)) for _ in range(chance.choice((0, 5, 40)))),
        )
        for _ in range(chance.randint(1, 7))
    ]


def subscribes(member: Subscriber, topic_id: str) -> bool:
    return any(topic.topic_id == topic_id for topic in member.topics)


@pytest.mark.parametrize("name", ASSIGNORS)
def test_each_partition_goes_to_exactly_one_subscriber_and_stays_there(name: str) -> None:
    for seed in range(150):
        members = random_group(Random(seed))
        result = ASSIGNORS[name](members)
        wanted = {(topic, index) for member in members for topic, count in member.topics for index in range(count)}
        assert sorted(partition for partitions in result for partition in partitions) == sorted(wanted), seed
        pairs = list(zip(members, result, strict=True))
        assert all(subscribes(member, topic) for member, partitions in pairs for topic, _ in partitions), seed
        assert ASSIGNORS[name]([Subscriber(member.topics, partitions) for member, partitions in pairs]) == result, seed


def test_uniform_leaves_no_partition_that_a_member_with_two_fewer_could_take() -> None:
    for seed in range(150):
        members = random_group(Random(seed))
        result = assign_uniformly(members)
        for partitions in result:
            poorer = [member for member, own in zip(members, result, strict=True) if len(own) < len(partitions) - 1]
            assert not any(subscribes(member, topic) for member in poorer for topic, _ in partitions), seed


def test_uniform_moves_partitions_only_to_a_new_member_or_from_one_that_left() -> None:
    topics = frozenset({TopicShape("a", 17), TopicShape("b", 6)})
    chance, before = Random(1), assign_uniformly([Subscriber(topics, NOTHING)])
    for _ in range(60):
        if len(before) == 1 or chance.random() < 0.6:
            after = assign_uniformly([Subscriber(topics, previous) for previous in (*before, NOTHING)])
            assert all(new <= old for old, new in zip(before, after, strict=False))
        else:
            del before[chance.randrange(len(before))]
            after = assign_uniformly([Subscriber(topics, previous) for previous in before])
            assert all(new >= old for old, new in zip(before, after, strict=True))
        assert max(map(len, after)) - min(map(len, after)) <= 1
        before = after


def test_uniform_gives_a_new_member_some_partitions_of_each_topic() -> None:
    topics = frozenset({TopicShape("a", 4), TopicShape("b", 4)})
    (everything,) = assign_uniformly([Subscriber(topics, NOTHING)])
    _, new = assign_uniformly([Subscriber(topics, everything), Subscriber(topics, NOTHING)])
    assert new == {("a", 2), ("a", 3), ("b", 2), ("b", 3)}


def test_range_gives_a_member_the_same_indexes_of_equal_topics() -> None:
    member = Subscriber(frozenset({TopicShape("a", 5), TopicShape("b", 5)}), NOTHING)
    assert assign_ranges([member] * 3) == [
        {(topic, index) for topic in "ab" for index in indexes} for indexes in ((0, 1), (2, 3), (4,))
    ]
