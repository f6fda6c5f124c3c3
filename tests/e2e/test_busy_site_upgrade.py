"""Fills a released edge nearly to its default limits during an outage, upgrades it, and does the same work again."""

import json
import os
import subprocess
import sys
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from tests.support.commits import V0_1_0, every_release, parts_of
from tests.support.device import Device
from tests.support.gateway import Gateway
from tests.support.waiting import wait_until
from tidegate_runtime.files import allow_open_files
from tidegate_wire.mqtt.packets import (
    Pingreq,
    Pingresp,
    Puback,
    Publish,
    Suback,
    Subscribe,
    Subscription,
    Unsuback,
    Unsubscribe,
)
from tidegate_wire.uplink.event import EDGES_STREAM
from tidegate_wire.uplink.status_report import StatusReport

PATIENCE_S = 300
PRINT_DEFAULTS = """
import json
from tidegate_edge.settings import EdgeSettings
print(json.dumps({name: one.default for name, one in EdgeSettings.model_fields.items() if type(one.default) is int}))
"""
FIXED_IN_0_1_0 = {
    "sessions_max": 4_000,
    "queue_messages_max": 1_000,
    "retained_messages_max": 10_000,
    "message_bytes_max": 1_000_000,
}


def side_by_side(action, items):
    """Devices that act together share commits, which keeps a release within its write budget."""
    with ThreadPoolExecutor(64) as pool:
        return list(pool.map(action, items))


def subscribe(device, *filters):
    device.send(Subscribe(packet_id=1, subscriptions=tuple(Subscription(topic_filter=one, qos=1) for one in filters)))
    assert list(device.receive(Suback).reason_codes) == [1] * len(filters)


def take(device, count):
    """Acknowledge and return that many messages, after which the edge must have no more."""
    messages = []
    for _ in range(count):
        messages.append(message := device.receive(Publish))
        device.send(Puback(packet_id=message.packet_id))
    device.send(Pingreq())
    device.receive(Pingresp)
    return [(message.topic, message.payload) for message in messages]


class BusySite:
    """The devices of a site that uses four fifths of a release's default limits."""

    def __init__(self, port, release):
        environment = os.environ | {"PYTHONPATH": release.python_path()}
        limits = json.loads(subprocess.check_output([sys.executable, "-c", PRINT_DEFAULTS], env=environment))
        self.used = {name: limit * 4 // 5 for name, limit in (FIXED_IN_0_1_0 | limits).items()}
        self.port = port
        self.valves = [f"valve-{n}" for n in range(self.used["sessions_max"] - self.used["connections_max"])]
        self.sent = defaultdict(list)
        """The topics and payloads that the edge has acknowledged, by device."""
        self.retained, self.queued, self.setpoints = [], [], []

    def work(self, shift, *, polls):
        with ExitStack() as stack:
            names = ("hub", "poller", "camera", *(f"sensor-{n}" for n in range(self.used["connections_max"])))
            hub, poller, camera, *sensors = devices = [stack.enter_context(Device(self.port, one)) for one in names]
            assert {answer.reason_code for answer in side_by_side(Device.connect, devices)} == {0}
            readings = [("readings", b"%s %d" % (shift, n)) for n in range(3)]
            side_by_side(lambda sensor: self._publish(sensor, readings), sensors)
            deadline_s = time.monotonic() + PATIENCE_S
            for number in range(polls):
                assert time.monotonic() < deadline_s, "the poller is throttled"
                self._publish(poller, [("registers", b"%s %d" % (shift, number))])
            self._publish(camera, [("pictures", os.urandom(self.used["message_bytes_max"])) for _ in range(4)])
            self.retained = [(f"state/{n}", shift) for n in range(self.used["retained_messages_max"])]
            self.queued = [("log", b"%s %d" % (shift, n)) for n in range(self.used["queue_messages_max"])]
            self.setpoints = [(f"{name}/{n % 4}", shift) for n, name in enumerate(self.valves)]
            self._publish(hub, self.retained, retain=True)
            self._publish(hub, self.queued + self.setpoints)

    def assert_sessions_get_their_queues(self):
        def wake(name, queue):
            with Device(self.port, name) as device:
                assert device.connect().session_present, name
                assert take(device, len(queue)) == queue

        wake("historian", self.queued)
        side_by_side(lambda setpoint: wake(setpoint[0].partition("/")[0], [setpoint]), self.setpoints)

    def assert_a_newcomer_gets_the_retained(self, name):
        with Device(self.port, name) as display:
            display.connect()
            subscribe(display, "state/#")
            assert sorted(take(display, len(self.retained))) == sorted(self.retained)
            display.send(Unsubscribe(packet_id=2, topic_filters=("state/#",)))
            display.receive(Unsuback)

    def subscribe_and_leave(self):
        def visit(name, *filters):
            with Device(self.port, name) as device:
                device.connect()
                subscribe(device, *filters)

        visit("historian", "log")
        side_by_side(lambda name: visit(name, *(f"{name}/{n}" for n in range(4))), self.valves)

    def _publish(self, device, messages, *, retain=False):
        for start in range(0, len(messages), 500):
            some = list(enumerate(messages[start : start + 500], 1))
            device.send(*(Publish(topic=to, payload=data, qos=1, retain=retain, packet_id=n) for n, (to, data) in some))
            assert [device.receive(Puback).packet_id for _ in some] == [n for n, _ in some]
        self.sent[device.client_id] += messages


@pytest.mark.slow
@pytest.mark.timeout(1200)
@every_release()
def test_all_that_the_release_accepted_is_still_accepted_and_delivered_once_and_in_order(tmp_path, release):
    allow_open_files()
    with Gateway(tmp_path) as gateway:
        site = BusySite(gateway.ports["edge"], release)
        with parts_of(release.python_path()):
            gateway.start("edge")
        site.subscribe_and_leave()
        site.work(b"before", polls=200)
        gateway.stop("edge")

        gateway.start("core", "bridge", "edge")
        if release is V0_1_0:  # it kept sessions only in memory
            site.subscribe_and_leave()
        else:
            site.assert_sessions_get_their_queues()
        site.assert_a_newcomer_gets_the_retained("display-1")
        site.work(b"after", polls=3_000)  # at a throttled six a second, they would outlast PATIENCE_S
        site.assert_sessions_get_their_queues()
        site.assert_a_newcomer_gets_the_retained("display-2")

        gateway.settled()
        delivered = defaultdict(list)
        for event in gateway.read("events"):
            delivered[event.device].append((event.topic, event.payload))
        assert [name for name in {*delivered, *site.sent} if delivered[name] != site.sent[name]] == []
        assert gateway.losses() == []
        wait_until(lambda: gateway.read(EDGES_STREAM), PATIENCE_S, "the edge reports")
        report = StatusReport.decode(gateway.read(EDGES_STREAM)[-1].payload)
        assert not report.disk_write_budget_bytes_day, "a budget would throttle the poller later"
