"""A client whose events wait for room in the backlog can still command its site."""

import pytest

from tests.wire.mqtt.durable import Site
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
