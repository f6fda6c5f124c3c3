"""Tracks the commands that an edge has accepted: their delivery order, and the outcomes to report. No I/O.

The caller must write the result of `take_changes` to disk before it acts on the results of `take_due` and `poll`. A
device has one command in flight at a time, so a power cut leaves at most one in doubt.

An edge can't tell whether its disk was restored from a backup. So after a start it asks the core for the state of its
commands. A command with `once` is attempted only by the process whose claim reached the core first. If the core itself
was restored, that proves nothing about older commands, except those that were sent while this process ran.
"""

import heapq
import json
import sys
from collections import Counter, OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Any, Final, Protocol

from tidegate_wire.uplink.commands import (
    ALL,
    PAGE_BYTES,
    PAYLOAD_BYTES_MAX,
    Command,
    CommandRefusedError,
    Key,
    Outcome,
    Poll,
    Reply,
    Status,
)
from tidegate_wire.uplink.json_fields import to_json

WAITING_MAX: Final = 10_000
"""The most commands without a final outcome. One device may have half of them."""
REMEMBERED_MAX: Final = 5_000
"""The most finished commands that are remembered, in case a restored core sends them again."""
ENTRY_BYTES: Final = 600
"""The approximate size of a command on disk and in memory, without its payload and its texts."""
REMEMBERED_BYTES_MAX: Final = 4 * 1024 * 1024
DEVICE_ATTEMPTS_MAX: Final = 3
"""Some boards restart before they acknowledge a command, so each attempt may carry it out again."""
EDGE_ATTEMPTS_MAX: Final = 100
"""The limit for a command to the edge itself. A trial or an upgrade takes an attempt at each restart that it needs."""
CLOCK_SKEW_MS: Final = 60_000
"""The tolerance for a late reply, and for the difference between the clocks of core and bridge."""
_POLL_OVERHEAD_BYTES: Final = 200
_KNOWN_OVERHEAD_BYTES: Final = 24

IN_DOUBT: Final = "it may have been delivered, and must not be delivered twice"


class Site(Protocol):
    """What the mailbox needs to know about the site's devices and command rules."""

    def refusal(self, command: Command) -> CommandRefusedError | None:
        """Return why the command may not be delivered, or None if it may."""

    def obstacle(self, command: Command) -> str:
        """Return why the command can't be delivered now, or an empty string if it can."""

    def listeners(self, command: Command) -> list[Command]:
        """Expand a command to all devices into one command for each device that has subscribed."""


@dataclass(slots=True, eq=False)
class _Entry:
    number: int
    command: Command
    last: Outcome
    untold: list[Outcome] = field(default_factory=list)
    attempts: int = 0
    is_granted: bool = False
    """Whether the core has granted this process's claim. This is never stored on disk."""
    is_contested: bool = False
    """Whether the core already has a claim, perhaps from an earlier process."""
    is_on_disk: bool = False
    size_bytes: int = 0
    """What it counts for in the mailbox's budget."""

    @property
    def is_waiting(self) -> bool:
        return self.last.status in (Status.ACCEPTED, Status.CLAIMED)

    def encode(self) -> bytes:
        untold = [outcome.to_fields() for outcome in self.untold if outcome.status is not Status.CLAIMED]
        command, last = self.command.to_fields(), self.last.to_fields()
        return to_json({"command": command, "last": last, "untold": untold, "attempts": self.attempts})


@dataclass(slots=True)
class _CommandEntries:
    """The entries with one id: a command as it came and, if it is to all devices, one entry for each device.

    The set, called a family, is closed once all its entries have ended and the core has all their outcomes.
    """

    entries: dict[str, _Entry] = field(default_factory=dict)
    """The entries, by device."""
    open: int = 0
    """How many entries have not ended."""
    untold: int = 0
    """How many entries have outcomes that the core lacks."""


