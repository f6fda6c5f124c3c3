"""A real edge is killed while `interval_s_min` holds events."""

import json

import pytest

from tests.faults.devices import connect
from tests.support.gateway import Gateway
from tests.support.site import DEADLINE_S
from tests.support.waiting import wait_until
from tidegate_wire.uplink.event import LOSS_STREAM

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]

CONFIG = """
[[streams]]
name = "solar"
topics = ["solar/#"]
device_topic = "solar/{device}"
deadband = { v = 1 }
interval_s_min = 999
"""


def test_after_a_kill_the_core_has_each_last_value_or_a_loss_record(tmp_path):
    (tmp_path / "edge.toml").write_text(CONFIG)
    sizes = {f"solar/inverter/{number}": 10 if number else 50_000 for number in range(200)}
    with Gateway(tmp_path, options={"edge": ["--config", str(tmp_path / "edge.toml")]}) as gateway:
        gateway.start("core", "bridge", "edge")
        hub = connect(gateway, "hub")
        # The camera's second picture uses up the write budget for QoS 0.
        for qos, topics in ((0, {"solar/door": 0}), (0, {"solar/camera": 400_000}), (1, sizes)):
            for value in (1, 2, 3):
                for topic, size in topics.items():
                    hub.publish(topic, json.dumps({"v": value, "pad": "x" * size}), qos=qos)
                hub.publish("solar/inverter/mode", "RUN", qos=1).wait_for_publish(DEADLINE_S)
        hub.leave()
        gateway.kill("edge")
        gateway.start("edge")

        expected = {topic: [1, 3] for topic in (*sizes, "solar/door")} | {"solar/camera": [1]}
        count = 9 + sum(map(len, expected.values()))
        wait_until(lambda: len(gateway.read("solar")) >= count, DEADLINE_S, "the held events arrive")
        events = gateway.read("solar")
        assert {topic: [one.json()["v"] for one in events if one.topic == topic] for topic in expected} == expected
        wait_until(lambda: gateway.read(LOSS_STREAM), DEADLINE_S, "the loss record arrives")
        (loss,) = [one.json() for one in gateway.read(LOSS_STREAM)]
        assert (loss["device"], loss["count"], loss["reason"].partition(":")[0]) == ("camera", 1, "crash")
