"""Connects an MQTT 5 device to a gateway's edge."""

from paho.mqtt.enums import CallbackAPIVersion, MQTTProtocolVersion

from tests.support.site import DEADLINE_S, Paho


def connect(gateway, name, will=None):
    client = Paho(CallbackAPIVersion.VERSION2, name, protocol=MQTTProtocolVersion.MQTTv5, reconnect_on_failure=False)
    if will:
        client.will_set(will, "offline", qos=1)
    client.connect("127.0.0.1", gateway.ports["edge"])
    client.loop_start()
    client.answers.get(timeout=DEADLINE_S)
    return client
