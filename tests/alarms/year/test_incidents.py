"""The oracle of the true incidents accepts the depot's alarms, and finds each fault that is planted in them."""

from random import Random

import pytest

from tests.alarms.year.depot import add_depot
from tests.alarms.year.incidents import wrong_incidents
from tests.alarms.year.service import Service
from tests.alarms.year.world import DAY, HOUR, MINUTE, START, World


@pytest.fixture(scope="module")
def run():
    """Run the depot without the shops, and without its machines, whose backlog takes most of the time."""
    world = World(Random(3), [], 8, DAY)
    add_depot(world, has_machines=False)
    service = Service(world)
    for tick in world.ticks:
        service.run(tick)
    return world, service.records, service.notices


def faults(world, records, notices):
    return {fault[1] for fault in wrong_incidents(world, records, notices)[0]}


def test_the_real_alarms_are_right(run):
    assert wrong_incidents(*run)[0] == []


@pytest.mark.parametrize("topic", ["rooms/2", "sumps/1", "loggers/1", "bridged/1"])
@pytest.mark.parametrize(
    ("fault", "plant"),
    [
        ("missed", lambda _: None),
        ("no clear", lambda one: None if one.state == "cleared" else {}),
        ("cleared early", lambda one: {"ended_ms": one.ended_ms and one.raised_ms + 1}),
        ("cleared late", lambda one: {"written_ms": one.written_ms + DAY * (one.state == "cleared")}),
        ("closed without an end", lambda _: {"ended_ms": None}),
        ("raised late", lambda one: {"raised_ms": one.raised_ms + 20 * MINUTE}),
        ("alarm without an incident", lambda _: {"began_ms": START + HOUR}),
    ],
)
def test_a_planted_fault_is_found(run, topic, fault, plant):
    world, records, notices = run
    changes = [(one, plant(one) if one.topic == topic and one.rule != "status" else {}) for one in records]
    planted = [one.model_copy(update=change) for one, change in changes if change is not None]
    assert fault in faults(world, planted, notices)


def test_an_incident_that_is_hidden_without_a_notice_is_found(run):
    world, records, notices = run
    assert faults(world, records, [[] for _ in notices]) == {"hidden, and nobody was told"}
