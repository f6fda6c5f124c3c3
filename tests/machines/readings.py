"""A device that publishes numbered readings all the time, and the check that the table has them."""

import itertools
import socket
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from typing import Final, Self

from tests.machines.lab import PATIENCE_S, Lab, Machine
from tests.support.waiting import wait_until
from tidegate_wire.mqtt.decode import Decoder
from tidegate_wire.mqtt.encode import encode
from tidegate_wire.mqtt.packets import Connect, ProtocolVersion, Puback, Publish

DATABASE_PASSWORD: Final = "ebb-and-flow"
_VERSION: Final = ProtocolVersion.V311


class Pump:
    """Publishes ten readings a second to a site's edge. It sends each reading once, so no duplicate is its fault."""

    def __init__(self, lab: Lab, site: str, password: str) -> None:
        self.site = site
        self.acknowledged: dict[int, tuple[float, float]] = {}
        """For each acknowledged reading, when it was sent and when it was acknowledged."""
        self._lab = lab
        self._login = Connect(client_id="pump", version=_VERSION, username="pump", password=password.encode())
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> Self:
        with self._lab.network.inside():
            self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()

    def wait_for_more(self, count: int = 10) -> None:
        """Wait until the edge has acknowledged that many more readings."""
        goal = len(self.acknowledged) + count
        wait_until(lambda: len(self.acknowledged) >= goal, PATIENCE_S, f"{self.site} acknowledges readings")

    def _run(self) -> None:
        numbers = itertools.count(1)
        while not self._stop.wait(0.2):
            with suppress(OSError), socket.create_connection((self._lab.addresses[self.site], 1883), 30) as connection:
                self._publish(connection, numbers)

    def _publish(self, connection: socket.socket, numbers: Iterator[int]) -> None:
        decoder = Decoder(version=_VERSION)
        connection.sendall(encode(self._login, _VERSION))
        while not self._stop.wait(0.1):
            number, sent = next(numbers), time.time()
            reading = Publish(topic="sensors/pump", payload=b"%d" % number, qos=1, packet_id=number % 65535 + 1)
            connection.sendall(encode(reading, _VERSION))
            while number not in self.acknowledged:
                if not (received := connection.recv(4096)):
                    return
                if any(isinstance(packet, Puback) for packet in decoder.feed(received)):
                    self.acknowledged[number] = (sent, time.time())


def start_database(machine: Machine) -> None:
    """Make the machine serve the database `sensors` to the user `tidegate`, now and after each boot."""
    machine.run("""cd /etc/postgresql/*/main
        echo "listen_addresses = '*'" | sudo tee -a postgresql.conf
        echo "host all all samenet scram-sha-256" | sudo tee -a pg_hba.conf
        sudo systemctl enable --now postgresql""")
    machine.run(f"""cd /; sudo -u postgres psql -c "CREATE USER tidegate PASSWORD '{DATABASE_PASSWORD}'" \
        -c "CREATE DATABASE sensors OWNER tidegate ENCODING UTF8 TEMPLATE template0" """)


def assert_table_is_complete(lab: Lab, pump: Pump, table: str = "readings", *, on: str = "db") -> None:
    """Assert that the table has each acknowledged reading once, and that new ones arrive."""
    pump.wait_for_more()
    acknowledged = dict(pump.acknowledged)
    query = f"SELECT json FROM {table} WHERE edge = '{pump.site}' AND topic = 'sensors/pump'"

    def read():
        done = lab[on].attempt(f'cd /; sudo -u postgres psql -At sensors -c "{query}"')
        return Counter(map(int, done.stdout.split() if done.returncode == 0 else ()))

    def journals():
        return "\n".join(machine.journal() for machine in lab.machines.values() if machine.is_on)

    rows = wait_until(
        read,
        PATIENCE_S,
        "the table has the last reading",
        every_s=1,
        holds=lambda rows: max(acknowledged) in rows,
        show=journals,
    )
    assert [number for number, count in rows.items() if count > 1] == []
    assert sorted(acknowledged.keys() - rows.keys()) == []
