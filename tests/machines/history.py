"""A producer that writes weeks of a site's readings within minutes, so that a retention has something to delete."""

import json
import secrets
import threading
import time
from typing import Final, Self

from confluent_kafka import Producer

from tests.machines.lab import PATIENCE_S, Lab

_EVENTS_PER_S: Final = 600
_EVENTS_PER_DAY: Final = 3000
_DAYS: Final = 50
_DAY_MS: Final = 86_400_000
_PADDING: Final = "x" * 600
"""The stream compresses it, and PostgreSQL does not."""


class History:
    """Sends the numbers from 1 on at a steady rate, with times that start weeks ago and catch up with the present."""

    site: Final = "plant-0"

    def __init__(self, lab: Lab) -> None:
        self.acknowledged: dict[int, int] = {}
        """The time of each acknowledged reading, in milliseconds."""
        server = lab["server"]
        server.run("sudo tidegate reader add history --stream events")
        server.run("sudo tidegate acl add history --allow write --stream events")
        lines = server.path("history.properties").read_bytes().decode().strip().split("\n")
        self._options = dict(line.split("=", 1) for line in lines if not line.startswith("#"))
        self._options["ssl.ca.location"] = str(server.path("history-ca.crt"))
        self._lab = lab
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> Self:
        with self._lab.network.inside():
            self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def _run(self) -> None:
        producer = Producer(self._options | {"enable.idempotence": True, "compression.type": "zstd", "linger.ms": 200})
        number, start_ms = 0, round(1000 * time.time()) - _DAYS * _DAY_MS
        while not self._stop.wait(0.5):
            for _ in range(_EVENTS_PER_S // 2):
                number += 1
                ms = min(start_ms + number * _DAY_MS // _EVENTS_PER_DAY, round(1000 * time.time()))
                headers = {"edge": self.site, "topic": "meters/1", "sequence": str(number), "received": str(ms)}
                payload = json.dumps({"number": number, "note": _PADDING + secrets.token_hex(100)})
                producer.produce("events", payload, "meter", timestamp=ms, headers=headers, on_delivery=self._note)
            producer.poll(0)
        producer.flush(PATIENCE_S)

    def _note(self, error, message) -> None:
        if error is None:
            self.acknowledged[json.loads(message.value())["number"]] = message.timestamp()[1]
