"""Retained messages outlive the edge's process."""

from __future__ import annotations

from pathlib import Path

from tests.support.device import Device
from tests.support.ports import free_port
from tests.support.processes import TidegatePart
from tidegate_wire.mqtt.packets import Puback, Publish, Suback, Subscribe, Subscription


def test_an_acknowledged_retained_message_survives_a_kill_9(tmp_path: Path) -> None:
    port = free_port()
    arguments = ["edge", "--id", "e", "--listen", f"127.0.0.1:{port}", "--uplink", f"mqtt://127.0.0.1:{free_port()}"]
    arguments += ["--data-dir", str(tmp_path / "edge"), "--disk-free-bytes-min", "0"]
    with TidegatePart(arguments, tmp_path) as edge, Device(port, "d1") as device:
        edge.wait_ready()
        device.connect()
        for number in range(1, 4):
            device.send(Publish(topic="state", payload=b"%d" % number, qos=1, packet_id=number, retain=True))
            assert device.receive(Puback).packet_id == number
        device.drop()
        edge.kill()
    with TidegatePart(arguments, tmp_path) as edge, Device(port, "subscriber") as subscriber:
        edge.wait_ready()
        subscriber.connect()
        subscriber.send(Subscribe(packet_id=1, subscriptions=(Subscription(topic_filter="#", qos=1),)))
        subscriber.receive(Suback)
        message = subscriber.receive(Publish)
        assert (message.topic, message.payload, message.retain) == ("state", b"3", True)
