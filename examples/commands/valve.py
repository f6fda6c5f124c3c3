"""A device that receives commands, and answers each one. See `tidegate manual sites/commands`.

Usage: python valve.py HOST PORT
"""

import sys

from paho.mqtt.client import Client, MQTTMessage
from paho.mqtt.enums import CallbackAPIVersion

DEVICE = "valve-4"


def subscribe(client: Client, *_: object) -> None:
    """Subscribe after each connect. The edge keeps the device's commands until then."""
    client.subscribe(f"tidegate/commands/{DEVICE}/+", qos=1)


def answer(client: Client, _userdata: object, command: MQTTMessage) -> None:
    """Carry out a command, and answer with the id from its topic."""
    print("received", command.payload)
    command_id = command.topic.rpartition("/")[2]
    client.publish(f"tidegate/answers/{DEVICE}/{command_id}", b"done: " + command.payload, qos=1)


valve = Client(CallbackAPIVersion.VERSION2, client_id=DEVICE)
valve.on_connect = subscribe
valve.on_message = answer
valve.connect(sys.argv[1], int(sys.argv[2]))
valve.loop_forever()
