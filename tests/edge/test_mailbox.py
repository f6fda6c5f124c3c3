"""Tests an edge's mailbox against a bridge's ledger without I/O, with lost, late and duplicated messages, power cuts
and backups.
"""

import json
import sys
from collections import Counter
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.edge.mailbox_world import DEVICES, World
from tidegate_bridge.commands.ledger import CommandLedger
from tidegate_edge.commands import mailbox
from tidegate_wire.uplink.commands import COMMANDS_STREAM, MESSAGE_BYTES_MAX, Command, Status
from tidegate_wire.uplink.json_fields import UplinkMessageError


def live(seed, faults):
    with closing(World(seed)) as world:
        steps = ["edge", "bridge", "reply", "device"] * 10 + ["send", "ring", "doze"] * 3 + ["back_up", *faults]
        for _ in range(400):
            getattr(world, world.chance.choice(steps))()
        ends = world.heal()
    counts = Counter(command.key for command in world.got)
    assert all(command.key in ends for command in world.commands), seed
    assert world.box.waiting == 0, seed
    may_forget = bool({"restore_edge", "full_disk"} & set(faults))
    may_repeat = bool(set(faults) - {"restore_core"})
    assert all(counts[one.key] == 1 for one in world.got if one.once or not may_repeat), seed
    for device in DEVICES:
        order = [int(command.id) for command in world.got if command.device == device]
        order = list(dict.fromkeys(order)) if may_forget else order
        assert order == sorted(order), seed
    for key, end in ends.items():
        command = world.commands[int(end.id)]
        if end.device == "*" or end.in_doubt:
            continue
        assert counts[key] or not end.ok, (seed, end)
        assert end.ok or command.expires_s == 2, (seed, end)
        if "restore_core" not in faults and (command.once or not may_forget):
            assert end.ok or not counts[key], (seed, end)


FAULTS = [
    (),
    ("power_cut", "lost_puback"),
    ("power_cut", "restore_edge"),
    ("restore_core",),
    ("power_cut", "full_disk"),
]


@pytest.mark.slow
@pytest.mark.parametrize("faults", FAULTS, ids="+".join)
def test_every_command_ends_truthfully_in_order_and_is_not_doubled_where_it_must_not(faults):
    for seed in (*range(8), 16, 52):
        live(seed, faults)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_core_and_edge_from_backups_double_nothing_that_must_not_be(seed):
    with closing(World(seed)) as world:
        steps = ["edge", "bridge", "reply", "device"] * 10 + ["send", "ring", "doze"] * 3
        for turn in range(600):
            getattr(world, world.chance.choice(steps))()
            if turn % 200 == 50:
                world.back_up()
            elif turn % 200 == 150:
                world.restore_core()
                world.restore_edge()
        world.send(device="a", once=True, expires_s=900)
        ends = world.heal()
    once = [command.key for command in world.got if command.once]
    assert len(once) == len(set(once))
    assert all(command.key in ends for command in world.commands)
    assert ends[world.commands[-1].key].ok


def test_a_sleeping_device_leaves_room_for_the_others_and_old_ends_leave_the_disk(monkeypatch):
    monkeypatch.setattr(mailbox, "WAITING_MAX", 6)
    monkeypatch.setattr(mailbox, "REMEMBERED_MAX", 2)
    with closing(World()) as world:
        for device in "aaaabbbc":
            world.send(device=device, expires_s=900)
        world.settle()
        assert {key for key, end in world.heal().items() if not end.ok} == {("3", "a"), ("7", "c")}
        assert sum(map(bool, (world.disk | world.box.take_changes()).values())) == 2


def test_a_stopping_edge_delivers_what_it_has_claimed_and_leaves_the_rest_to_the_next_start():
    with closing(World()) as world:
        world.awake = {"a"}
        for device in "aab":
            world.send(device=device, once=True, answer=False, expires_s=900)
        world.ring()
        for step in (world.edge, world.bridge, world.reply, world.edge):
            step()
        assert (world.box.counts[Status.CLAIMED], world.box.is_delivering, world.got) == (1, True, [])
        world.box.is_stopping = True
        world.awake.add("b")
        world.box.look_at("b")
        world.settle()
        assert (world.box.is_delivering, [command.id for command in world.got]) == (False, ["0"])
        world.power_cut()
        assert [end.status for end in world.heal().values()] == [Status.DELIVERED] * 3
        assert len(world.got) == 3


def test_a_garbled_command_is_fetched_again():
    with closing(World()) as world:
        world.send(device="a", expires_s=900, payload=b"open")
        world.settle()
        world.disk = dict.fromkeys(world.disk, b"")
        world.power_cut()
        world.heal()
        assert (world.damaged, [command.payload for command in world.got]) == (1, [b"open"])


@pytest.mark.parametrize("byte", [b"x", b'"', b"\0", b"\xff"])
def test_the_largest_payload_passes_down_and_up(byte):
    with closing(World(bytes_max=MESSAGE_BYTES_MAX)) as world:
        world.send(device="a", expires_s=900, answer=True, payload=byte * 65_536)
        assert world.heal()["0", "a"].answer == byte * 65_536


@pytest.mark.parametrize(
    ("field", "value"),
    [
        *(("expires_s", value) for value in (0, "1", True, None, float("inf"), 10**30)),
        *(("device", value) for value in (None, "a/#", "\0", "\ud800", "x" * 257)),
        *(("id", value) for value in ("", "a/b", 7)),
        ("edge", "*"),
        ("once", "yes"),
        ("payload", "\ud800"),
        ("payload_base64", "é"),
        ("channel", "another"),
    ],
    ids=lambda value: ascii(value)[:20],
)
def test_a_wrong_field_is_named(field, value):
    with pytest.raises(UplinkMessageError, match=field):
        Command.from_record(COMMANDS_STREAM, 0, 0, b"e", json.dumps({"device": "a", field: value}).encode())


def test_the_last_possible_timestamp_does_not_stop_the_ledger():
    with closing(CommandLedger()) as ledger:
        record = SimpleNamespace(offset=0, timestamp_ms=2**63 - 1, key=b"e", value=b'{"device": "a"}')
        assert ledger.add_command(COMMANDS_STREAM, record) == "e"
        assert ledger.expected_by_ms("e") == 0


def lines_run_for_a_command_to(devices):
    """How many lines of the mailbox run while a command to all devices is accepted, delivered and reported."""
    names, lines = [f"d{number}" for number in range(devices)], 0

    def trace(frame, _event, _argument):
        nonlocal lines
        lines += 1
        return trace if frame.f_code.co_filename == mailbox.__file__ else None

    with closing(World()) as world:
        world.awake, world.listeners = set(names), lambda command: [replace(command, device=name) for name in names]
        world.send(device="*", once=False, answer=False, expires_s=900)
        world.disk, world.is_disk_full, before = {}, True, sys.gettrace()
        sys.settrace(trace)
        try:
            world.settle()
        finally:
            sys.settrace(before)
        assert len(world.got) == devices
    return lines


def test_the_cost_of_a_command_to_all_devices_grows_linearly():
    assert lines_run_for_a_command_to(300) < 11 * lines_run_for_a_command_to(30)
