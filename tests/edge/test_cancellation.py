"""Cancelling commands, with a real ledger and mailbox: in the core, at the edge, and while two bridges race."""

from collections import Counter
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.edge.mailbox_world import World
from tidegate_bridge.commands.ledger import CommandLedger
from tidegate_wire.uplink.commands import CANCEL_TOPIC, Command, Poll, Status, commands_stream


@pytest.fixture
def world():
    with closing(World()) as world:
        yield world


def cancel(world, name):
    world.send(device="", topic=CANCEL_TOPIC, payload=name.encode(), once=False, answer=False, expires_s=9_000)
    return world.commands[-1].key


def send(world, device="a"):
    world.send(device=device, once=False, answer=False, expires_s=900)


def ends_of(world):
    return {outcome.key: outcome for outcome in reversed(world.outcomes) if outcome.final}


def test_a_command_that_no_edge_has_fetched_is_cancelled_without_the_edge(world):
    send(world)
    send(world)
    key = cancel(world, "0")
    for _ in range(3):
        world.ring()
    ends = ends_of(world)
    assert (ends["0", "a"].status, ends["0", "a"].reason, ends["0", "a"].in_doubt) == ("refused", "cancelled", False)
    assert ends[key].answer == b"cancelled"
    world.heal()
    assert [command.id for command in world.got] == ["1"]


def test_a_command_that_waits_for_its_device_is_cancelled_at_the_edge_and_stays_so(world):
    send(world)
    world.settle()
    key = cancel(world, "0")
    world.settle()
    world.power_cut()
    ends = world.heal()
    assert (ends[key].answer, ends["0", "a"].reason, world.got) == (b"cancelled", "cancelled", [])


def test_a_command_to_all_devices_is_cancelled_for_those_that_lack_it(world):
    world.awake = {"b"}
    send(world, "*")
    world.settle()
    key = cancel(world, "0")
    world.settle()
    ends = world.heal()
    assert (ends[key].answer, ends["0", "*"].reason) == (b"cancelled for 2 of 3 devices", "1 delivered, 2 refused")
    assert [command.device for command in world.got] == ["b"]


@pytest.mark.parametrize("target", ["0", "1", "unknown", ""])
def test_a_cancellation_that_comes_too_late_or_names_nothing_is_refused(world, target):
    send(world)
    world.heal()
    key = cancel(world, target)
    assert world.heal()[key].status is Status.REFUSED


def test_a_channel_cancels_only_its_own_commands(world):
    send(world)
    other = Command(edge="e", device="", id="x", topic=CANCEL_TOPIC, payload=b"0")
    add(world.ledger, other, world.now_ms, channel="lights")
    for _ in range(3):
        world.ring()
    world.settle()
    ends = world.heal()
    assert (ends[other.key].ok, ends["0", "a"].ok) == (False, True)


def add(ledger, command, now_ms=1, channel=""):
    record = SimpleNamespace(offset=0, timestamp_ms=now_ms, key=b"e", value=command.encode())
    ledger.add_command(commands_stream(channel), record)


@pytest.mark.parametrize("first", ["sent", "withdrawal"])
def test_the_order_in_the_core_decides_between_a_bridge_that_sends_and_one_that_cancels(first):
    command = Command(edge="e", device="a", id="c")
    cancellation = replace(command, device="", id="x", topic=CANCEL_TOPIC, payload=b"c")
    with closing(CommandLedger()) as sender, closing(CommandLedger()) as canceller:
        add(sender, command)
        add(canceller, command)
        add(canceller, cancellation)
        poll = Poll(word="w")
        sent, offered = sender.prepare("e", poll, 2)
        withdrawal = canceller.overdue(2)
        for outcome in sent + withdrawal if first == "sent" else withdrawal + sent:
            sender.add_outcome(outcome, 2)
            canceller.add_outcome(outcome, 2)
        replied, ends = sender.reply("e", poll, offered, 2).commands, canceller.overdue(2)
        later = canceller.prepare("e", poll, 2)[1]
        expected = (["c"], [], ["c", "x"]) if first == "sent" else ([], ["c"], [])
        assert tuple([one.id for one in some] for some in (replied, ends, later)) == expected


@pytest.mark.slow
@pytest.mark.parametrize("faults", [(), ("power_cut", "lost_puback")], ids=["no faults", "power cuts"])
def test_what_is_reported_as_cancelled_never_reaches_its_device(faults):
    cancelled = Counter()
    for seed in range(6):
        with closing(World(seed)) as world:
            steps = ["edge", "bridge", "reply", "device"] * 6 + ["send", "ring", "cancel"] * 3 + ["doze", *faults]
            for _ in range(300):
                if (step := world.chance.choice(steps)) != "cancel":
                    getattr(world, step)()
                elif world.commands:
                    cancel(world, world.chance.choice(world.commands[-3:]).id)
            for _ in range(6):
                world.ring()
            ends, got = world.heal(), {command.key for command in world.got}
        assert all(command.key in ends for command in world.commands), seed
        for key, end in ends.items():
            if end.reason == "cancelled" and not end.in_doubt:
                assert key not in got, seed
                cancelled[any(one.key == key and one.status is Status.ACCEPTED for one in world.outcomes)] += 1
    assert min(cancelled[True], cancelled[False]) > 5, "both the core and the edge have cancelled commands"
