"""Tests each released component among current ones, because machines may be upgraded long before or after others."""

from importlib.metadata import version

import pytest

from tests.support.commits import V0_1_0, every_release, parts_of
from tests.support.device import Device
from tests.support.gateway import Gateway
from tests.support.waiting import wait_until
from tidegate_wire.uplink.event import EDGES_STREAM


def wait_for_report(gateway, **fields):
    def has_them():
        return any(fields.items() <= report.json().items() for report in gateway.read(EDGES_STREAM)[-1:])

    wait_until(has_them, 90, f"the edge reports {fields}")


@pytest.mark.slow
@pytest.mark.timeout(300)
@every_release()
@pytest.mark.parametrize("old", ["edge", "bridge", "core"])
def test_events_arrive_once_over_lost_acks_and_an_upgrade(tmp_path, release, old):
    events, today = [b"event %d" % number for number in range(600)], version("tidegate")
    with (
        Gateway(tmp_path, options={"edge": ["--reconnect-delay-s-max", "0.2"]}) as gateway,
        Device(gateway.ports["edge"], "pump-7") as device,
    ):
        relay = gateway.site.add_relay()
        with parts_of(release.python_path()):
            gateway.start(old)
        gateway.start(*(name for name in ("core", "bridge", "edge") if name != old))
        device.connect()
        device.publish_acknowledged(events[:300])
        gateway.site.wait_drained()
        wait_for_report(gateway, software=f"tidegate-edge {release.version if old == 'edge' else today}")
        if release is V0_1_0 and old != "core":  # it has no reports on demand
            wait_for_report(gateway, interval_ms=5_000)
        relay.drop_publishes(b"/ack")
        device.publish_acknowledged(events[300:])
        wait_until(lambda: relay.packets_dropped > 0, 60, "an ack is lost")
        # Without a new connection, the edge would wait long for the lost ack.
        restarted = ("core", "bridge") if old == "core" else (old,)
        for name in restarted:
            gateway.kill(name)
        relay.mend()
        gateway.start(*restarted)
        gateway.site.wait_drained()
        assert [event.payload for event in gateway.read("events")] == events
        wait_for_report(gateway, software=f"tidegate-edge {today}", watched=False)
