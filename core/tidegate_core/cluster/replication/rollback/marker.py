"""Keeps the file `seal`, with which a starting node detects a rolled-back data directory (ADR 0023).

Raft assumes that a disk keeps what it acknowledged. A disk that was restored from a backup has lost records and votes,
and could help to elect a leader that lacks them. So the file records:

- the ctime of an empty file beside it (`seal.0` and `seal.1` in turn), which no program can copy;
- how much of each replicated log was committed and on this disk.

It also records the last feature level of each other node, which is needed while that node is down. It is rewritten
every few seconds while its content changes, and at shutdown. The format is JSON, version 1.
"""

import asyncio
import contextlib
import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final
from uuid import UUID

import structlog

from tidegate_core.cluster.replication.election.vote_store import VoteStore
from tidegate_core.cluster.replication.hosted_replica import Committed, HostedReplica
from tidegate_core.cluster.replication.transport.messages import FEATURE_LEVEL
from tidegate_core.errors import StorageError
from tidegate_core.log.files import replace_file, sync_directory
from tidegate_core.raft.messages import ReplicaKey
from tidegate_runtime.tasks import spawn
from tidegate_wire.identifiers import LeaderEpoch, NodeId, Offset

FORMAT_VERSION: Final = 1

DOUBT_POLL_S: Final = 0.1
"""How often to check whether all replicas have saved their restricted voting state. Needed only after a rollback."""

SEAL_INTERVAL_S: Final = 10.0
"""How often the file is rewritten while records are being committed. Each rewrite takes four syncs."""

_log = structlog.get_logger()


class RollbackMarker:
    """The `seal` file of one data directory. Only one thread may use it at a time."""

    def __init__(self, directory: Path) -> None:
        """Read the file. A directory without one is trusted, because it is new or has no replicated logs."""
        self._path = directory / "seal"
        self._turn = 0
        self.committed: dict[ReplicaKey, Committed] = {}
        self.feature_levels: dict[NodeId, int] = {}
        self.is_broken = False
        """Whether the directory's files are copies of unknown age, instead of those that the node wrote."""
        if not self._path.exists():
            return
        try:
            sealed = json.loads(self._path.read_bytes())
            self._turn = int(sealed["turn"]) % 2
            self.committed = {
                ReplicaKey(UUID(str(topic_id)), index): Committed(LeaderEpoch(int(epoch)), Offset(int(offset)))
                for topic_id, index, epoch, offset in sealed["committed"]
            }
            self.feature_levels = {NodeId(int(node)): int(level) for node, level in sealed["feature_levels"]}
            self.is_broken = changed_ns(self._mark(self._turn)) != sealed["changed_ns"]
        except OSError, ValueError, KeyError, TypeError:
            self.is_broken = True

    def renew(self, committed: Mapping[ReplicaKey, Committed], feature_levels: Mapping[NodeId, int]) -> None:
        """Rewrite the file atomically. On a crash or OSError, either the old or the new version remains."""
        turn = 1 - self._turn
        mark = self._mark(turn)
        mark.unlink(missing_ok=True)
        with mark.open("xb") as file:
            os.fsync(file.fileno())
        sync_directory(mark.parent)
        sealed = {
            "format_version": FORMAT_VERSION,
            "turn": turn,
            "changed_ns": changed_ns(mark),
            "committed": [[key.topic_id.hex, key.partition, *known] for key, known in committed.items()],
            "feature_levels": list(feature_levels.items()),
        }
        replace_file(self._path, json.dumps(sealed).encode(), durable=True)
        self._turn, self.committed, self.feature_levels = turn, dict(committed), dict(feature_levels)
        self.is_broken = False
        # otherwise an older `seal` that is copied over this one would be valid
        self._mark(1 - turn).unlink(missing_ok=True)

    def _mark(self, turn: int) -> Path:
        return self._path.with_suffix(f".{turn}")


class RollbackMarkerWriter:
    """Keeps the `seal` file up to date while the node runs. Owned by the replica manager."""

    def __init__(
        self, node_id: NodeId, seal: RollbackMarker, hosted: Mapping[ReplicaKey, HostedReplica], votes: VoteStore
    ) -> None:
        self.feature_levels = seal.feature_levels | {node_id: FEATURE_LEVEL}
        self._seal = seal
        self._hosted = hosted
        self._votes = votes
        self._is_due = asyncio.Event()
        self._is_closed = False
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start the updates. All replicas on disk must be hosted first."""
        self._task = spawn(self._run(), name="seal")

    async def close(self) -> None:
        """Write the file one last time."""
        self._is_closed = True
        self._is_due.set()
        if self._task is not None:
            await self._task

    def note_level(self, node: NodeId, level: int) -> None:
        """Record the feature level that a node has announced."""
        if self.feature_levels.get(node) != level:
            self.feature_levels[node] = level
            self._is_due.set()

    async def _run(self) -> None:
        # Wait until every replica has saved its restricted state, so that renewing the file forgets nothing.
        while not all(map(self._is_doubt_saved, self._hosted.values())):
            if self._is_closed:
                return
            await asyncio.sleep(DOUBT_POLL_S)
        try:
            if self._votes.is_damaged:
                await self._votes.settle_damage()
        except StorageError as error:
            _log.warning("damaged_votes_not_settled", error=str(error))
        await self._renew(even_unchanged=True)
        while not self._is_closed or self._is_due.is_set():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(SEAL_INTERVAL_S):
                    await self._is_due.wait()
            self._is_due.clear()
            await self._renew()

    def _is_doubt_saved(self, hosted: HostedReplica) -> bool:
        saved = self._votes.get(hosted.key)
        return hosted.replica.may_vote or (saved is not None and not saved.may_vote)

    async def _renew(self, *, even_unchanged: bool = False) -> None:
        seal, levels = self._seal, dict(self.feature_levels)
        committed = {key: one.committed for key, one in self._hosted.items() if not one.partition.had_one_voter_only}
        is_changed = (committed, levels) != (seal.committed, seal.feature_levels)
        if seal.is_broken or (committed and (even_unchanged or is_changed)):
            try:
                await asyncio.to_thread(seal.renew, committed, levels)
            except OSError as error:
                _log.warning("seal_not_written", error=str(error))


def changed_ns(path: Path) -> int:
    """Return the file's ctime."""
    return path.stat().st_ctime_ns
