"""Persists the epoch and vote of every replica on a node, in the append-only file `votes`.

The file has a header followed by fixed-size slots, each either empty (zeros) or a record. It is allocated at full size,
so that a vote can be written on a full disk and a sync changes no file metadata. When no slot is free, the current
states are written to a new file that replaces the old one.

A crash can leave half-written records only in the last group of writes. A slot lies within one disk sector and ends
with a non-zero mark. So a slot without its mark is a torn write, and a complete slot with a wrong CRC is damage. Each
record stores its position in its group, which shows where the last group begins.
"""

import asyncio
import os
import struct
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final
from uuid import UUID

import structlog
from crc32c import crc32c

from tidegate_core.errors import PartitionClosed, StorageError, StorageFailed
from tidegate_core.log.files import replace_file, storage_error, write_all
from tidegate_core.log.reserve import Pool, using_reserve
from tidegate_core.raft.messages import ReplicaKey, VoteState
from tidegate_runtime.failures import detached
from tidegate_runtime.tasks import spawn
from tidegate_wire.identifiers import LeaderEpoch, NodeId

SLOT_BYTES: Final = 64
"""A divisor of every disk's sector size."""

SLOTS_MIN: Final = 4095
"""256 KiB with the header, which holds several elections of a thousand partitions between rewrites."""

SLOTS_PER_STATE_MIN: Final = 4
"""The slots that a new file gets for each state that it starts with. This bounds the cost of rewrites."""

_KIND: Final = b"TGVOTES1"
_HEAD: Final = struct.Struct("<8sIB")  # kind, slots, whether it replaces a damaged file
_RECORD: Final = struct.Struct("<B16siiiIx")  # type, topic id, partition, epoch, voted for, place in its group
_CRC: Final = struct.Struct("<I")
_CRC_AT: Final = SLOT_BYTES - 5
_MARK: Final = b"\xa5"
_EMPTY: Final = bytes(SLOT_BYTES)

_FORGOTTEN: Final = 1
_MAY_VOTE: Final = 2
_MAY_NOT_VOTE: Final = 3
_NOBODY: Final = -1

_logger = structlog.get_logger()

Change = tuple[ReplicaKey, VoteState | None]
"""A replica's new state; None if the replica is gone."""


class VoteStore:
    """Syncs votes to disk before they are sent. One sync covers all saves that arrived during the previous one.

    It belongs to the event loop's thread, but `open` may be called in another.
    """

    def __init__(self, journal: VoteJournal) -> None:
        self._journal = journal
        self._states = journal.states
        self._pending: list[tuple[Sequence[Change], asyncio.Future[None] | None]] = []
        self._writer: asyncio.Task[None] | None = None
        self._pool = ThreadPoolExecutor(1, thread_name_prefix="votes")
        self.is_damaged = journal.is_damaged
        """Whether votes may have been lost, so that no replica may trust its voting history.

        Every start reports the damage again until `settle_damage` is called.
        """
        self.failure: StorageError | None = None
        """The error that has stopped all further saves."""

    @classmethod
    def open(cls, path: Path, *, must_exist: bool) -> VoteStore:
        """Read the votes at `path`, creating the file if needed. Raise OSError if that fails.

        With `must_exist`, the node has taken part in elections, so a missing file counts as damage.
        """
        return cls(VoteJournal(path, must_exist=must_exist))

    def get(self, key: ReplicaKey) -> VoteState | None:
        """Return a replica's last saved state."""
        return self._states.get(key)

    async def save(self, states: Mapping[ReplicaKey, VoteState]) -> None:
        """Save the states, and return once they are on disk. Saves take effect in call order.

        Raises DiskFull or StorageError if a retry may work, StorageFailed if nothing can be saved any more, and
        PartitionClosed after `close`.
        """
        if self.failure is not None:
            raise detached(self.failure)
        saved: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._enqueue(tuple(states.items()), saved)
        await saved

    def forget_topics(self, topic_ids: Collection[UUID]) -> None:
        """Drop the votes of deleted topics, whose ids are never reused."""
        gone = tuple((key, None) for key in self._states if key.topic_id in topic_ids)
        if gone and self.failure is None:
            self._enqueue(gone, None)

    async def settle_damage(self) -> None:
        """Clear the damage flag, once every replica has saved that its votes may be lost.

        Raises DiskFull, StorageFailed or StorageError if the flag is still set on disk.
        """
        await self.save({})
        await asyncio.get_running_loop().run_in_executor(self._pool, self._journal.settle_damage)
        self.is_damaged = False

    async def close(self) -> None:
        """Finish the pending saves, and close the file."""
        if self.failure is None:
            self.failure = PartitionClosed("the vote file is closed")
        if self._writer is not None:
            await asyncio.wait([self._writer])
        await asyncio.to_thread(self._pool.shutdown)
        self._journal.close()

    def _enqueue(self, changes: Sequence[Change], saved: asyncio.Future[None] | None) -> None:
        self._pending.append((changes, saved))
        if self._writer is None:
            self._writer = spawn(self._write(), name="votes")

    async def _write(self) -> None:
        loop = asyncio.get_running_loop()
        while self._pending:
            group, self._pending = self._pending, []
            changes = [change for group_changes, _ in group for change in group_changes]
            error: StorageError | None = None
            try:
                await loop.run_in_executor(self._pool, self._journal.append, changes)
            except StorageFailed as failed:
                self.failure = error = failed
                group, self._pending = group + self._pending, []
            except StorageError as refused:
                error = refused
            self._states = self._journal.states
            for _, saved in group:
                if saved is None or saved.done():
                    continue
                if error is None:
                    saved.set_result(None)
                else:
                    saved.set_exception(error)
        self._writer = None


