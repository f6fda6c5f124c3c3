"""Tests that a client whose events wait for room in the backlog can still publish local commands."""

import pytest

from tests.broker.durable import Site
from tidegate_wire.mqtt.packets import Puback, Publish


@pytest.mark.parametrize("retain", [False, True])
def test_commands_are_acknowledged_ahead_of_events_that_wait(retain):
    site = Site()
    lamp, controller = site.connect("lamp"), site.connect("controller")
    lamp.subscribe("local/lamp")
    site.disk.has_room = False
    for number in range(1, 6):
        controller.send(
            Publish(topic="power", payload=b"%d" % number, qos=1, packet_id=number),
            Publish(topic="local/lamp", payload=b"on", qos=1, packet_id=100, retain=retain),
        )
        site.commit()
        assert (controller.read(), lamp.payloads()) == ([Puback(packet_id=100)], [b"on"])
    site.disk.has_room = True
    site.commit()
    assert controller.read() == [Puback(packet_id=number) for number in range(1, 6)]
    assert site.stored == [b"1", b"2", b"3", b"4", b"5"]


@pytest.mark.parametrize(("count", "retain"), [(1, False), (3, False), (1, True)])
def test_what_is_for_the_host_waits_for_a_page_and_not_for_room(count, retain):
    site, taken = Site(), []
    site.disk.own_topics, site.disk.take_own = ("local/answers/",), taken.append
    valve = site.connect("valve")
    site.disk.has_room = False
    for _ in ("a new topic", "a known one"):
        page = site.server.journal.page
        valve.send(
            *[
                Publish(topic="local/answers/1", payload=b"", qos=1, packet_id=n + 1, retain=retain)
                for n in range(count)
            ]
        )
        site.settle()
        assert site.server.journal.kept >= page
        assert valve.read() == [Puback(packet_id=n + 1) for n in range(count)]
    assert len(taken) == 2 * count


def test_a_topic_without_room_pauses_only_its_publishers_and_sheds_qos_0():
    site = Site()
    camera, door = site.connect("camera"), site.connect("door")
    site.disk.refuses_some, site.disk.refuses = True, lambda topic: site.disk.refuses_some and topic == "picture"
    camera.send(
        Publish(topic="picture", payload=b"shed"), Publish(topic="picture", payload=b"held", qos=1, packet_id=1)
    )
    door.send(Publish(topic="alarm", payload=b"open", qos=1, packet_id=2))
    site.wait(1)
    site.commit()
    assert (camera.read(), door.read(), site.stored) == ([], [Puback(packet_id=2)], [b"open"])
    assert [loss.topic for loss in site.disk.losses] == ["picture"]
    site.disk.refuses_some = False
    site.wait(1)
    site.commit()
    assert (camera.read(), site.stored) == ([Puback(packet_id=1)], [b"open", b"held"])
