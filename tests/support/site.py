"""A site of the test gateway, and paho-mqtt clients for its edge."""

import queue
import sqlite3
from collections import defaultdict
from contextlib import closing
from itertools import count

from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion

from tests.support.device import Device
from tests.support.relay import Relay
from tests.support.waiting import wait_until
from tidegate_runtime.address import Address
from tidegate_wire.uplink.event import EDGES_STREAM
from tidegate_wire.uplink.status_report import StatusReport

DEADLINE_S = 60
"""For the edge's answer to a client."""
PATIENCE_S = 120
"""For anything that involves the whole gateway."""


class Site:
    """An edge, its uplink and its devices. The gateway knows it by `name`, and the core knows it by `id`."""

    def __init__(self, gateway, name, edge_id):
        self.gateway, self.name, self.id, self.relay = gateway, name, edge_id, None
        self.acknowledged = defaultdict(list)
        """For each topic, the device and the payload of each event from `publish`, oldest first."""
        self._numbers = count(1)
        self._event_ids = {}

    @property
    def edge(self):
        """The edge's latest process."""
        return self.gateway.part(self.name)

    def start(self, *options):
        """Start the edge, and wait until it is ready. The options apply to this start only."""
        self.gateway.launch(self.name, *options).wait_ready()

    def port(self, listener="listen"):
        return Address.parse(self.edge.wait_ready()[listener]).port

    def add_relay(self, bridge="bridge", **options):
        """Return a relay to a bridge. The uplink passes through it from the edge's next start."""
        self.relay = self.gateway.enter_context(Relay(self.gateway.ports[bridge], **options))
        return self.relay

    # Its event log.

    def query(self, statement):
        """Run an SQL statement on the event log. The edge may be running."""
        path = self.gateway.data_dir(self.name) / "event-log.db"
        with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True, timeout=5)) as database:
            return database.execute(statement).fetchall()

    def backlog(self):
        return self.query("SELECT count(*) FROM all_events")[0][0]

    def wait_drained(self):
        """Wait until the event log on disk is empty, which takes longer than `Gateway.settled`.

        Use it before a test kills the edge or copies its log, and where the complete time can't be had.
        """
        wait_until(self.backlog, PATIENCE_S, f"the event log of {self.id} is empty", holds=lambda events: not events)

    # Its devices.

    def publish(self, number, topic="events", *, devices=1, padding=bytes):
        """Let each device publish that many events. Each payload is unique, and ends with `padding()`."""
        for name in (f"{topic}-{index}" for index in range(devices)):
            payloads = [b"%d " % next(self._numbers) + padding() for _ in range(number)]
            with Device(self.port(), name) as device:
                device.connect()
                device.publish_acknowledged(payloads, topic=topic)
            self.acknowledged[topic] += [(name, payload) for payload in payloads]

    def deliver(self, *arguments, **options):
        """Publish, and wait until the edge has recorded the core's acknowledgement of everything."""
        self.publish(*arguments, **options)
        self.wait_drained()

    def client(self, name, *, port=None, login=None, will=None, authority=None, keepalive=60, **options):
        """A client that has had its CONNACK, and does not come back by itself."""
        client = Paho(CallbackAPIVersion.VERSION2, name, reconnect_on_failure=False, **options)
        if login:
            client.username_pw_set(*login)
        if will:
            client.will_set(*will, qos=1, retain=True)
        if authority:
            client.tls_set(str(authority))
        client.connect("127.0.0.1", port or self.port(), keepalive)
        client.loop_start()
        self.gateway.callback(client.leave)
        client.flags, client.code = client.answers.get(timeout=DEADLINE_S)
        return client

    # What the core has of it.

    def stored(self, stream="events"):
        """Return its events in the form of `acknowledged`, and assert that none has come back with another id."""
        events = [event for event in self.gateway.read(stream) if event.edge == self.id]
        for event in events:
            assert self._event_ids.setdefault(event.payload, event.id) == event.id
        return [(event.device, event.payload) for event in events]

    def report(self):
        """Return its newest status report."""
        reports = [event.payload for event in self.gateway.read(EDGES_STREAM) if event.device == self.id]
        return StatusReport.decode(reports[-1]) if reports else StatusReport(edge=self.id, online=False)


class Paho(Client):
    def __init__(self, *arguments, **options):
        super().__init__(*arguments, **options)
        self.answers, self.messages = answers, messages = queue.SimpleQueue(), queue.SimpleQueue()
        self.on_connect = self.on_subscribe = lambda *said: answers.put(said[2:4])
        self.on_message = lambda *said: messages.put(said[2])

    def listen(self, *topic_filters, qos=1):
        self.subscribe([(topic_filter, qos) for topic_filter in topic_filters])
        self.answers.get(timeout=DEADLINE_S)
        return self

    def say(self, topic, payload, qos=1, **options):
        sent = self.publish(topic, payload, qos, **options)
        sent.wait_for_publish(DEADLINE_S)
        assert sent.is_published()

    def hear(self):
        message = self.messages.get(timeout=DEADLINE_S)
        return message.topic, message.payload.decode()

    def leave(self):
        thread = self._thread  # loop_stop races with a thread that ends by itself
        self.disconnect()
        if thread is not None:
            thread.join()
        self._reset_sockets()
