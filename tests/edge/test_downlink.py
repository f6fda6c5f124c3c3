"""Commands in a running edge: which subscriptions they reach, and which clock makes them expire."""

import asyncio
import shutil
import sqlite3
import time
from contextlib import closing
from functools import partial
from types import SimpleNamespace

import pytest

from tests.edge.command_source import command_source, commanded_edge
from tests.support.device import Device
from tests.support.waiting import until
from tidegate_edge.commands.downlink import _WriteRows
from tidegate_edge.settings import CommandRule
from tidegate_runtime import boot_clock
from tidegate_wire.mqtt.packets import ProtocolVersion, Puback, Publish, Suback, Subscribe, Subscription
from tidegate_wire.mqtt.properties import Properties
from tidegate_wire.uplink.commands import Command, Status
from tidegate_wire.uplink.json_fields import UplinkMessageError

YEAR_S = 365 * 86_400


def subscribe(device, topic_filter, **connecting):
    device.connect(**connecting)
    device.send(Subscribe(packet_id=1, subscriptions=(Subscription(topic_filter=topic_filter, qos=1),)))
    device.receive(Suback)


def take(device):
    message = device.receive(Publish)
    device.send(Puback(packet_id=message.packet_id))
    return message.payload


async def test_commands_reach_wildcard_and_shared_subscriptions_but_not_a_logger(tmp_path, monkeypatch):
    filters = ["+/commands/d0/+", "+/+/d1/#", "$share/pool/tidegate/commands/+/+", "$share/pool/+/commands/#"]
    async with command_source() as source, commanded_edge(monkeypatch, source, tmp_path):
        with Device(source.port, "logger") as logger:
            await asyncio.to_thread(subscribe, logger, "#")
            for number, topic_filter in enumerate(filters):
                with Device(source.port, f"d{number}") as device:
                    await asyncio.to_thread(subscribe, device, topic_filter)
                    command = source.send(device.client_id, payload=b"open")
                    assert await asyncio.to_thread(take, device) == b"open"
                    assert (await source.outcome(command)).status is Status.DELIVERED
            await source.outcome(source.send("*"), Status.ACCEPTED)
            assert source.agent.running.downlink.mailbox.waiting == 1 + len(filters)


@pytest.mark.parametrize(("jump_s", "waited_s"), [(YEAR_S, 0), (-YEAR_S, 0), (-YEAR_S, 700)])
async def test_the_wall_clock_does_not_decide_whether_a_command_has_expired(tmp_path, monkeypatch, jump_s, waited_s):
    async with command_source() as source:
        async with commanded_edge(monkeypatch, source, tmp_path):
            first = source.send("valve", payload=b"first", expires_s=600)
            await source.outcome(source.send("valve", payload=b"second", expires_s=6_000), Status.ACCEPTED)
        wall_ns, ticks_ms = time.time_ns, boot_clock._ticks_ms
        monkeypatch.setattr(time, "time_ns", lambda: wall_ns() + jump_s * 10**9)
        monkeypatch.setattr(time, "time", lambda: time.time_ns() / 1e9)
        monkeypatch.setattr("tidegate_edge.commands.downlink.ASK_FIRST_S", 0)
        source.is_online = False
        async with commanded_edge(monkeypatch, source, tmp_path):
            monkeypatch.setattr(boot_clock, "_ticks_ms", lambda: ticks_ms() + 1000 * waited_s)
            with Device(source.port, "valve") as device:
                await asyncio.to_thread(subscribe, device, "tidegate/commands/valve/+")
                assert await asyncio.to_thread(take, device) == (b"second" if waited_s else b"first")
                source.connect()
                assert (await source.outcome(first)).status is (Status.EXPIRED if waited_s else Status.DELIVERED)


def restart_before_the_puback(port, *, is_persistent):
    """Play a board for one connection, and return the payload of its first command."""
    with Device(port, "board") as board:
        if not board.connect(clean_start=not is_persistent).session_present:
            commands = Subscription(topic_filter="tidegate/commands/board/+", qos=1)
            board.send(Subscribe(packet_id=1, subscriptions=(commands,)))
            board.receive(Suback)
        return board.receive(Publish).payload


@pytest.mark.parametrize("is_persistent", [False, True])
@pytest.mark.parametrize("attempts_per_start", [[4], [2, 2], [1, 1, 1, 1]])
async def test_a_command_restarts_a_board_three_times_and_then_the_next_one_follows(
    tmp_path, monkeypatch, is_persistent, attempts_per_start
):
    got, restart = [], None
    async with command_source() as source:
        for attempts in attempts_per_start:
            async with commanded_edge(monkeypatch, source, tmp_path):
                if restart is None:
                    restart = source.send("board", payload=b"restart")
                    await source.outcome(source.send("board", payload=b"next"), Status.ACCEPTED)
                connection = partial(restart_before_the_puback, source.port, is_persistent=is_persistent)
                got += [await asyncio.to_thread(connection) for _ in range(attempts)]
                if len(got) == 4:
                    outcome = await source.outcome(restart)
    assert got == [b"restart"] * 3 + [b"next"]
    assert (outcome.status, outcome.in_doubt) == (Status.REFUSED, True)
    assert outcome.reason == "none of 3 attempts was acknowledged, but each may have been carried out"


