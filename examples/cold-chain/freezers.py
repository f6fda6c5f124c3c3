"""Simulates three freezers, each of which publishes its temperature every second. Freezer 3 has failed, and warms up.

Usage: python freezers.py [--host HOST] [--port PORT]
"""

import argparse
import itertools
import json
import random
import time
from contextlib import suppress

from paho.mqtt.client import Client
from paho.mqtt.enums import CallbackAPIVersion

FREEZERS = (1, 2, 3)
FAILED_FREEZER = 3


def connect(freezer: int, host: str, port: int) -> Client:
    """Return a client that keeps reconnecting. Its client id becomes the device's name in Tidegate."""
    client = Client(CallbackAPIVersion.VERSION2, client_id=f"freezer-{freezer}")
    client.connect(host, port)
    client.loop_start()
    return client


def celsius(freezer: int, second: int) -> float:
    """Return about -18 °C. The failed freezer gains a degree each second, up to -5 °C."""
    warming = min(second, 13) if freezer == FAILED_FREEZER else 0
    return round(-18 + warming + random.uniform(-0.3, 0.3), 1)


def main() -> None:
    """Publish until the program is stopped."""
    parser = argparse.ArgumentParser(description="Simulate three freezers, of which one warms up.")
    parser.add_argument("--host", default="127.0.0.1", help="the edge's address")
    parser.add_argument("--port", default=21883, type=int, help="the edge's MQTT port")
    edge = parser.parse_args()
    clients = {freezer: connect(freezer, edge.host, edge.port) for freezer in FREEZERS}
    for second in itertools.count():
        for freezer, client in clients.items():
            # With QoS 1, paho keeps a reading until the edge confirms that the reading is on its disk.
            client.publish(f"freezers/{freezer}", json.dumps({"celsius": celsius(freezer, second)}), qos=1)
        time.sleep(1)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        main()