class Mailbox:
    """The commands at one edge. `claim` is a random token of this process. Set `now_ms` before each call.

    `bytes_max` limits the families that are not closed, including their entries that have ended. Answers may take as
    much again. The work of a step does not depend on how many other commands or devices there are.
    """

    def __init__(self, site: Site, claim: str, bytes_max: int) -> None:
        self.now_ms = 0
        self.started_ms = 0
        """When this mailbox began, by the clock of `now_ms`."""
        self.latest_ms = 0
        """The last time on disk; the true time is at least this."""
        self.counts: Counter[Status] = Counter()
        self.is_urgent = False
        """Whether the changes contain more than the fact that outcomes were reported to the core."""
        self.is_stopping = False
        """While this is set, no delivery begins, except that of a command that this process has already claimed."""
        self._site = site
        self._claim = claim
        self._bytes_max = bytes_max
        self._bytes = 0
        self._last_number = 0
        self._families: dict[str, _CommandEntries] = {}
        self._waiting = 0
        self._deadlines: list[tuple[int, int, Key]] = []
        """A heap of expiry, number and key. Commands that have ended are removed lazily."""
        self._queues: dict[str, OrderedDict[_Entry, None]] = {}
        self._closed: OrderedDict[str, tuple[int, int]] = OrderedDict()
        """Closed families, the oldest first, with their entries and bytes."""
        self._closed_entries = self._closed_bytes = 0
        # A plain dict would step over all its deleted keys to find the first one.
        self._untold: OrderedDict[_Entry, None] = OrderedDict()
        self._unasked: OrderedDict[Key, None] = OrderedDict()
        self._unsettled: set[_Entry] = set()
        """Outcomes that were unreported when the core was asked.

        Until they are reported, the core's count of open commands is meaningless.
        """
        self._busy: set[str] = set()
        self._to_look_at: dict[str, None] = {}
        self._held: dict[str, None] = {}
        """Devices whose next command waits until the core has been asked about it."""
        self._changes: dict[int, _Entry | None] = {}
        self._is_rung = False
        self._may_fetch_again = True
        self._again_after: str | None = None

    @property
    def waiting(self) -> int:
        """The number of commands without a final outcome."""
        return self._waiting

    @property
    def is_sure(self) -> bool:
        """Whether the core has reported the state of every command."""
        return not self._unasked

    @property
    def wants_poll(self) -> bool:
        """Whether there are outcomes to report, or questions for the core."""
        return bool(self._is_rung or self._untold or self._unasked)

    @property
    def is_delivering(self) -> bool:
        """Whether a stop would leave a command in doubt: a PUBACK is due, or a claimed command can be delivered."""
        firsts = (next(iter(queue)) for queue in self._queues.values())
        claimed = (entry.command for entry in firsts if entry.last.claim == self._claim)
        return bool(self._busy - {""}) or any(one.device and not self._site.obstacle(one) for one in claimed)

    # The disk

    def restore(self, rows: Iterable[tuple[int, bytes]]) -> int:
        """Load the stored rows, in the order of their numbers. Return how many rows were damaged."""
        for number, row in rows:
            self._last_number = number
            try:
                entry = _decode_entry(number, row)
            except ValueError, KeyError, TypeError:
                self._changes[number] = None
                continue
            self.now_ms = self.latest_ms = max(self.latest_ms, entry.last.time_ms)
            self._file(entry)
            self._weigh(entry)
            if not entry.last.final:
                self._unasked[entry.command.key] = None
        damaged = len(self._changes)
        for family in self._families.values():
            untold = [entry for entry in reversed(family.entries.values()) if entry.untold]
            self._untold.update(dict.fromkeys(untold))
            family.untold = len(untold)
        for name, family in list(self._families.items()):
            self._sum_up(family)  # its last open device may have been in a damaged row
            self._close_if_done(name)
        self._unsettled = set(self._untold)
        return damaged

    @property
    def has_changes(self) -> bool:
        """Whether `take_changes` has any."""
        return bool(self._changes)

    def take_changes(self) -> dict[int, bytes | None]:
        """Return the changed rows by number. None means that the row is deleted."""
        changes, self._changes, self.is_urgent = self._changes, {}, False
        for entry in filter(None, changes.values()):
            entry.is_on_disk = True
        return {number: None if entry is None else entry.encode() for number, entry in changes.items()}

    # The bridge

    def rung(self) -> None:
        """Note a bridge's notification that commands are waiting."""
        self._is_rung = self._may_fetch_again = True

    def poll(self, word: str, bytes_max: int) -> Poll:
        """Return the next poll, which must be resent until it has its reply."""
        self._is_rung = False
        room_bytes = min(PAGE_BYTES, bytes_max // 3)
        asks: list[Key] = []
        for key in self._unasked:
            asks.append(key)
            if (room_bytes := room_bytes - len(json.dumps(key)) - _KNOWN_OVERHEAD_BYTES) < 0:
                break
        outcomes: list[Outcome] = []
        for outcome in (outcome for entry in self._untold for outcome in entry.untold):
            size_bytes = len(outcome.encode()) + 1
            if (room_bytes := room_bytes - size_bytes) < 0 and (outcomes or asks):
                break
            fits = size_bytes <= bytes_max - _POLL_OVERHEAD_BYTES
            outcomes.append(outcome if fits else replace(outcome, answer=b"", reason="too large for the edge's broker"))
        return Poll(
            word=word, outcomes=tuple(outcomes), asks=tuple(asks), again_after=self._again_after, bytes_max=bytes_max
        )

    def replied(self, poll: Poll, reply: Reply) -> None:
        """Handle the reply to a poll, which confirms that the core has stored the poll's outcomes."""
        for name, device, status in reply.known:
            if (entry := self._entry(name, device)) is not None:
                self._learn(entry, status)
        for key in poll.asks:
            self._unasked.pop(key, None)
            self.look_at(key[1])
        for outcome in poll.outcomes:
            self._told(outcome, reply)
        if poll.asks and not self._unasked:
            self._unsettled = set(self._untold)
        if poll.again_after is not None:
            self._again_after, self._is_rung = reply.commands[-1].id if reply.commands else None, True
        elif self._unasked or self._unsettled:  # what may be missing here must not be overtaken
            return
        elif self._may_fetch_again and reply.held > len(self._families) - len(self._closed):
            self._again_after, self._is_rung, self._may_fetch_again = "", True, False
            return
        for command in reply.commands:
            if self._untold and self._bytes > 2 * self._bytes_max and poll.again_after is None:
                break  # even a refusal takes memory until it is reported; the bridge offers the rest again
            self._accept(command, was_lost=poll.again_after is not None)

    # The devices

    def look_at(self, device: str) -> bool:
        """Note that a device may have become ready. Return whether any command waits for it."""
        if device in self._queues:
            self._to_look_at[device] = None
        return device in self._queues

    def take_due(self, *, waits_for_core: bool) -> list[Command]:
        """Return the commands to deliver now. The caller must call `handed` or `not_handed` for each."""
        due: list[Command] = []
        if not waits_for_core:
            self._to_look_at.update(self._held)
            self._held.clear()
        while self._to_look_at:
            device, _ = self._to_look_at.popitem()
            if device in self._queues and device not in self._busy:
                entry = next(iter(self._queues[device]))
                if waits_for_core and entry.command.key in self._unasked:
                    self._held[device] = None
                elif (not self.is_stopping or entry.last.claim == self._claim) and self._may_attempt(entry):
                    entry.attempts += 1
                    self._busy.add(device)
                    self._change(entry)
                    due.append(entry.command)
        return due

    def handed(self, command: Command, status: Status | None, reason: str = "", code: str = "") -> None:
        """Record the result of a delivery attempt. None means that the result is unknown."""
        self._busy.discard(command.device)
        self.look_at(command.device)
        if status is not None and (entry := self._entry(*command.key)) is not None and entry.is_waiting:
            self._step(entry, status, reason=reason, code=code)

    def not_handed(self, command: Command) -> None:
        """Take back an attempt, because the device disconnected before the command was sent to it."""
        self.handed(command, None)
        if (entry := self._entry(*command.key)) is not None:
            entry.attempts -= 1
            self._change(entry)

    def answered(self, key: Key, answer: bytes) -> None:
        """Record a device's answer. The first answer counts, even if the command has already ended."""
        entry = self._entry(*key)
        if entry is None or not entry.attempts or entry.last.status is Status.ANSWERED:
            return
        if len(answer) > min(PAYLOAD_BYTES_MAX, 2 * self._bytes_max - self._bytes):
            self._step(
                entry, Status.ANSWERED, reason=f"the answer was omitted because {len(answer)} bytes is too large"
            )
        else:
            self._step(entry, Status.ANSWERED, answer=answer)

    def expire(self) -> None:
        """End the commands that have expired."""
        while self._deadlines and self._deadlines[0][0] <= self.now_ms:
            if (entry := self._open_entry(*heapq.heappop(self._deadlines)[1:])) and self._is_overdue(entry):
                self._expire(entry)

    # Internal steps

    def _entry(self, name: str, device: str) -> _Entry | None:
        family = self._families.get(name)
        return None if family is None else family.entries.get(device)

    def _open_entry(self, number: int, key: Key) -> _Entry | None:
        entry = self._entry(*key)
        return entry if entry is not None and entry.number == number and not entry.last.final else None

    def _accept(self, command: Command, *, was_lost: bool) -> None:
        if command.time_ms > self.now_ms + CLOCK_SKEW_MS:  # a sender's clock must not keep it waiting for years
            command = replace(command, time_ms=self.now_ms + CLOCK_SKEW_MS)
        if (family := self._families.get(command.id)) is not None:
            if (known := family.entries.get(command.device)) is None:
                self._step(self._add(command), Status.REFUSED, reason="another command had this id")
            elif not known.untold:
                self._tell_again(family)
            return
        if command.cancels is not None:
            self._cancel(command, self._families.get(command.cancels, _CommandEntries()))
            return
        refusal = self._site.refusal(command)
        members = self._site.listeners(command) if command.device == ALL and not refusal else []
        reason, code = (str(refusal), refusal.code) if refusal else (self._lack(command, members), "")
        entry = self._add(command)
        if reason:
            self._step(entry, Status.REFUSED, reason=reason, code=code, in_doubt=was_lost)
            return
        self._step(entry, Status.ACCEPTED)
        for one in (entry, *map(self._add, members)):
            if was_lost:
                one.attempts = int(not command.once and bool(command.device))  # with `once` the core knows
                self._unasked[one.command.key] = None

    def _cancel(self, cancellation: Command, family: _CommandEntries) -> None:
        """End the entries that still wait. This needs no rule, because a channel cancels only its own commands."""
        entries = [one for one in family.entries.values() if one.command.channel == cancellation.channel]
        # What the edge itself has begun, it finishes.
        waiting = [one for one in entries if one.is_waiting and (one.command.device or not one.attempts)]
        waiting = [one for one in waiting if one.command.device != ALL]
        doubts = [self._is_in_doubt(one) for one in waiting]
        for entry, in_doubt in zip(waiting, doubts, strict=True):
            self._step(entry, Status.REFUSED, reason=cancellation.cancelled_reason, in_doubt=in_doubt)
        if not waiting:
            state = "is being run" if entries and entries[0].is_waiting else "has already been delivered or has ended"
            reason = f"the command {state}" if entries else "the edge does not have the command"
            self._step(self._add(cancellation), Status.REFUSED, reason=reason)
            return
        devices = f" for {len(waiting)} of {len(entries) - 1} devices" if ALL in family.entries else ""
        answer = f"cancelled{devices}"
        if any(doubts):
            answer += ", but an earlier attempt may have delivered it"
        self._step(self._add(cancellation), Status.ANSWERED, answer=answer.encode())

    def _tell_again(self, family: _CommandEntries) -> None:
        for entry in reversed(family.entries.values()):
            if not entry.untold:
                self._tell(
                    entry, entry.command.outcome(Status.ACCEPTED, self.now_ms) if entry.is_waiting else entry.last
                )

    def _lack(self, command: Command, members: list[Command]) -> str:
        if command.device == ALL and not members:
            return "no device that it may command has subscribed"
        if len(self._queues.get(command.device, ())) >= WAITING_MAX // 2:
            return f"{WAITING_MAX // 2} commands wait for this device"
        size_bytes = sum(len(one.payload) + _bare_bytes(one) for one in (command, *members))
        if self._waiting + len(members) >= WAITING_MAX or self._bytes + size_bytes > self._bytes_max:
            return (
                f"the edge's command queue is full: it holds at most {WAITING_MAX} commands or {self._bytes_max} bytes"
            )
        return ""

    def _add(self, command: Command) -> _Entry:
        self._last_number += 1
        entry = _Entry(self._last_number, command, command.outcome(Status.ACCEPTED, self.now_ms))
        self._file(entry)
        self._change(entry)
        return entry

    def _file(self, entry: _Entry) -> None:
        name, device = entry.command.key
        family = self._families.setdefault(name, _CommandEntries())
        self._reopen(name)
        family.entries[device] = entry
        if not entry.last.final:
            family.open += 1
            self._waiting += 1
            if len(self._deadlines) > 2 * self._waiting + 100:
                self._deadlines = sorted(one for one in self._deadlines if self._open_entry(*one[1:]))
            heapq.heappush(self._deadlines, (entry.command.expires_ms, entry.number, (name, device)))
        if entry.is_waiting and device != ALL:
            self._queues.setdefault(device, OrderedDict())[entry] = None
            self.look_at(device)

    def _may_attempt(self, entry: _Entry) -> bool:
        command = entry.command
        if command.once and entry.attempts:
            self._step(entry, Status.REFUSED, reason=IN_DOUBT, in_doubt=True)
        elif self._is_overdue(entry):
            self._expire(entry)
        elif entry.attempts >= (DEVICE_ATTEMPTS_MAX if command.device else EDGE_ATTEMPTS_MAX):
            reason = f"none of {entry.attempts} attempts was acknowledged, but each may have been carried out"
            self._step(entry, Status.REFUSED, reason=reason, in_doubt=True)
        elif refusal := self._site.refusal(command):
            self._step(entry, Status.REFUSED, reason=str(refusal), code=refusal.code, in_doubt=self._is_in_doubt(entry))
        elif not self._site.obstacle(command):
            if entry.is_granted or not command.once:
                return True
            if entry.last.claim != self._claim:
                self._step(entry, Status.CLAIMED, claim=self._claim)
        return False

    def _is_in_doubt(self, entry: _Entry) -> bool:
        return entry.attempts > 0 or entry.is_contested or entry.command.key in self._unasked

    def _is_overdue(self, entry: _Entry) -> bool:
        """Whether an entry must expire now.

        A command to all devices ends with its last device, and a command that the edge itself has begun is finished.
        """
        command = entry.command
        return command.expires_ms <= self.now_ms and (command.device != ALL if command.device else not entry.attempts)

    def _expire(self, entry: _Entry) -> None:
        if not entry.is_waiting:
            reason = "it was delivered, and not answered"
        elif entry.attempts:
            reason = "the device did not acknowledge it"
        else:
            reason = self._site.obstacle(entry.command) or "it waited for the uplink or for earlier commands"
        self._step(entry, Status.EXPIRED, reason=reason, in_doubt=self._is_in_doubt(entry))

    def _learn(self, entry: _Entry, status: Status) -> None:
        """Adopt a state from the core that is later than the one on this disk."""
        if entry.last.final:
            return
        entry.is_contested |= status is Status.CLAIMED
        if status is not Status.CLAIMED and status is not entry.last.status:
            entry.attempts = max(entry.attempts, 1)
            self._step(entry, status, is_news=False)
        elif status is Status.CLAIMED and entry.is_waiting and entry.last.claim != self._claim:
            self._step(entry, Status.REFUSED, reason=IN_DOUBT, in_doubt=True)

    def _told(self, outcome: Outcome, reply: Reply) -> None:
        entry = self._entry(*outcome.key)
        assert entry is not None, "nothing untold is forgotten"
        del entry.untold[0]
        self._change(entry, is_urgent=False)
        if not entry.untold:
            del self._untold[entry]
            self._families[outcome.id].untold -= 1
            self._unsettled.discard(entry)
        if outcome.status is Status.CLAIMED and entry.is_waiting:
            may_be_forgotten = entry.command.time_ms < min(reply.restored_ms, self.started_ms + CLOCK_SKEW_MS)
            entry.is_granted = outcome.key in reply.granted and not may_be_forgotten
            self.look_at(outcome.device)
            if not entry.is_granted:
                self._step(entry, Status.REFUSED, reason=IN_DOUBT, in_doubt=True)
        self._close_if_done(outcome.id)

    def _step(self, entry: _Entry, status: Status, *, is_news: bool = True, **facts: Any) -> None:
        name, device = entry.command.key
        family, was_open = self._families[name], not entry.last.final
        self._reopen(name)
        entry.last = outcome = entry.command.outcome(status, self.now_ms, **facts)
        if len(outcome.answer) > ENTRY_BYTES // 2:
            entry.last = replace(outcome, answer=b"", reason="the answer is no longer kept")
        if not entry.is_waiting:
            entry.command = replace(entry.command, payload=b"")
            if (queue := self._queues.get(device)) and entry in queue:
                del queue[entry]
                if not queue:
                    del self._queues[device]
                    self._held.pop(device, None)
                self.look_at(device)
        if is_news:
            self.counts[status] += 1
            self._tell(entry, outcome)
        self._change(entry)
        if outcome.final:
            family.open -= was_open
            self._waiting -= was_open
            self._sum_up(family)
            self._close_if_done(name)

    def _sum_up(self, family: _CommandEntries) -> None:
        """Give a command to all devices the worst outcome of its devices."""
        whole = family.entries.get(ALL)
        if whole is None or whole.last.final or family.open > 1:
            return
        ends = [entry.last for entry in family.entries.values() if entry is not whole]
        if not ends:
            self._step(whole, Status.REFUSED, reason="its devices were lost from the edge's disk", in_doubt=True)
            return
        counts = Counter(end.status for end in ends)
        worst = min(counts, key=[Status.REFUSED, Status.EXPIRED, Status.DELIVERED, Status.ANSWERED].index)
        reason = ", ".join(f"{count} {status}" for status, count in sorted(counts.items()))
        self._step(whole, worst, reason=reason, in_doubt=any(end.in_doubt for end in ends))

    def _tell(self, entry: _Entry, outcome: Outcome) -> None:
        self._reopen(outcome.id)
        self._families[outcome.id].untold += not entry.untold
        entry.untold.append(outcome)
        self._untold[entry] = None
        if outcome.device == ALL:  # after its devices
            self._untold.move_to_end(entry)

    def _reopen(self, name: str) -> None:
        if name in self._closed:
            count, size_bytes = self._closed.pop(name)
            self._closed_entries -= count
            self._closed_bytes -= size_bytes
            self._bytes += size_bytes

    def _close_if_done(self, name: str) -> None:
        family = self._families.get(name)
        if family is None or name in self._closed or family.open or family.untold:
            return
        count, size_bytes = len(family.entries), sum(entry.size_bytes for entry in family.entries.values())
        self._closed[name] = count, size_bytes
        self._closed_entries += count
        self._closed_bytes += size_bytes
        self._bytes -= size_bytes
        bytes_max = min(REMEMBERED_BYTES_MAX, self._bytes_max)
        while (self._closed_entries > REMEMBERED_MAX or self._closed_bytes > bytes_max) and len(self._closed) > 1:
            self._forget_oldest()

    def _forget_oldest(self) -> None:
        name, (count, size_bytes) = self._closed.popitem(last=False)
        self._closed_entries -= count
        self._closed_bytes -= size_bytes
        for entry in self._families.pop(name).entries.values():
            if entry.is_on_disk:
                self._changes[entry.number] = None
            else:  # while the disk is full, the changes must not grow with every command
                del self._changes[entry.number]

    def _change(self, entry: _Entry, *, is_urgent: bool = True) -> None:
        self._changes[entry.number] = entry
        self.is_urgent |= is_urgent
        self._weigh(entry)

    def _weigh(self, entry: _Entry) -> None:
        size_bytes = _bare_bytes(entry.command) + len(entry.command.payload)
        size_bytes += sum(len(outcome.answer) for outcome in entry.untold)
        self._bytes += size_bytes - entry.size_bytes
        entry.size_bytes = size_bytes


def _bare_bytes(command: Command) -> int:
    """The size of a command without its payload and answers."""
    return ENTRY_BYTES + len(f"{command.id}{command.device}{command.topic}{command.sender}".encode())


def _decode_entry(number: int, row: bytes) -> _Entry:
    fields = json.loads(row, object_hook=_with_shared_texts)
    entry = _Entry(number, Command.from_fields(fields["command"]), Outcome.from_fields(fields["last"]), is_on_disk=True)
    entry.untold, entry.attempts = list(map(Outcome.from_fields, fields["untold"])), int(fields["attempts"])
    return entry


def _with_shared_texts(fields: dict[str, Any]) -> dict[str, Any]:
    """A command and its outcomes repeat the same texts. They share one copy, as they did before they were written."""
    return fields | {name: sys.intern(fields[name]) for name in fields.keys() & {"edge", "device", "id", "sender"}}
