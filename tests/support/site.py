"""An edge without an uplink, as the broker of a site, and paho-mqtt clients for it."""

import queue
import sqlite3
from contextlib import ExitStack, closing

from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion

from tests.support.ports import free_port
from tests.support.processes import TidegatePart
from tidegate_devtools.local import topology
from tidegate_runtime.address import Address

DEADLINE_S = 60


class Site(ExitStack):
    """`config` is the edge's TOML file. The edge and all clients end with the `with`."""

    def __init__(self, directory, config=""):
        super().__init__()
        self.directory = directory
        (directory / "edge.toml").write_text(config)
        listen, nobody = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
        config_option = ("--config", str(directory / "edge.toml"))
        self._arguments = topology.edge("site", listen, nobody, directory / "edge", *config_option)

    def start(self, *options):
        arguments = [*self._arguments, "--disk-free-bytes-min", "0", *options]
        self.edge = self.enter_context(TidegatePart(arguments, self.directory))
        self._ready = self.edge.wait_ready()

    def port(self, listener="listen"):
        return Address.parse(self._ready[listener]).port

    def query(self, statement):
        with closing(sqlite3.connect(self.directory / "edge/event-log.db")) as database:
            return database.execute(statement).fetchall()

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
        self.callback(client.leave)
        client.flags, client.code = client.answers.get(timeout=DEADLINE_S)
        return client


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
