"""All stream policies in one edge, through kill -9 and power cuts: each event is delivered or in a loss record."""

import asyncio
import math
import os
import time

import pytest

from tests.bridge.conftest import Stage
from tests.faults.power_cuts import cut_power, site  # noqa: F401 # a fixture
from tests.observability.scrape import scrape, value_of
from tests.support.clock import JumpingClock
from tests.support.device import Device
from tests.support.waiting import until, wait_until
from tidegate import Table
from tidegate_runtime.address import Address
from tidegate_wire.mqtt.packets import Puback
from tidegate_wire.records import BatchHeader, Compression
from tidegate_wire.records.recompression import recompressed

pytestmark = [pytest.mark.slow, pytest.mark.peer("mkfs.xfs"), pytest.mark.peer("faketime"), pytest.mark.timeout(600)]

CAP_BYTES_PER_S = 20_000
CONFIG = """
when_full = "drop_oldest"
backlog_bytes_max = 2097152
reconnect_delay_s_max = 0.2
streams = [
  { name = "alarms", topics = ["alarms"], priority = 9 },
  { name = "pictures", topics = ["pictures"], priority = 7, backlog_bytes_max = 300000 },
  { name = "fresh", topics = ["fresh"], priority = 7, age_s_max = 1 },
  { name = "bills", topics = ["bills"], backlog_bytes_max = 20000, when_full = "refuse" },
  { name = "totals", topics = ["totals"], uplink_linger_ms = 3600000 },
  { name = "rooms", topics = ["rooms/+"], priority = 2, latest = true },
  { name = "plc", topics = ["spBv1.0/#"], priority = 1 },
]
"""
BIRTH, DATA = "spBv1.0/plant/NBIRTH/plc", "spBv1.0/plant/NDATA/plc"
BEHIND_S = 21 * 86_400


async def wait_for_table(core, expected):
    async with Table("rooms", core=core, key=lambda event: event.topic) as table:
        await until(lambda: {key: one.payload for key, one in table.items()} == expected, "fresh values", 60)
        return dict(table)


def test_each_policy_holds_and_every_acknowledged_event_is_accounted_for(site):  # noqa: F811
    gateway, disks = site
    acknowledged = {name: [] for name in ("alarms", "pictures", "fresh", "bills", "totals", "rooms", "plc")}
    clock, newest, began_ms = JumpingClock(gateway.directory / "clock"), {}, 1000 * time.time()
    clock.jump(-BEHIND_S)
    gateway.environments["edge"] = clock.env

    def publish(topic, count, size_bytes):
        payloads = [os.urandom(size_bytes) for _ in range(count)]
        with Device(gateway.ports["edge"], "device") as device:
            device.connect()
            device.publish_acknowledged(payloads, topic=topic)
        acknowledged["plc" if topic in (BIRTH, DATA) else topic.partition("/")[0]] += payloads
        if topic.startswith("rooms/"):
            newest[topic] = payloads[-1]

    def waiting():
        return dict(gateway.site.query("SELECT name, events FROM streams"))

    (gateway.directory / "edge.toml").write_text(CONFIG)
    options = gateway.options["edge"]
    options += ["--config", str(gateway.directory / "edge.toml"), "--metrics-listen", "127.0.0.1:0"]
    relay = gateway.site.add_relay()
    relay.cut()
    gateway.start("core", "bridge", "edge")
    publish(BIRTH, 1, 100)
    publish("bills", 1, 25_000)
    publish("rooms/cellar", 400, 200)
    for fault in (lambda: gateway.kill("edge"), lambda: cut_power(gateway, disks)):
        with Device(gateway.ports["edge"], "till") as till:
            till.connect()
            till.publish(b"refused", 1, topic="bills")
            publish("alarms", 20, 20)
            publish("fresh", 20, 20)
            publish("rooms/hall", 400, 200)
            for _ in range(15):
                publish("pictures", 1, 30_000)
                publish(DATA, 50, 2_000)
            wait_until(lambda: waiting()["fresh"] == 0, 60, "the fresh events expire")
            with pytest.raises(TimeoutError):
                till.receive(Puback, 0.01)
            fault()
            till.drop()
        gateway.start("edge")
    assert 8 <= waiting()["pictures"] <= 11

    gateway.kill("edge")
    clock.jump(0)
    options += ["--uplink-bytes-per-s-max", str(CAP_BYTES_PER_S)]
    metrics_at = gateway.launch("edge").wait_ready()["metrics"]
    started_s = time.monotonic()
    relay.mend()
    publish("totals", 1, 20)
    publish("alarms", 1, 20)
    wait_until(lambda: waiting()["alarms"] == 0, 60, "the alarms are delivered")
    assert waiting()["plc"] > 100, "the alarms have passed the backlog"

    copies = asyncio.run(wait_for_table(gateway.address("core"), newest))
    assert copies["rooms/hall"].offset == -1, "the newest value has passed the backlog"

    def has_estimate():
        name, text = "tidegate_edge_backlog_drain_seconds", scrape(metrics_at)
        return f"\n{name} " in text and 0 < value_of(text, name) < math.inf

    wait_until(has_estimate, 60, "the edge estimates its drain time")
    assert relay.bytes_up < CAP_BYTES_PER_S * (time.monotonic() - started_s) + 40_000
    assert waiting()["totals"] == 1
    relay.swallow(up=True)
    built, connections = set(gateway.site.query("SELECT crc FROM batches")), relay.connections
    wait_until(  # with a full window the edge builds no new batch, and reconnects
        lambda: set(gateway.site.query("SELECT crc FROM batches")) - built or relay.connections > connections,
        180,
        "a batch is in flight that the core has not got",
    )
    cut_power(gateway, disks)
    in_flight = gateway.site.query("SELECT stream, partition, crc FROM batches")
    relay.mend()
    del options[-2:]
    gateway.start("edge")
    wait_until(lambda: not any(waiting().values()), 120, "the backlog has drained")
    publish("bills", 1, 20)
    wait_until(lambda: not any(waiting().values()), 120, "the stream that refused takes events again")

    losses, events = gateway.losses(), gateway.read(*acknowledged)
    assert in_flight
    for name, partition, crc in in_flight:
        stored = asyncio.run(
            Stage(gateway.directory).read_batches(Address.parse(gateway.address("core")), name, partition)
        )
        sent = [recompressed(batch, codec, 2**30) for batch in stored for codec in (Compression.NONE, Compression.ZSTD)]
        assert crc in [BatchHeader.parse(batch).crc for batch in sent], "a batch is sent again byte for byte"
    assert all(began_ms - 1_000 < one.event_time_ms == one.receive_time_ms < 1000 * time.time() for one in events)
    corrections_s = {round((event.clock_correction_ms or 0) / 60_000) * 60 for event in events}
    assert corrections_s == {BEHIND_S, 0}
    assert {copy.id for copy in copies.values()} <= {event.id for event in events}
    for name, payloads in acknowledged.items():
        read = [event for event in events if event.stream == name]
        lost = [n for one in losses if one.stream == name for n in range(one.first_sequence, one.last_sequence + 1)]
        assert lost + [event.sequence for event in read] == list(range(1, len(payloads) + 1)), name
        expected = [payloads[0], *payloads[len(lost) + 1 :]] if name == "plc" else payloads[len(lost) :]
        assert [event.payload for event in read] == expected, name
    assert all(one.count == one.last_sequence - one.first_sequence + 1 for one in losses)
    reasons = {(one.stream, one.reason.partition(":")[0]) for one in losses}
    assert reasons == {("plc", "backlog full"), ("pictures", "backlog full"), ("fresh", "expired")}
