"""Runs mosquitto, a subscriber and the MQTT sink's target."""

from contextlib import asynccontextmanager, contextmanager

from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion, MQTTProtocolVersion

from tests.sinks.rig import DEADLINE_S, batch_of, patiently
from tests.support.peers import require_peer
from tests.support.processes import mosquitto_broker
from tests.support.waiting import wait_until
from tidegate_sinks.mqtt import refusals
from tidegate_sinks.mqtt.settings import MqttSettings
from tidegate_sinks.mqtt.target import MqttTarget


def broker(directory, extra_config="", **options):
    config = f"user root\nmax_queued_messages 0\n{extra_config}"
    return mosquitto_broker(require_peer("mosquitto"), directory, extra_config=config, **options)


@contextmanager
def subscriber(port):
    """Yields the list of the messages that have arrived."""
    messages, subscribed = [], []
    client = Client(CallbackAPIVersion.VERSION2, protocol=MQTTProtocolVersion.MQTTv5)
    client.on_message = lambda _client, _data, message: messages.append(message)
    client.on_subscribe = lambda *_: subscribed.append(True)
    client.connect("127.0.0.1", port)
    client.subscribe("#")
    client.loop_start()
    try:
        wait_until(lambda: subscribed, DEADLINE_S, "the subscription is granted")
        yield messages
    finally:
        client.disconnect()
        client.loop_stop()


@asynccontextmanager
async def opened(port, **settings):
    target = MqttTarget(MqttSettings(**{"core": ["127.0.0.1:1"], "broker": f"mqtt://127.0.0.1:{port}", **settings}))
    try:
        await target.open()
        yield target
    finally:
        await target.close()


async def write(target, events):
    await patiently(target.write, batch_of(events))


def shorten_pauses(monkeypatch):
    """Keep the number of trials, and leave out the time between them."""
    for name in ("PAUSES_S", "LOAD_PAUSES_S", "QUOTA_PAUSES_S"):
        monkeypatch.setattr(refusals, name, (0.0,) * len(getattr(refusals, name)))
