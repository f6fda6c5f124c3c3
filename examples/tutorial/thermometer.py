"""Publishes each argument as a temperature to `tidegate dev`: python thermometer.py 18 19 21"""

import json
import sys

from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion

client = Client(CallbackAPIVersion.VERSION2, client_id="thermometer")
client.connect("127.0.0.1", 11883)
client.loop_start()
for celsius in sys.argv[1:]:
    client.publish("office/temperature", json.dumps({"celsius": float(celsius)}), qos=1).wait_for_publish()
    print("the edge has stored", celsius)
client.disconnect()
