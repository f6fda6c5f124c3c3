"""Decodes the binary payloads of the topics `cellars/...`, and writes them as JSON to the stream `decoded`.

Run it in the folder that has decoder.properties. See `tidegate manual data/binary-payloads`.
"""

import json
import struct
import sys
from pathlib import Path

from confluent_kafka import KafkaError, KafkaException, Producer

from tidegate import BlockingConsumer, Login

PROPERTIES = Path("decoder.properties")
FRAME = struct.Struct(">BhBH")  # big-endian: version, hundredths of a degree, per cent, millivolts


def decode(payload: bytes) -> dict[str, float]:
    """Return a payload's values. Raises `struct.error` or `ValueError` if it has another format."""
    version, temperature, humidity, battery = FRAME.unpack(payload)
    if version != 1:
        raise ValueError(f"the frame's version is {version}, and not 1")
    return {"celsius": temperature / 100, "humidity": humidity, "volts": battery / 1000}


# The file has librdkafka's settings, and hides Java's in comments that contain a carriage return.
lines = PROPERTIES.read_bytes().decode().split("\n")
settings = dict(line.split("=", 1) for line in lines if "=" in line and not line.startswith("#"))
results: list[KafkaError | None] = []
producer = Producer(settings | {"enable.idempotence": True, "on_delivery": lambda error, _: results.append(error)})

login = Login.from_properties(PROPERTIES)
consumer = BlockingConsumer("events", core=login.core, login=login, group="decoder")
for events in consumer.batches(1000, wait_s=1):
    for event in events:
        if not event.topic.startswith("cellars/"):
            continue
        try:
            values = decode(event.payload)
        except (struct.error, ValueError) as error:
            print(f"skipped {event.payload[:32].hex()} from {event.edge} {event.topic!r}: {error}", file=sys.stderr)
            continue
        # With these headers, the key and the time, the record keeps the event's site, device, topic and identity.
        headers: list[tuple[str, str | bytes | None]] = [
            (name, text) for name, text in event.headers if name not in ("content-type", "key-format")
        ]
        producer.produce("decoded", json.dumps(values), event.device, timestamp=event.event_time_ms, headers=headers)
    producer.flush()
    while results:
        if failure := results.pop():
            raise KafkaException(failure)
    consumer.commit()  # only now, so that a crash skips no event
