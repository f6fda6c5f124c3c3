"""The edge loses its power while the core goes on: what was acknowledged is in the core, once."""

# ruff: noqa: F811 # a test's argument has the name of an imported fixture

import asyncio
import mmap
import time

import pytest

import tidegate
from tests.e2e.valve import TIMEOUT_S, valve
from tests.faults.power_cuts import (
    cut_power,
    site,  # noqa: F401 # a fixture
)
from tests.support.device import Device
from tests.support.gateway import DEFAULT_STREAM
from tests.support.seeds import seeded
from tests.support.waiting import until, wait_until
from tidegate_wire.mqtt.packets import Puback, Publish
from tidegate_wire.uplink.commands import COMMANDS_STREAM

pytestmark = [pytest.mark.slow, pytest.mark.peer("mkfs.xfs")]


def test_power_cuts_under_load_lose_and_double_nothing(site):
    gateway, disks = site
    chance = seeded()
    gateway.start("core", "bridge", "edge")
    fleet = gateway.start_fleet(devices=10, rate_hz=30.0)
    for cuts_left in (3, 2, 1, 0):
        wanted = gateway.published() + chance.randrange(100, 300)
        wait_until(lambda wanted=wanted: gateway.acknowledged() > wanted, 60, "the edge takes events")
        if cuts_left:
            cut_power(gateway, disks)
            gateway.start("edge")
    fleet.terminate()
    gateway.assert_holds()
    assert not list(gateway.data_dir("edge").glob("damaged*"))


@pytest.mark.parametrize("has_uplink", [True, False])
def test_power_cuts_amid_bursts_lose_and_double_nothing_that_was_acknowledged(site, has_uplink):
    gateway, disks = site
    chance, sent, acknowledged = seeded(), [], set()
    gateway.start("core", "edge", *["bridge"] * has_uplink)

    def send_burst():
        numbers = range(len(sent) + 1, len(sent) + 1 + chance.choice([1, 20, 100, 400]))
        sent.extend(numbers)
        device.send(*(Publish(topic="plc", payload=b"%99d" % n, qos=1, packet_id=n) for n in numbers))
        return numbers

    with Device(gateway.ports["edge"], "plc-1") as device:
        for _ in range(3):
            device.connect()
            for _ in range(chance.randrange(10, 40)):
                acknowledged.update(device.receive(Puback).packet_id for _ in send_burst())
            send_burst()
            time.sleep(chance.uniform(0, 0.002))
            cut_power(gateway, disks)
            gateway.start("edge")
    if not has_uplink:
        gateway.start("bridge")
    gateway.settled()
    read = [int(event.payload) for event in gateway.read(DEFAULT_STREAM)]
    assert read == sorted(set(read))
    assert acknowledged <= set(read) <= set(sent)
    assert not list(gateway.data_dir("edge").glob("damaged*"))


async def test_power_cuts_lose_no_command_and_double_none_with_once(site):
    gateway, disks = site
    gateway.start("core", "bridge", "edge")
    await until(lambda: COMMANDS_STREAM in gateway.part("bridge").output(), "the streams are made", TIMEOUT_S)
    async with tidegate.Gateway(gateway.address("core"), timeout_s=TIMEOUT_S) as sender:
        sents = await asyncio.gather(*(sender.send("edge-1", "valve-3", n, once=n % 2 == 1) for n in range(151)))
        with valve(gateway) as device:
            for count in (10, 70):
                await until(lambda count=count: device.output().count("\n") > count, "commands arrive", TIMEOUT_S)
                cut_power(gateway, disks)
                gateway.start("edge")
            ends = [end for sent in sents async for end in sent.outcomes(TIMEOUT_S)]
            await until(lambda: device.output().endswith("150\n"), "the last is printed", TIMEOUT_S)
            got = [int(line) for line in device.output().split()]
    assert got == sorted(got)
    assert all(got.count(number) <= 1 for number in range(1, 151, 2))
    assert all((end.in_doubt and number % 2) or (end.ok and number in got) for number, end in enumerate(ends))
    assert sum(end.in_doubt for end in ends) + len(got) - len(set(got)) <= 2


def test_nothing_is_acknowledged_that_stands_on_a_commit_which_only_the_page_cache_has(site, tmp_path):
    """What a failed sync leaves, made by taking the last commit off the disk behind the kernel's back."""
    gateway, disks = site
    unsynced = b"the sync of this event failed"
    with Device(gateway.ports["edge"], "pump-7") as device:
        gateway.start("edge")
        device.connect()
        device.publish_acknowledged([b"before"])
        device.publish_acknowledged([unsynced * 2])  # one of the two lies within a block
        gateway.kill("edge")
        (image,) = tmp_path.glob("*/store/disk-1-now.img")
        with image.open("r+b") as file, mmap.mmap(file.fileno(), 0) as disk:
            while (at := disk.find(unsynced)) >= 0:
                disk[at] = 0
        assert unsynced in (gateway.data_dir("edge") / "event-log.db-wal").read_bytes()
        gateway.start("edge")
        device.connect()
        device.publish_acknowledged([b"after"])
        cut_power(gateway, disks)
    gateway.start("core", "bridge", "edge")
    gateway.settled()
    assert [event.payload for event in gateway.read(DEFAULT_STREAM)] == [b"before", b"after"]
