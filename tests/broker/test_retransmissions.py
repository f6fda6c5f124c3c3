"""Tests that only possible retransmissions count as duplicates. Each case runs with and without a crash of the edge."""

import random
import struct
import zlib

import pytest

from tests.broker.durable import Disk, DurableBench
from tidegate_broker.connections.retransmissions import FIRST_ID_MAX
from tidegate_wire.mqtt.packets import Pingreq, Puback, Publish, Pubrel

STORIES = {
    # 1a: packet id 1 with payload a; !: with DUP; .: a commit; /: the connection breaks, and the device comes back
    "the acknowledgement was lost": ("1a . / 1a!", "a"),
    "and lost again": ("1a . / 1a! . / 1a!", "a"),
    "the first try is not stored yet": ("1a 1a!", "a"),
    "a timer sends again on the same connection": ("1a . 2b . 1a!", "ab"),
    "several were in flight": ("1a . 2b . 3c . / 1a! 2b! 3c! 4d!", "abcd"),
    "those in flight come again one by one": ("1a 2b . / 1a! . wait 2b!", "ab"),
    "it pings before it sends again": ("1a . / ping 1a!", "a"),
    "a new message jumps the queue": ("1a 2b . / 9z 1a! 2b!", "abz"),
    "a bad link, in the middle of its count": ("1a . 2b . / / 2b!", "ab"),
    "without DUP it is new": ("1a . / 1a", "aa"),
    "it said goodbye": ("1a . bye / 1a!", "aa"),
    "it pinged": ("1a . ping . / 1a!", "aa"),
    "it went on": ("1a . 2b . / 1a!", "aba"),
    "it went on, and something else follows": ("1a . 2b . / 1a! 2c!", "abac"),
    "it went on, and only some follow": ("1a . 2b . 3c . / 1a! 2b!", "abcab"),
    "it went on for minutes": ("1a . 2b . wait 3c . wait 4d . / 1a! 2b! 3c! 4d!", "abcdabcd"),
    "it went on in its next connection": ("1a . / 2b . / 1a!", "aba"),
    "it used the id for something new": ("1a . 1b . / 1a!", "aba"),
    "it says the same under one id all the time": ("1a . 1a . / 1a!", "aaa"),
    "it sleeps without a goodbye, and a wake is lost": ("1a 2b . / / 1a! 2b!", "abab"),
    "the second message of a wake is lost": ("1a 2b . / 1a . / 2b!", "abab"),
}


@pytest.mark.parametrize("crashes", [False, True])
@pytest.mark.parametrize("clean_start", [False, True])
@pytest.mark.parametrize(("story", "stored"), STORIES.values(), ids=STORIES)
def test_story(story, stored, clean_start, crashes):
    site = DurableBench()
    device, sent = site.connect("meter", clean_start=clean_start), []
    for word in [*story.split(), "wait", "."]:
        match word:
            case ".":
                site.commit()
            case "/":
                site.restart() if crashes else device.drop()
                device, sent = site.connect("meter", clean_start=clean_start), []
            case "bye":
                device.disconnect()
                site.settle()
            case "ping":
                device.send(Pingreq())
            case "wait":
                site.wait(61)
            case _:
                sent.append(int(word[0]))
                device.publish("water", word[1].encode(), 1, packet_id=sent[-1], dup="!" in word)
    assert b"".join(site.stored).decode() == stored
    assert [packet.packet_id for packet in device.read() if isinstance(packet, Puback)] == sent


def test_a_repeat_is_not_delivered_again_and_not_acknowledged_before_its_original_is_safe():
    site = DurableBench()
    lamp = site.connect("lamp")
    lamp.subscribe("#")
    site.disk.has_room = False
    for dup in (False, True):
        switch = site.connect("switch")
        switch.publish("lamp", b"toggle", 1, dup=dup)
        site.commit()
    assert (lamp.payloads(), switch.read()) == ([b"toggle"], [])
    site.restart()
    site.disk.has_room = True
    site.connect("switch").publish("lamp", b"toggle", 1, dup=True)
    site.commit()
    assert site.stored == [b"toggle"]


