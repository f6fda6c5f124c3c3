"""What happens to the gateway during the soak test: readings, passing devices, link failures, restarts and commands."""

import json
import time
import uuid
from collections import Counter

from tests.support.device import Device
from tests.support.postgres import query
from tests.support.server import PATIENCE_S, systemctl
from tests.support.waiting import NotInTimeError, wait_until
from tidegate_wire.mqtt.packets import Puback

FREEZERS = 10
"""At each site."""


class Churn:
    def __init__(self, gateway):
        self._gateway = gateway
        self._acknowledged = []
        self._freezers = {}
        self._rounds = 0
        for name in gateway.sites:
            self._connect(name)
        gateway.callback(self._disconnect)
        self._intervals_s = {self._measure: 4, self._visit: 10, self._flap: 23, self._operate: 61, self._restart: 173}
        self._done_s = dict.fromkeys(self._intervals_s, time.monotonic())

    def step(self):
        """Do what is due. One thing happens at a time, so every reading that is sent is also acknowledged."""
        for action, interval_s in self._intervals_s.items():
            if time.monotonic() >= self._done_s[action] + interval_s:
                self._done_s[action] = time.monotonic()
                action()

    def count_readings(self):
        """Wait for the sink, and compare its table with what the edges have acknowledged."""

        def count_copies():
            stored = Counter(payload for (payload,) in query(self._gateway.dsn, "SELECT payload FROM readings"))
            return [stored[payload] for payload in self._acknowledged]

        try:
            copies = wait_until(count_copies, PATIENCE_S, "the table has each reading", every_s=2, holds=all)
        except NotInTimeError as error:
            copies = error.value
        duplicated = sum(count > 1 for count in copies)
        return {"acknowledged": len(copies), "missing": copies.count(0), "duplicated": duplicated}

    def _connect(self, site):
        port = self._gateway.sites[site].ports["devices"]
        for number in range(FREEZERS):
            self._freezers.setdefault((site, number), Device(port, f"freezer-{number}")).connect()

    def _disconnect(self):
        for device in self._freezers.values():
            device.drop()

    def _publish(self, device, topic, celsius):
        payload = json.dumps({"celsius": celsius, "count": len(self._acknowledged)}).encode()
        device.publish(payload, 1, topic=topic)
        device.receive(Puback, PATIENCE_S)
        self._acknowledged.append(payload)

    def _measure(self):
        """The freezers report in five groups. The first one of each site is too warm in every second minute."""
        self._rounds += 1
        for (_, number), device in self._freezers.items():
            if number % 5 == self._rounds % 5:
                self._publish(device, f"freezers/{number}", -5 if number == 0 and self._rounds // 15 % 2 else -20)

    def _visit(self):
        """A device connects with a new client id, reports once, and loses power."""
        device = Device(self._gateway.sites["flapping"].ports["devices"], uuid.uuid4().hex)
        device.connect()
        self._publish(device, "yard/probe", 7)
        device.drop()

    def _flap(self):
        self._gateway.relay.cut()
        self._gateway.relay.mend()

    def _restart(self):
        systemctl(self._gateway.sites["restarting"], "restart", "edge")
        self._connect("restarting")

    def _operate(self):
        """Run commands as cron would. The one for the valve expires, because there is no such device."""
        if "core" in self._gateway.running:
            server = self._gateway.server
            server.run("status")
            server.run("command", "send", "flapping", "valve", "open", "--expires=20s", "--wait=0")
