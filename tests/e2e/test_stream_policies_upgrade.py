"""Today's edge and bridge with the last version before stream policies, and that version's event log (format 3)."""

import pytest

from tests.support.commits import V0_2_0_PREVIEW, parts_of
from tests.support.device import Device
from tests.support.gateway import Gateway
from tests.support.waiting import wait_until
from tidegate_wire.mqtt.packets import Puback, Publish, Suback, Subscribe, Subscription

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

STREAMS = """
[[streams]]
name = "alarms"
topics = ["alarm"]
"""
POLICIES = """priority = 9
uplink_linger_ms = 0
age_s_max = 3600
backlog_bytes_max = 1000000
latest = true

[[streams]]
name = "lamps"
topics = ["hub/+"]
device_topic = "hub/{device}"
"""


def test_a_log_of_format_3_opens_whole(tmp_path):
    old = V0_2_0_PREVIEW.python_path()
    config, payloads = tmp_path / "edge.toml", [b"event %d" % number for number in range(600)]
    config.write_text(STREAMS)
    (tmp_path / "run").mkdir()
    options = ["--reconnect-delay-s-max", "0.2", "--config", str(config)]
    gateway = Gateway(tmp_path / "run", options={"edge": options})

    def publish(some):
        with Device(gateway.ports["edge"], "pump") as device:
            device.connect()
            for topic in ("alarm", "reading"):
                device.publish_acknowledged(some, topic=topic)

    with gateway, Device(gateway.ports["edge"], "display") as display:
        relay = gateway.site.add_relay()
        with parts_of(old):
            gateway.start("edge", "bridge", "core")
        publish(payloads[:200])
        gateway.site.wait_drained()
        display.connect()
        display.send(Subscribe(packet_id=1, subscriptions=(Subscription(topic_filter="alarm", qos=1),)))
        display.receive(Suback)
        display.drop()
        relay.drop_publishes(b"/ack")
        publish(payloads[200:400])
        wait_until(lambda: relay.packets_dropped > 0, 60, "a batch is in flight")
        gateway.kill("edge")
        assert gateway.site.query("PRAGMA user_version") == [(3,)]

        gateway.restart("core", "bridge")
        relay.mend()
        config.write_text("uplink_bytes_per_s_max = 100000\n" + STREAMS + POLICIES)
        gateway.start("edge")
        assert display.connect().session_present
        assert display.receive(Publish).payload == payloads[200]
        publish(payloads[400:])
        gateway.site.wait_drained()
        for stream in ("alarms", "events"):
            assert [event.payload for event in gateway.read(stream)] == payloads

        with Device(gateway.ports["edge"], "hub") as hub:
            hub.connect()
            hub.send(Publish(topic="hub/lamp", payload=b"on", qos=1, packet_id=1, retain=True))
            hub.receive(Puback)
        gateway.site.wait_drained()
        (lamp,) = gateway.read("lamps")
        assert (lamp.device, lamp.client_id, lamp.retained) == ("lamp", "hub", True)

        gateway.stop("edge")
        config.write_text(STREAMS)
        with parts_of(old):
            refusing = gateway.launch("edge")
        assert refusing.wait(60) != 0
        assert "has schema 4" in refusing.output()
