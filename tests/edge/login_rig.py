"""Runs an edge of any release as a process, and connects devices that log in."""

import json
import socket
from contextlib import contextmanager

import pytest

from tests.edge.raw_devices import running
from tests.edge.support import EDGE
from tests.support.device import ANSWER_TIMEOUT_S, Device
from tidegate_broker.password_file import PasswordHash
from tidegate_runtime.address import Address
from tidegate_wire.mqtt.decode import Decoder
from tidegate_wire.mqtt.packets import Connack, Connect, Pingreq, Pingresp, Publish, Subscribe, Subscription
from tidegate_wire.uplink.device_accounts import Account

PASSWORD = b"wet and cold"
HASH = str(PasswordHash.of(PASSWORD, bytes(12), 1))


def account(**rights):
    return Account(password_hash=HASH, **rights)


class LoginDevice(Device):
    def log_in(self, username=None, **fields):
        """Connect with a persistent session, and return whether the edge admits the device."""
        self.drop()
        self._socket = socket.create_connection(("127.0.0.1", self._port), timeout=ANSWER_TIMEOUT_S)
        self._decoder, self._received = Decoder(version=self._version), []
        login = {"username": username, "password": username and PASSWORD}
        self.send(Connect(client_id=self.client_id, version=self._version, clean_start=False, **login, **fields))
        return not self.receive(Connack).reason_code

    def subscribe(self, *filters):
        self.send(Subscribe(packet_id=1, subscriptions=tuple(Subscription(topic_filter=one, qos=1) for one in filters)))

    def messages(self):
        """Return the topics and payloads that have come so far. None of them is acknowledged."""
        found = []
        for _ in range(2):  # the first answer may overtake the retained messages of the same turn
            self.send(Pingreq())
            while not isinstance(packet := self.receive(object), Pingresp):
                found += [(packet.topic, bytes(packet.payload))] if isinstance(packet, Publish) else []
        return found


def admits(port, username=None):
    with LoginDevice(port, "stranger") as device:
        return device.log_in(username)


@contextmanager
def edge_process(directory, *options, release=None):
    """Yield the ports by the settings that name them. The uplink leads to a port of the test that refuses it."""
    with pytest.MonkeyPatch.context() as environment, socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        if release:
            environment.setenv("PYTHONPATH", release.python_path())
        usual = f"--id={EDGE}", "--data-dir=data", f"--uplink=mqtt://127.0.0.1:{refusing.getsockname()[1]}"
        with running(directory, "edge", *usual, *options):
            ready = json.loads((directory / "edge.ready").read_text())
            yield {name: Address.parse(at).port for name, at in ready.items() if at and "listen" in name}
