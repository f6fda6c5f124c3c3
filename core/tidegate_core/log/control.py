"""Encodes the control records that replicas write into their logs. Clients never see them (`client_offsets`).

A control record's key holds its version and type. The types are Kafka's: 2 starts an epoch (LeaderChangeMessage,
KIP-595), and 6 sets the voters (KIP-853). The voters are stored as JSON, because Kafka's layout includes endpoints,
which the core keeps in its metadata.

The records may be deleted, so their content is also kept in two tables: `VoterSets` and `LeaderEpochs` (KIP-101).
"""

import json
import struct
from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from tidegate_core.errors import CorruptBatchRefused
from tidegate_core.log.leaps import Loss
from tidegate_wire.identifiers import LeaderEpoch, NodeId, Offset
from tidegate_wire.records import BatchError, RecordBatchBuilder, read_records

LEADER_CHANGE: Final = 2
VOTERS: Final = 6

_HIDDEN: Final = b"hidden-offsets"
_LOSS: Final = b"loss"
_KEY: Final = struct.Struct(">hh")
_LEADER: Final = struct.Struct(">hi")
_VOTER: Final = struct.Struct(">ib")

UNDEFINED: tuple[LeaderEpoch, Offset] = (LeaderEpoch(-1), Offset(-1))
"""Kafka's answer where no epoch is known."""


@dataclass(frozen=True, slots=True)
class ControlRecord:
    """The key and value of a control record."""

    key: bytes
    value: bytes

    def to_batch(self, now_ms: int, hidden: int = 0, loss: Loss | None = None) -> bytearray:
        """Return an unstamped batch of this record. After it, client offsets are `hidden` less than log offsets."""
        builder = RecordBatchBuilder(is_control=True)
        headers = [(_HIDDEN, b"%d" % hidden)] if hidden else []
        if loss is not None:
            headers.append((_LOSS, json.dumps({"time_ms": loss.time_ms, "backup_ms": loss.backup_ms}).encode()))
        builder.append(now_ms, self.key, self.value, headers)
        return bytearray(builder.build())


def leader_change(leader: NodeId, voters: Sequence[NodeId]) -> ControlRecord:
    """Return the record that starts the epoch of `leader`."""
    listed = b"".join((bytes([len(voters) + 1]), *(_VOTER.pack(voter, 0) for voter in voters)))
    return ControlRecord(_KEY.pack(0, LEADER_CHANGE), _LEADER.pack(0, leader) + listed + b"\x01\x00")


def voters_record(voters: Sequence[NodeId]) -> ControlRecord:
    """Return the record that sets the voters, with the preferred leader first."""
    return ControlRecord(_KEY.pack(0, VOTERS), json.dumps({"voters": list(voters)}).encode())


def begins_epoch(batch: bytes | memoryview) -> bool:
    """Return whether a control batch starts an epoch. Raise CorruptBatchRefused if it is unreadable.

    Only such a batch, or the first in a log, may have a higher epoch than the batch before it.
    """
    try:
        return any(_KEY.unpack_from(record.key or b"")[1] == LEADER_CHANGE for record in read_records(batch))
    except (BatchError, struct.error) as error:
        raise CorruptBatchRefused(f"a control record can't be read: {error!r}") from error


def read_hidden(batch: bytes | memoryview) -> int:
    """Return the number of offsets hidden after a control batch. Raise CorruptBatchRefused if it is unreadable."""
    try:
        return sum(int(dict(record.headers).get(_HIDDEN) or 0) for record in read_records(batch))
    except (BatchError, ValueError) as error:
        raise CorruptBatchRefused(f"a control record can't be read: {error!r}") from error


def read_loss(batch: bytes | memoryview) -> Loss | None:
    """Return why a control batch makes client offsets jump, or None. Raise CorruptBatchRefused if it is unreadable."""
    try:
        for record in read_records(batch):
            if text := dict(record.headers).get(_LOSS):
                fields = json.loads(text)
                return Loss(fields["time_ms"], fields["backup_ms"])
    except (BatchError, ValueError, KeyError, TypeError) as error:
        raise CorruptBatchRefused(f"a control record can't be read: {error!r}") from error
    return None


def read_voters(batch: bytes | memoryview) -> tuple[NodeId, ...] | None:
    """The voters that a control batch sets; None if it is about something else.

    Raises:
        CorruptBatchRefused: it can't be read.
    """
    try:
        for record in read_records(batch):
            if _KEY.unpack_from(record.key or b"")[1] == VOTERS:
                voters = tuple(NodeId(int(voter)) for voter in json.loads(record.value or b"")["voters"])
                break
        else:
            return None
    except (BatchError, ValueError, KeyError, TypeError, RecursionError, struct.error) as error:
        raise CorruptBatchRefused(f"a control record can't be read: {error!r}") from error
    if not voters or len(set(voters)) < len(voters):
        raise CorruptBatchRefused(f"a control record has an invalid list of voters: {voters}")
    return voters


