"""Which partitions go where when a node is emptied, or added."""

import random
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate.kafka_admin.nodes import plan_add, plan_drain, plan_growth
from tidegate_values.event import StreamPartition
from tidegate_wire.errors import RefusedError

placements = st.dictionaries(
    st.builds(StreamPartition, st.sampled_from("abc"), st.integers(0, 9)),
    st.lists(st.integers(1, 4), min_size=1, max_size=3, unique=True).map(tuple),
)


@pytest.mark.slow
@given(placements)
def test_a_drained_node_has_nothing_left_and_no_other_replica_moves(placement):
    for partition, replicas in (placement | plan_drain(placement, 1, (2, 3, 4))).items():
        assert 1 not in replicas
        assert len(set(replicas)) == len(placement[partition])
        assert set(placement[partition]) - {1} <= set(replicas)


def test_a_node_is_not_drained_at_the_cost_of_a_replica():
    with pytest.raises(RefusedError, match=r"events\[0\]"):
        plan_drain({StreamPartition("events", 0): (1, 2, 3)}, 3, (1, 2))


@given(placements)
def test_an_added_node_gets_its_share_and_nothing_is_copied_to_another(placement):
    after = placement | plan_add(placement, 5, 1)
    for partition, replicas in after.items():
        assert len(set(replicas)) == len(placement[partition])
        assert set(replicas) - {5} <= set(placement[partition])
    held = Counter(node for replicas in after.values() for node in replicas)
    assert held[5] >= max(held.values(), default=0) - 1


def test_one_node_grows_to_three_that_lead_alike():
    placement = {StreamPartition("events", index): (1,) for index in range(12)}
    for node in (2, 3):
        placement |= plan_add(placement, node, 3)
    assert all(sorted(replicas) == [1, 2, 3] for replicas in placement.values())
    assert Counter(replicas[0] for replicas in placement.values()) == {1: 4, 2: 4, 3: 4}


@pytest.mark.parametrize("seed", range(20))
def test_growth_gives_every_partition_three_replicas_and_takes_none_from_a_small_cluster(seed):
    chance = random.Random(seed)
    answering = list(range(1, chance.choice([3, 3, 4, 6]) + 1))
    node, *_ = others = answering[::-1]
    placement = {
        StreamPartition("events", index): tuple(chance.sample(others[1:], chance.randint(1, min(3, len(others) - 1))))
        for index in range(24)
    }
    grown = {**placement, **plan_growth(placement, node, answering)}
    assert all(len(set(replicas)) == len(replicas) == 3 for replicas in grown.values())
    assert sum(node in replicas for replicas in grown.values()) >= 3 * len(grown) // len(answering) - 1
    if len(answering) == 3:
        assert all(set(placement[partition]) <= set(grown[partition]) for partition in placement)
    assert plan_growth(grown, node, answering) == {}