class VoteJournal:
    """Reads and writes the `votes` file. Only one thread may use it at a time."""

    def __init__(self, path: Path, *, must_exist: bool) -> None:
        """Read or create the file, and discard records that a crash left half written.

        With `must_exist`, a missing file counts as damage. Raises OSError if the file can't be read or written.
        """
        self._path = path
        self._descriptor = -1
        self.states: dict[ReplicaKey, VoteState] = {}
        """The latest state of each replica, from the records that could be read."""
        self.is_damaged = False
        """Whether records may be missing from this file or from one that it replaced."""
        self._free_slot = self._slots = 0
        """The slots before `_free_slot` are in use. If none is free, the file is rewritten first."""
        try:
            data = path.read_bytes()
        except FileNotFoundError:
            self.is_damaged, is_clean = must_exist, False
        else:
            is_clean = self._read(data)
        if self.is_damaged:
            _logger.error(
                "votes_damaged",
                path=str(path),
                hint="this node's vote counts only in unanimous elections until it has caught up",
            )
        if is_clean:
            self._descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        else:
            self._rewrite(self.states)

    def append(self, changes: Sequence[Change]) -> None:
        """Append and sync changes.

        Raises DiskFull or StorageError if nothing was written and a retry may work, and StorageFailed if the state of
        the file is unknown.
        """
        after = self.states.copy()
        for key, state in changes:
            if state is None:
                after.pop(key, None)
            else:
                after[key] = state
        if self._free_slot + len(changes) > self._slots:
            try:
                self._rewrite(after)
            except OSError as error:
                raise storage_error(error, f"{self._path} can't be written") from error
        else:
            self._write(_encode(changes))
            self._free_slot += len(changes)
        self.states = after

    def settle_damage(self) -> None:
        """Clear the damage flag on disk. Raise DiskFull, StorageError or StorageFailed if it is still set."""
        self.is_damaged = False
        try:
            self._rewrite(self.states)
        except OSError as error:
            raise storage_error(error, f"{self._path} can't be written") from error

    def close(self) -> None:
        """Close the file."""
        if self._descriptor >= 0:
            os.close(self._descriptor)
            self._descriptor = -1

    def _read(self, data: bytes) -> bool:
        """Load the states from the file's content, and return whether more can be appended to it."""
        slots = _read_head(data[:SLOT_BYTES])
        if slots is None or len(data) != (1 + slots[0]) * SLOT_BYTES:
            self.is_damaged = True
        else:
            self._slots, self.is_damaged = slots
        last_group = 0
        torn: list[int] = []
        for slot in range(len(data) // SLOT_BYTES - 1):
            record = data[(1 + slot) * SLOT_BYTES : (2 + slot) * SLOT_BYTES]
            if not record.endswith(_MARK):
                if record.endswith(b"\0"):
                    torn.append(slot)
                else:
                    self.is_damaged = True
            elif crc32c(record[:_CRC_AT]) != _CRC.unpack_from(record, _CRC_AT)[0]:
                self.is_damaged = True
            else:
                place = self._take(record)
                last_group = slot - place
                self._free_slot = slot + 1
        if any(slot < last_group for slot in torn):
            self.is_damaged = True  # a group that is followed by another had been synced
        is_tail_empty = not any(data[(1 + self._free_slot) * SLOT_BYTES :])
        return is_tail_empty and not self.is_damaged and not any(slot < self._free_slot for slot in torn)

    def _take(self, record: bytes) -> int:
        """Read one record into `states`; returns its place in its group."""
        kind, topic_id, partition, epoch, voted_for, place = _RECORD.unpack_from(record)
        key = ReplicaKey(UUID(bytes=topic_id), partition)
        if kind == _FORGOTTEN:
            self.states.pop(key, None)
        else:
            voter = None if voted_for == _NOBODY else NodeId(voted_for)
            self.states[key] = VoteState(LeaderEpoch(epoch), voter, kind == _MAY_VOTE)
        return int(place)

    def _write(self, records: bytes) -> None:
        try:
            write_all(self._descriptor, records, (1 + self._free_slot) * SLOT_BYTES)
        except OSError as error:
            self._slots = 0  # part of the write may be on disk, so force a rewrite
            raise storage_error(error, f"{self._path} can't be written") from error
        try:
            os.fdatasync(self._descriptor)
        except OSError as error:
            raise StorageFailed(
                f"{self._path} can't be synced: {error.strerror}",
                hint="check the kernel log for disk errors, then restart the core",
            ) from error

    def _rewrite(self, states: Mapping[ReplicaKey, VoteState]) -> None:
        """Write a new file. Until that succeeds, nothing is appended to the old one."""
        self._slots = 0
        slots = max(SLOTS_MIN, SLOTS_PER_STATE_MIN * len(states))
        head = _HEAD.pack(_KIND, slots, self.is_damaged)
        data = head.ljust(_CRC_AT, b"\0")
        data += _CRC.pack(crc32c(data)) + _MARK + _encode(list(states.items()))
        with using_reserve(self._path.parent, Pool.RECOVERY):
            replace_file(self._path, data.ljust((1 + slots) * SLOT_BYTES, b"\0"), durable=True)
        self.close()
        self._descriptor = os.open(self._path, os.O_RDWR | os.O_CLOEXEC)
        self._free_slot, self._slots = len(states), slots


def _read_head(head: bytes) -> tuple[int, bool] | None:
    """Return the slot count and the damage flag, or None if the header is invalid."""
    if len(head) < SLOT_BYTES or not head.endswith(_MARK):
        return None
    kind, slots, is_damaged = _HEAD.unpack_from(head)
    if kind != _KIND or crc32c(head[:_CRC_AT]) != _CRC.unpack_from(head, _CRC_AT)[0]:
        return None
    return slots, bool(is_damaged)


def _encode(changes: Sequence[Change]) -> bytes:
    """The records of one group."""
    parts: list[bytes] = []
    for place, (key, state) in enumerate(changes):
        kind, epoch, voted_for = _FORGOTTEN, 0, _NOBODY
        if state is not None:
            kind, epoch = _MAY_VOTE if state.may_vote else _MAY_NOT_VOTE, state.epoch
            voted_for = _NOBODY if state.voted_for is None else state.voted_for
        body = _RECORD.pack(kind, key.topic_id.bytes, key.partition, epoch, voted_for, place).ljust(_CRC_AT, b"\0")
        parts += body, _CRC.pack(crc32c(body)), _MARK
    return b"".join(parts)