class VoterSets:
    """The history of a partition's voters: its initial set, followed by the sets in its log."""

    __slots__ = ("_entries",)

    def __init__(self, entries: Sequence[tuple[int, Sequence[int]]] = ()) -> None:
        self._entries = [(offset, tuple(NodeId(voter) for voter in voters)) for offset, voters in entries]

    @property
    def entries(self) -> tuple[tuple[int, tuple[NodeId, ...]], ...]:
        """The voter sets by increasing offset. The initial set has offset -1."""
        return tuple(self._entries)

    @property
    def latest(self) -> tuple[int, tuple[NodeId, ...]]:
        """The newest voter set, and its offset."""
        return self._entries[-1]

    @property
    def former(self) -> tuple[NodeId, ...]:
        """The set before the newest, or an empty one if it is no longer known."""
        return self._entries[-2][1] if len(self._entries) > 1 else ()

    def at(self, offset: int) -> tuple[NodeId, ...]:
        """Return the voters of a log that ends at `offset`."""
        return next(
            voters for start, voters in reversed(self._entries) if start < offset or start == self._entries[0][0]
        )

    def __len__(self) -> int:
        return len(self._entries)

    def note(self, offset: int, voters: tuple[NodeId, ...]) -> None:
        """Record the voters set at `offset`. A set that is already known from a checkpoint is ignored."""
        if not self._entries or offset > self._entries[-1][0]:
            self._entries.append((offset, voters))

    def before(self, offset: int) -> VoterSets:
        """The sets of a log that ends at `offset`."""
        return VoterSets([*self._entries[:1], *(entry for entry in self._entries[1:] if entry[0] < offset)])

    def cut_start(self, offset: int) -> None:
        """Drop all sets before `offset` except the last, since truncation can't restore them."""
        while len(self._entries) > 1 and self._entries[1][0] < offset:
            del self._entries[0]


class LeaderEpochs:
    """Epochs and their start offsets, both growing."""

    __slots__ = ("_epochs", "_starts")

    def __init__(self, entries: Iterable[tuple[int, int]] = ()) -> None:
        self._epochs: list[LeaderEpoch] = []
        self._starts: list[Offset] = []
        for epoch, start in entries:
            self.note(LeaderEpoch(epoch), Offset(start))

    @property
    def entries(self) -> list[tuple[LeaderEpoch, Offset]]:
        """Each epoch and its first offset."""
        return list(zip(self._epochs, self._starts, strict=True))

    @property
    def latest(self) -> LeaderEpoch | None:
        """The epoch of the last batch, if there ever was one."""
        return self._epochs[-1] if self._epochs else None

    def note(self, epoch: LeaderEpoch, base_offset: Offset) -> None:
        """Record a batch of `epoch` at `base_offset`. This is cheap if the epoch has not changed."""
        if self._epochs and epoch <= self._epochs[-1]:
            return
        if epoch >= 0:
            self._epochs.append(epoch)
            self._starts.append(base_offset)

    def end_offset(self, epoch: LeaderEpoch, log_end_offset: Offset) -> tuple[LeaderEpoch, Offset]:
        """The largest epoch at or below `epoch`, and the first offset after it; `UNDEFINED` above the latest.

        An epoch older than all that are known ends where the first known one begins, as in Kafka; that may be before
        the log's start.
        """
        if not self._epochs or epoch > self._epochs[-1] or epoch < 0:
            return UNDEFINED
        at = bisect_right(self._epochs, epoch)
        if at == 0:
            return epoch, self._starts[0]
        return self._epochs[at - 1], self._starts[at] if at < len(self._starts) else log_end_offset

    def at(self, offset: Offset) -> LeaderEpoch | None:
        """Return the epoch of the batch at `offset`, or None before the first known epoch."""
        at = bisect_right(self._starts, offset) - 1
        return self._epochs[at] if at >= 0 else None

    def before(self, offset: Offset) -> LeaderEpochs:
        """Return the epochs of the batches before `offset`."""
        return LeaderEpochs((epoch, start) for epoch, start in self.entries if start < offset)

    def cut_start(self, offset: Offset) -> None:
        """Drop the epochs that end before `offset`, the new log start.

        The epoch of the batch just before it is kept, because a log that is truncated to its start ends in that epoch.
        """
        while len(self._starts) > 1 and self._starts[1] < offset:
            del self._starts[0], self._epochs[0]
