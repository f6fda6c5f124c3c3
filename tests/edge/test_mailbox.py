"""Tests an edge's mailbox against a bridge's ledger without I/O, with lost, late and duplicated messages, power cuts
and backups.
"""

import json
import sys
from collections import Counter
from contextlib import closing
from dataclasses import replace
from random import Random
from types import SimpleNamespace

import pytest

from tidegate_bridge.commands.ledger import CommandLedger
from tidegate_edge.commands import mailbox
from tidegate_wire.uplink.commands import COMMANDS_STREAM, MESSAGE_BYTES_MAX, Command, Poll, Reply, Status
from tidegate_wire.uplink.json_fields import UplinkMessageError

DEVICES = ("a", "b", "c")


class World:
    """Core, link, disk and devices; the mailbox's `Site`."""

    def __init__(self, seed=0, bytes_max=2_500):
        self.chance, self.bytes_max = Random(seed), bytes_max
        self.ledger = CommandLedger()
        self.now_ms = 1_000_000
        self.commands, self.outcomes, self.got, self.up, self.down = [], [], [], [], []
        self.disk, self.backup, self.core_backup = {}, {}, 0
        self.awake = set()
        self.is_disk_full = False
        self.power_cut()
        self.box.started_ms = 0

    def close(self):
        self.ledger.close()

    def refusal(self, _command):
        return ""

    def obstacle(self, command):
        return "" if command.device in self.awake else "asleep"

    def listeners(self, command):
        return [replace(command, device=device) for device in DEVICES]

    def send(self, **fields):
        pick = self.chance.choice
        usual = {"device": pick([*DEVICES, "*"]), "once": pick([False, True]), "answer": pick([False, False, True])}
        fields = usual | {"expires_s": pick([2, 900, 900])} | fields
        self.commands.append(Command(edge="e", id=str(len(self.commands)), time_ms=self.now_ms, **fields))
        self._read(self.commands[-1])

    def _read(self, command):
        record = SimpleNamespace(offset=0, timestamp_ms=command.time_ms, key=b"e", value=command.encode())
        self.ledger.add_command(COMMANDS_STREAM, record)

    def _write(self, outcomes):
        self.outcomes += outcomes
        for outcome in outcomes:
            self.ledger.add_outcome(outcome, self.now_ms)

    def ring(self):
        self._write(self.ledger.overdue(self.now_ms))
        if self.ledger.expected_by_ms("e") is not None:
            self.box.rung()

    def edge(self):
        self.box.now_ms = self.now_ms = self.now_ms + 100
        self.box.expire()
        self.handing += self.box.take_due(waits_for_core=self.chance.random() < 0.8)
        if self.poll is None and self.box.wants_poll:
            self.poll = self.box.poll(self.chance.randbytes(6).hex(), self.bytes_max)
        if self.box.is_urgent and not self.is_disk_full:
            self.disk = {number: row for number, row in (self.disk | self.box.take_changes()).items() if row}
        if self.poll is not None:
            self.up = [*self.up[-2:], self.poll.encode()]
            assert len(self.up[-1]) <= self.bytes_max

    def bridge(self):
        if self.up:
            poll = Poll.decode(self.up.pop(self.chance.randrange(len(self.up))))
            outcomes, commands = self.ledger.prepare("e", poll, self.now_ms)
            self._write(outcomes)
            self.down = [*self.down[-2:], self.ledger.reply("e", poll, commands, self.now_ms).encode()]
            assert len(self.down[-1]) <= self.bytes_max

    def reply(self):
        if self.down:
            reply = Reply.decode(self.down.pop(self.chance.randrange(len(self.down))))
            if self.poll is not None and reply.word == self.poll.word:
                self.box.replied(self.poll, reply)
                self.poll = None

    def device(self, status=Status.DELIVERED):
        if self.handing:
            command = self.handing.pop(0)
            self.got.append(command)
            self.box.handed(command, status)
            if command.answer and status:
                self.box.answered(command.key, command.payload)

    def lost_puback(self):
        self.device(None)

    def doze(self):
        device = self.chance.choice(DEVICES)
        self.awake ^= {device}
        self.box.look_at(device)

    def power_cut(self):
        self.box = mailbox.Mailbox(self, self.chance.randbytes(6).hex(), 1_000_000)
        self.box.started_ms = self.now_ms
        self.damaged = self.box.restore(sorted(self.disk.items()))
        self.poll, self.handing = None, []

    def full_disk(self):
        self.is_disk_full ^= True

    def back_up(self):
        self.backup, self.core_backup = self.disk, len(self.outcomes)

    def restore_edge(self):
        self.disk = self.chance.choice([self.backup, self.backup, {}])
        self.power_cut()

    def restore_core(self):
        self.close()
        self.ledger, kept, self.outcomes = CommandLedger(), self.outcomes[: self.core_backup], []
        self.ledger.restored_ms = self.now_ms = self.now_ms + 1
        self._write(kept)
        for command in self.commands:
            self._read(command)

    def settle(self):
        self.ring()
        for _ in range(2_000):
            self.edge()
            if self.poll is None and not self.handing:
                return
            while self.up or self.down or self.handing:
                self.bridge()
                self.reply()
                self.device()
        pytest.fail("the link never falls quiet")

    def heal(self):
        self.awake = set(DEVICES)
        for device in DEVICES:
            self.box.look_at(device)
        for pause_ms in (0, 10_000, 1_000_000):
            self.now_ms += pause_ms
            self.settle()
        return {outcome.key: outcome for outcome in reversed(self.outcomes) if outcome.final}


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
