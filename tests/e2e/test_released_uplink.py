"""Tests the released edge with the current bridge, and the reverse, because sites may be upgraded long before or after
the bridges.
"""

import pytest

from tests.e2e.test_status_streams import last
from tests.support.commits import RELEASED, parts_of, unpack
from tests.support.device import Device
from tests.support.gateway import Gateway, Wiring
from tests.support.processes import wait_until
from tests.support.relay import Relay
from tidegate_wire.uplink.event import EDGES_STREAM


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    """A PYTHONPATH with the released source."""
    try:
        return unpack(RELEASED, tmp_path_factory.mktemp("released"))
    except LookupError as error:
        pytest.skip(str(error))


@pytest.mark.slow
@pytest.mark.parametrize("old", ["edge", "bridge"])
def test_events_arrive_once_over_lost_acks_and_an_upgrade(tmp_path, released, old):
    events = [b"event %d" % number for number in range(600)]
    gateway = Gateway(tmp_path, Wiring(options={"edge": ["--reconnect-delay-max-s", "0.2"]}))
    with gateway, Relay(gateway.ports["bridge"]) as relay, Device(gateway.ports["edge"], "pump-7") as device:
        gateway.wiring.uplink_port = relay.port
        with parts_of(released):
            gateway.start(old)
        gateway.start("core", "bridge" if old == "edge" else "edge")
        device.connect()
        device.publish_acknowledged(events[:300])
        gateway.wait_drained(60)
        wait_until(lambda: last(gateway, EDGES_STREAM, "edge-1").get("interval_ms") == 5_000, 60, "it reports as ever")
        relay.drop_publishes(b"/ack")
        device.publish_acknowledged(events[300:])
        wait_until(lambda: relay.packets_dropped > 0, 60, "an ack is lost")
        gateway.kill(old)
        relay.mend()
        gateway.start(old)
        gateway.wait_drained(60)
        assert [event.payload for event in gateway.read("events")] == events
        wait_until(lambda: last(gateway, EDGES_STREAM, "edge-1").get("watched") is False, 60, "the edge falls quiet")
