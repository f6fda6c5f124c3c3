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
from tidegate_wire.mqtt.packets import Connack, Connect, Puback, Publish, Subscribe, Subscription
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
        """Return the topics and payloads that come before a message to the device itself. None is acknowledged."""
        found, mark = [], f"$mark/{self.client_id}"  # no wildcard of another client matches it
        self.subscribe(mark)
        self.send(Publish(topic=mark, payload=b"", qos=1, packet_id=2))
        has_mark = has_puback = False
        while not (has_mark and has_puback):
            packet = self.receive(object)
            has_puback |= isinstance(packet, Puback)
            if isinstance(packet, Publish) and packet.topic == mark:
                self.send(Puback(packet_id=packet.packet_id))
                has_mark |= not packet.dup
            elif isinstance(packet, Publish):
                found.append((packet.topic, bytes(packet.payload)))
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
