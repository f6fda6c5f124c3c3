"""A real mosquitto bridges to an edge, and sends its retained messages again whenever it connects."""

import time
from itertools import count

import pytest

from tests.support.gateway import Gateway
from tests.support.peers import require_peer
from tests.support.processes import Process, accepts_connections, free_port
from tests.support.site import PATIENCE_S
from tests.support.waiting import wait_until
from tidegate_alarms.engine import Engine
from tidegate_alarms.rules import Rule

pytestmark = pytest.mark.peer("mosquitto")

PROTOCOLS = {
    "private": "",
    "plain": "try_private false",
    "unannounced": "try_private false\nnotifications false",
    "five": "bridge_protocol_version mqttv50",
}
BRIDGES = {
    f"{name}-{clean}": f"topic {name}-{clean}/# out 1\n{lines}\ncleansession {clean}"
    for name, lines in PROTOCOLS.items()
    for clean in ("true", "false")
} | {"both": "topic both/# both 1\nbridge_protocol_version mqttv50\nnotifications false"}
CAUGHT_UP_S = 11


def test_only_the_copies_are_marked_and_they_clear_no_alarm(tmp_path):
    port, edge_port, rounds = free_port(), free_port(), count()
    config = tmp_path / "mosquitto.conf"
    config.write_text(
        f"user root\nlistener {port} 127.0.0.1\nallow_anonymous true\n"
        f"persistence true\npersistence_location {tmp_path}/\n"
        + "".join(
            f"connection {name}\nremote_clientid {name}\naddress 127.0.0.1:{edge_port}\nrestart_timeout 1\n{lines}\n"
            for name, lines in BRIDGES.items()
        )
    )

    def start_mosquitto():
        process = gateway.enter_context(Process([require_peer("mosquitto"), "-c", str(config)], tmp_path / "m.log"))
        wait_until(lambda: accepts_connections(port), 10, "mosquitto listens")
        return process

    def publish(sensor, payload):
        client = site.client(f"sensor-{next(rounds)}", port=port)
        for name in BRIDGES:
            client.say(f"{name}/{sensor}", payload, retain=True)
        client.leave()

    def wait_for(sensor, condition):
        def marks():
            events = gateway.read("events")
            return [[one.is_resent for one in events if one.topic == f"{name}/{sensor}"] for name in BRIDGES]

        return wait_until(
            marks, PATIENCE_S, f"each bridge has sent {sensor}", holds=lambda all_: all(map(condition, all_))
        )

    with Gateway(tmp_path) as gateway:
        gateway.start("core", "bridge")
        site = gateway.add_site("shop", "")
        site.start("--listen", f"127.0.0.1:{edge_port}")
        mosquitto = start_mosquitto()
        publish("dead", "4.5")
        publish("alive", "4.5")
        wait_for("alive", bool)
        time.sleep(CAUGHT_UP_S)
        silent_ms = round(1000 * time.time())
        before = [len(one) for one in wait_for("dead", bool)]

        mosquitto.terminate()
        start_mosquitto()
        for name, known in zip(BRIDGES, before, strict=True):
            wait_until(
                lambda n=name, k=known: sum(one.topic == f"{n}/dead" for one in gateway.read("events")) > k,
                PATIENCE_S,
                f"{name} has sent its copy",
            )
        restarted = [len(one) for one in wait_for("dead", bool)]

        gateway.stop("shop")
        publish("door", "open")
        time.sleep(5)  # each attempt to connect may queue another copy
        site.start("--listen", f"127.0.0.1:{edge_port}")
        assert not any(marks[0] for marks in wait_for("door", bool)), "a value from the outage is new"
        time.sleep(CAUGHT_UP_S)
        publish("alive", "4.5")
        for _ in range(2):
            battery = site.client("battery")
            battery.say("battery/door", "4.5", retain=True)
            battery.leave()
        wait_for("alive", lambda marks: marks.count(False) == 2 and not marks[-1])
        gateway.settled("shop")
        events = gateway.read("events")

    for name, known in zip(BRIDGES, restarted, strict=True):
        first, *copies = [one for one in events if one.topic == f"{name}/dead"]
        assert not first.is_resent
        assert len(copies) >= known, "it has sent one more after the edge's restart"
        assert {(one.payload, one.retained, one.is_resent, *one.user_properties) for one in copies} == {
            (b"4.5", True, True)
        }
    assert [one.is_resent for one in events if one.topic == "battery/door"] == [False, False]

    rule = Rule.model_validate({"name": "silent", "topic": "+/+", "silent_for": "5s", "exclude": ["+/door"]})
    engine = Engine([rule], forget_after_ms=86_400_000, series_max=1000)
    engine.take([one for one in events if one.receive_time_ms < silent_ms], silent_ms)
    engine.advance("shop", silent_ms)
    engine.take([one for one in events if one.receive_time_ms >= silent_ms], events[-1].receive_time_ms)
    assert sorted((one.alarm.topic, one.alarm.state) for one in engine.changes) == sorted(
        (f"{name}/{sensor}", state)
        for name in BRIDGES
        for sensor, state in [("dead", "raised"), ("alive", "raised"), ("alive", "cleared")]
    )