@pytest.mark.parametrize("is_persistent", [False, True])
async def test_a_command_that_has_only_been_queued_uses_up_no_attempt(tmp_path, monkeypatch, is_persistent):
    def fill_the_window(device):
        """Connect with room for one message, which is the retained one, and never acknowledge it."""
        device.connect(
            clean_start=not is_persistent,
            properties=Properties(receive_maximum=1, session_expiry_interval_s=60 * is_persistent),
        )
        filters = tuple(Subscription(topic_filter=one, qos=1) for one in ("news", "tidegate/commands/busy/+"))
        device.send(Subscribe(packet_id=1, subscriptions=filters))

    async with command_source() as source, commanded_edge(monkeypatch, source, tmp_path):
        source.agent.running.endpoint.publish("news", b"retained", qos=1, retain=True)
        command, mailbox = source.send("busy", payload=b"open"), source.agent.running.downlink.mailbox
        for _ in range(4):
            with Device(source.port, "busy", version=ProtocolVersion.V5) as device:
                await asyncio.to_thread(fill_the_window, device)
                await until(lambda: source.agent.running.endpoint.sessions["busy"]._receipts, "the command is queued")
            await until(lambda: not mailbox.is_delivering, "the connection has ended")
        with Device(source.port, "busy") as device:
            await asyncio.to_thread(subscribe, device, "tidegate/commands/busy/+", clean_start=True)
            assert await asyncio.to_thread(take, device) == b"open"
            assert (await source.outcome(command)).status is Status.DELIVERED


async def test_after_a_reboot_a_command_waits_until_a_bridge_tells_the_time(tmp_path, monkeypatch):
    async with command_source() as source:
        async with commanded_edge(monkeypatch, source, tmp_path / "data"):
            command = source.send("valve", expires_s=600)
            await source.outcome(command, Status.ACCEPTED)
        (tmp_path / "boot_id").write_text("another boot")
        monkeypatch.setattr(boot_clock, "BOOT_ID_PATH", tmp_path / "boot_id")
        monkeypatch.setattr("tidegate_edge.commands.downlink.ASK_FIRST_S", 0)
        source.is_online, source.now_ms = False, source.now_ms + 700_000
        async with commanded_edge(monkeypatch, source, tmp_path / "data"):
            with Device(source.port, "valve") as device:
                await asyncio.to_thread(subscribe, device, "tidegate/commands/valve/+")
                with pytest.raises(TimeoutError):
                    await asyncio.to_thread(device.receive, Publish, 0.3)
                source.connect()
                assert (await source.outcome(command)).status is Status.EXPIRED


async def test_a_retained_command_is_on_disk_when_it_ends_and_reaches_later_subscribers(tmp_path, monkeypatch):
    rules = (CommandRule(topics=("heating/#",)), CommandRule(devices=("lamp-*",), topics=("lights/#",)))
    settings = {"commands": rules, "retained_messages_max": 2}
    async with command_source() as source:
        async with commanded_edge(monkeypatch, source, tmp_path / "data", **settings):
            steps = [("heating/a", b"20"), ("heating/a", b"21"), ("heating/0", b"5"), ("heating/c", b"too many")]
            steps += [("heating/0", b""), ("lights/a", b"only for lamps"), ("doors/a", b"no rule")]
            commands = [source.send("", topic=topic, payload=payload, retain=True) for topic, payload in steps]
            assert [(await source.outcome(one)).ok for one in commands] == [True, True, True, False, True, False, False]
            assert source.agent.running.log.stats.events == 0
            shutil.copytree(tmp_path / "data", tmp_path / "after a crash")
        source.is_online = False
        async with commanded_edge(monkeypatch, source, tmp_path / "after a crash", **settings):
            assert source.agent.running.endpoint.stats.retained_now == 1
            with Device(source.port, "valve") as device:
                await asyncio.to_thread(subscribe, device, "#")
                assert await asyncio.to_thread(take, device) == b"21"


@pytest.mark.parametrize(
    "fields",
    [
        {"device": "valve"},
        {"topic": ""},
        {"topic": "$SYS/x"},
        {"topic": "tidegate/x"},
        {"once": True},
        {"answer": True},
    ],
)
def test_what_cannot_be_retained_is_refused_by_the_sender(fields):
    with pytest.raises(UplinkMessageError, match="'retain'"):
        Command(**{"edge": "e", "device": "", "id": "c", "topic": "a", "retain": True} | fields)


def test_one_write_of_the_mailbox_deletes_every_finished_command_and_no_other():
    with closing(sqlite3.connect(":memory:")) as connection:
        for rows in ({1: b"a", 2: b"b", 3: b"c"}, {1: None, 3: None, 4: b"d"}):
            _WriteRows(rows, None).apply(SimpleNamespace(connection=connection))
        assert connection.execute("SELECT number, entry FROM commands").fetchall() == [(2, b"b"), (4, b"d")]
