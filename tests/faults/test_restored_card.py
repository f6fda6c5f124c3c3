"""Tests an SD card that was restored from a backup.

It has no record of what it sent since, and must not lose new events.
"""

import shutil
import sqlite3
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.device import Device
from tests.support.gateway import DEFAULT_STREAM, Gateway
from tests.support.waiting import wait_until

QUICK = ["--keepalive-s", "1", "--reconnect-delay-s-max", "0.2"]
LOG_NAME = "event-log.db"


def back_up(card: Path, backup: Path) -> None:
    """What `sqlite3 event-log.db '.backup ...'` does."""
    with closing(sqlite3.connect(card / LOG_NAME)) as source, closing(sqlite3.connect(backup)) as target:
        source.backup(target)


def restore(card: Path, backup: Path) -> None:
    shutil.rmtree(card)
    card.mkdir()
    shutil.copy(backup, card / LOG_NAME)


def read(gateway: Gateway) -> Counter[bytes]:
    return Counter(event.payload for event in gateway.read(DEFAULT_STREAM))


def events(name: bytes, count: int) -> list[bytes]:
    return [b"%s-%d" % (name, number) for number in range(count)]


@pytest.mark.slow
def test_a_card_restored_twice_loses_no_new_event_though_batches_were_in_flight_at_the_backup(tmp_path: Path) -> None:
    backup = tmp_path / "backup.db"
    in_flight, uncut, later = events(b"in-flight", 50), events(b"uncut", 200), events(b"later", 600)
    with Gateway(tmp_path, options={"edge": QUICK}) as gateway, Device(gateway.ports["edge"], "pump-7") as device:
        relay = gateway.site.add_relay()
        gateway.start("core", "edge")
        relay.drop_publishes(b"/ack")
        device.connect()
        device.publish_acknowledged(in_flight)
        gateway.start("bridge")  # now, so that they are one batch: none goes behind a first one without its ack
        wait_until(lambda: read(gateway) == Counter(in_flight), 20, "the core has the batches, and the edge no ack")
        gateway.stop("edge")
        relay.cut()
        gateway.start("edge")
        device.connect()
        device.publish_acknowledged(uncut)
        gateway.stop("edge")
        back_up(gateway.data_dir("edge"), backup)
        cut_at_backup = gateway.site.query("SELECT sum(record_count) FROM batches")[0][0]
        assert cut_at_backup == len(in_flight), "the backup was to be made with batches in flight"

        relay.mend()
        gateway.start("edge")
        device.connect()
        device.publish_acknowledged(later)
        gateway.settled()
        gateway.stop("edge")
        assert read(gateway) == Counter(in_flight + uncut + later)

        expected_new: list[bytes] = []
        for round_number in (1, 2):
            new = events(b"new-%d" % round_number, 700)  # as many sequences as were used since the backup, and more
            expected_new += new
            restore(gateway.data_dir("edge"), backup)
            gateway.start("edge")
            device.connect()
            device.publish_acknowledged(new)
            gateway.settled()
            gateway.stop("edge")
            counts = read(gateway)
            assert set(counts) == {*in_flight, *uncut, *later, *expected_new}
            once = [*in_flight, *uncut, *later, *expected_new]
            assert {payload: counts[payload] for payload in once if counts[payload] != 1} == {}
            assert [event.sequence for event in gateway.read(DEFAULT_STREAM)] == list(range(1, len(once) + 1))
        assert gateway.losses() == []
