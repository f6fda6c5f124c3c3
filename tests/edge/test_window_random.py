"""Tests the window with lost, duplicated, late and reordered messages, crashes, refusals and two bridges."""

import random

import pytest

from tests.edge.model import World
from tests.support.seeds import seeded
from tidegate_edge.stream_policy import StreamPolicy

STEPS = 150


def live(world: World, chance: random.Random, *, crash_share: float, forget_share: float) -> None:
    """First trouble (safety), then peace (liveness)."""
    for _ in range(STEPS):
        roll = chance.random()
        if roll < crash_share:
            world.start_edge()
        elif roll < crash_share + forget_share:
            world.core.forget_producers()
        elif roll < 0.2:
            world.disconnect()
        else:
            world.connect()
        for _ in range(chance.randint(0, 12)):
            world.append(chance.choice(list(world.by_device)))
        world.run(world.now_ms + chance.expovariate(1 / 200))
        world.check()
    drain(world)


def drain(world: World) -> None:
    world.faults = False
    world.refuse_share = 0.0
    world.connect()
    end_ms = world.now_ms + 600_000
    while world.now_ms < end_ms and not world.is_drained():
        world.connect()
        world.run(world.now_ms + 1000, world.is_drained)
    assert world.is_drained(), "everything arrives within ten minutes of peace"
    world.check()


@pytest.mark.slow
@pytest.mark.parametrize("round_number", range(5))
@pytest.mark.parametrize(
    ("crash_share", "forget_share", "refuse_share"),
    [(0.0, 0.0, 0.0), (0.1, 0.0, 0.0), (0.05, 0.0, 0.05), (0.05, 0.03, 0.03)],
    ids=["links", "crashes", "refusals", "memory loss"],
)
def test_every_event_arrives_once_and_in_order(
    round_number: int, crash_share: float, forget_share: float, refuse_share: float
) -> None:
    chance = random.Random(f"{seeded().random()} {round_number} {crash_share} {forget_share} {refuse_share}")
    by_device = {"events": False, "alarms": False, "readings": True}
    world = World(
        chance,
        by_device,
        partitions=chance.choice((1, 3)),
        window_batches_max=chance.choice((1, 5, 16)),
        refuse_share=refuse_share,
        policies={name: StreamPolicy(priority=chance.choice((0, 5, 9))) for name in by_device if round_number % 2},
        bytes_per_s_max=chance.choice((None, None, 20_000)),
    )
    live(world, chance, crash_share=crash_share, forget_share=forget_share)
    if refuse_share == 0:
        assert world.log.lost == []
    assert len(world.appended) > 100


@pytest.mark.slow
@pytest.mark.parametrize("round_number", range(5))
@pytest.mark.parametrize("faults", [False, True], ids=["peace", "faults"])
def test_batches_that_are_too_large_for_the_core_come_again_in_smaller_ones(round_number: int, faults: bool) -> None:
    chance = random.Random(f"{seeded().random()} {round_number} {faults}")
    world = World(
        chance,
        {"events": False, "alarms": False, "readings": True},
        partitions=chance.choice((1, 3)),
        window_batches_max=chance.choice((1, 5, 16)),
        faults=faults,
    )
    world.core.records_max = chance.choice((1, 2, 7))
    world.core.takes_any_first = chance.random() < 0.5
    if faults:
        live(world, chance, crash_share=0.03, forget_share=0.0)
        assert world.log.lost == []
        return
    for _ in range(40):
        world.connect()
        for _ in range(chance.randint(0, 40)):
            world.append(chance.choice(list(world.by_device)))
        world.run(world.now_ms + chance.expovariate(1 / 100))
        world.check()
    world.run(world.now_ms + 600_000, world.is_drained)
    assert world.is_drained()
    assert world.log.lost == [], "no event alone is too large"
    world.check()


@pytest.mark.slow
@pytest.mark.parametrize("round_number", range(5))
def test_a_kafka_that_takes_any_first_sequence_gets_every_event_in_order(round_number: int) -> None:
    chance = random.Random(f"{seeded().random()} {round_number}")
    world = World(chance, {"events": False, "readings": True}, partitions=3, window_batches_max=5)
    world.core.takes_any_first = True
    live(world, chance, crash_share=0.05, forget_share=0.0)
    assert world.log.lost == []


@pytest.mark.slow
@pytest.mark.parametrize("round_number", range(10))
def test_limits_that_change_under_batches_on_their_way_lose_and_double_nothing(round_number: int) -> None:
    """What was cut smaller is too large again, limits come back, and the edge dies between any two steps."""
    chance = random.Random(f"{seeded().random()} {round_number}")
    world = World(chance, {"events": False, "readings": True}, partitions=chance.choice((1, 3)), window_batches_max=16)
    world.core.takes_any_first = chance.random() < 0.5
    for _ in range(STEPS):
        if chance.random() < 0.4:
            world.core.records_max = chance.choice((1, 3, 100, 100, 100))
            world.bridge_records_max = chance.choice((1, 2, 7, 100, 100, 100))
            world.broker_records_max = chance.choice((3, 100, 100, 100))
        chance.choices((world.start_edge, world.disconnect, world.connect), (2, 1, 7))[0]()
        world.connect()
        for _ in range(chance.randint(0, 12)):
            world.append(chance.choice(list(world.by_device)))
        world.run(world.now_ms + chance.expovariate(1 / chance.choice((20, 60, 3_000))))
    drain(world)
    assert world.log.lost == []
