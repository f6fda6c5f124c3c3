"""Connects an edge's mailbox to a bridge's ledger without I/O, over a link that loses and repeats messages."""

from dataclasses import replace
from random import Random
from types import SimpleNamespace

import pytest

from tidegate_bridge.commands.ledger import CommandLedger
from tidegate_edge.commands import mailbox
from tidegate_wire.uplink.commands import COMMANDS_STREAM, Command, Poll, Reply, Status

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
        return None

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