def test_pubrel_ends_the_memory_of_a_message():
    site = DurableBench()
    for dup in (False, True):
        device = site.connect("meter")
        device.publish("water", b"a", 2, dup=dup)
        site.commit()
        device.send(Pubrel(packet_id=1))
    assert site.stored == [b"a", b"a"]


def test_qos_0_behind_a_message_that_is_held_back_does_not_go_with_the_connection():
    site = DurableBench()
    device = site.connect("meter")
    for packet_id in (1, 2):
        device.publish("water", b"a", 1, packet_id=packet_id)
        site.commit()
    device = site.connect("meter")
    device.publish("water", b"a", 1, dup=True)
    device.publish("water", b"once")
    device.drop()
    site.commit()
    assert site.stored == [b"a", b"a", b"once"]


def test_devices_that_said_goodbye_leave_nothing_behind():
    site = DurableBench()
    for number in range(5):
        device = site.connect(f"random-{number}")
        device.publish("t", b"x", 1)
        site.commit()
        device.disconnect()
    site.commit()
    assert not any(site.disk.tables().values())


def test_the_windows_of_a_log_of_format_1_are_taken_over():
    first, second = (struct.pack("Q", number << 32 | zlib.crc32(b"tx")) for number in (1, 2))
    disk = Disk()
    disk.database.execute("CREATE TABLE repeat_windows AS SELECT 'd' device, 1 used, ? entries", (first,))
    disk.database.execute(
        "CREATE TABLE repeat_journal AS SELECT 1 number, ? devices, ? entries", ("e\0d", first + second)
    )
    site = DurableBench(disk=disk)
    site.connect("d").send(*(Publish(topic="t", payload=b"x", qos=1, packet_id=n, dup=True) for n in (1, 2, 3)))
    site.commit()
    assert [message.packet_id for message in site.appended] == [3]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_a_meter_that_says_the_same_at_each_wake_never_loses_a_pulse(seed):
    chance, site = random.Random(seed), DurableBench()
    for _ in range(30):
        before = len(site.appended)
        waiting, dup = [1, 2, 3][: chance.randint(1, 3)], False
        wanted = set(waiting)
        while waiting:
            device = site.connect("meter")
            for packet_id in waiting[: chance.randint(0, 5)]:
                device.publish("water", b"10 litres", 1, packet_id=packet_id, dup=dup)
                chance.choice([site.commit, site.commit, site.keep, site.settle])()
            waiting, dup = waiting[len(device.read()[: chance.randint(0, 5)]) :], True
            chance.choice([device.drop, site.restart])()
        assert {message.packet_id for message in site.appended[before:]} >= wanted


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_a_device_that_counts_on_has_each_message_stored_once_over_a_bad_link(seed):
    chance, site = random.Random(seed), DurableBench()
    device = site.connect("d", clean_start=False)
    acknowledged = sent = 0
    while acknowledged < 100:
        for _ in range(chance.randint(1, 4)):
            sent += 1
            device.publish("t", b"%d" % sent, 1, packet_id=sent)
            chance.choice([site.commit, site.keep])()
        if chance.random() < 0.6 or acknowledged <= FIRST_ID_MAX:
            site.commit()
            acknowledged += len(device.read())
            continue
        acknowledged += len(device.read()[: chance.randint(0, 3)])
        for arriving in [*(chance.randint(0, 2) for _ in range(chance.randint(0, 3))), sent]:
            chance.choice([device.drop, site.restart])()
            device = site.connect("d", clean_start=False)
            for number in range(acknowledged + 1, sent + 1)[:arriving]:
                device.publish("t", b"%d" % number, 1, packet_id=number, dup=True)
    site.commit()
    assert site.stored == [b"%d" % number for number in range(1, sent + 1)]
