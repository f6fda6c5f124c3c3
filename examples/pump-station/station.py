"""Simulates the logger of a station with two pumps and a well, which has been offline for three days.

It first uploads those days from its buffer, and then publishes each second. Pump 2 runs dry. Pump 1 stands by, until
it gets a setpoint for its flow on the topic station/setpoint.

Usage: python station.py [--host HOST] [--port PORT]
"""

import argparse
import json
import math
import time
from contextlib import suppress

from paho.mqtt.client import Client, MQTTMessage
from paho.mqtt.enums import CallbackAPIVersion

HOUR_S, DAY_S = 3600, 86_400
BUFFER_INTERVAL_S = 600
DUTY_HOURS = {1: range(8), 2: range(12, 18)}
"""The hours of the day (UTC) in which each pump ran."""
USUAL_FLOW = 36.0
REGISTER = 65_536


class Station:
    """The pumps' meters, and the setpoint."""

    def __init__(self, client: Client, time_s: int) -> None:
        self.setpoint = 0.0
        self._client = client
        self._time_s = time_s
        self._flows = {1: 0.0, 2: 0.0}
        self._cubic_metres = {1: 6100.0, 2: 1200.0}  # the meter of pump 1 rolls over on the second day

    def publish(self, time_s: int, flows: dict[int, float | None]) -> None:
        """Publish all readings of one moment. A pump whose flow is None is stopped."""
        for pump, flow in flows.items():
            self._cubic_metres[pump] += self._flows[pump] * (time_s - self._time_s) / HOUR_S
            self._flows[pump] = flow or 0.0
            volume = round(self._cubic_metres[pump] * 10) % REGISTER
            state = "STOP" if flow is None else "RUN"
            self._send(f"pumps/{pump}", ts=time_s, state=state, flow=self._flows[pump], volume=volume)
        self._send("well/level", ts=time_s, level=round(2.4 + 0.5 * math.cos(math.tau * time_s / DAY_S), 2))
        self._time_s = time_s

    def take_setpoint(self, _client: Client, _userdata: object, message: MQTTMessage) -> None:
        """Take the flow of pump 1 from a message. An empty one stops the pump."""
        try:
            setpoint = float(message.payload or 0)
        except ValueError:
            setpoint = math.nan
        if 0 <= setpoint <= 2 * USUAL_FLOW:
            self.setpoint = setpoint
            print(f"The setpoint of pump 1 is {setpoint:g} m³/h.", flush=True)
        else:
            print(f"Ignored the setpoint {message.payload!r}, which is not from 0 to {2 * USUAL_FLOW:g}.", flush=True)

    def _send(self, topic: str, **fields: object) -> None:
        # With QoS 1, paho keeps a reading until the edge confirms that the reading is on its disk.
        self._client.publish(topic, json.dumps(fields), qos=1)


def subscribe(client: Client, *_: object) -> None:
    """Subscribe after each connect. The edge then sends the setpoint that it has retained."""
    client.subscribe("station/setpoint", qos=1)


def main() -> None:
    """Publish until the program is stopped."""
    parser = argparse.ArgumentParser(description="Simulate a pump station, of which one pump runs dry.")
    parser.add_argument("--host", default="127.0.0.1", help="the edge's address")
    parser.add_argument("--port", default=22883, type=int, help="the edge's MQTT port")
    edge = parser.parse_args()
    now_s = int(time.time())
    buffered = range((now_s // DAY_S - 3) * DAY_S, now_s, BUFFER_INTERVAL_S)

    client = Client(CallbackAPIVersion.VERSION2, client_id="logger")
    station = Station(client, buffered.start)
    client.on_connect = subscribe
    client.on_message = station.take_setpoint
    client.connect(edge.host, edge.port)
    client.loop_start()

    for time_s in buffered:
        hour = time_s % DAY_S // HOUR_S
        station.publish(time_s, {pump: USUAL_FLOW if hour in hours else None for pump, hours in DUTY_HOURS.items()})
    print("The logger is uploading three days from its buffer, and then publishes each second.", flush=True)
    while True:
        station.publish(int(time.time()), {1: station.setpoint or None, 2: 0.4})
        time.sleep(1)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        main()
