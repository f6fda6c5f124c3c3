"""Gives a restored or rolled-back cluster the operators' changes that a command has left in a node's data directory.

The controller writes the users, ACLs and topics. Then each internal stream's leader appends the records that it lacks.
A starting node serves no client meanwhile, so no sink reads a resent event under an outdated mapping. See ADR 0056.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

import structlog

from tidegate_core.cluster.membership import Membership
from tidegate_core.cluster.metadata.later_records import RESTORED_RECORDS_NAME, decode_copy, encode_copy, lacking
from tidegate_core.cluster.metadata.record_merging import BATCH_BYTES, Change, batch_of, in_groups
from tidegate_core.cluster.metadata.restored import RESTORED_METADATA_NAME
from tidegate_core.cluster.replication.transport.messages import CatchUpRecords, Channel, Done, Refused
from tidegate_core.cluster.replication.transport.peers import PeerError, PeerNetwork
from tidegate_core.front.node import Node
from tidegate_core.protocol.error_codes import refusal_of
from tidegate_core.raft.messages import ReplicaKey

RECORDS_WAIT_S: Final = 45.0
"""If a stream has no leader for this long, the node serves clients, and keeps trying."""
_WATCH_INTERVAL_S: Final = 1.0
_RETRY_S: Final = 0.2
_SLOW_RETRY_S: Final = 5.0
_REQUEST_TIMEOUT_S: Final = 30.0
_REQUEST_BYTES: Final = 4 * 1024 * 1024

_log = structlog.get_logger()


class LaterChanges:
    """Owns the two files in one node's data directory."""

    def __init__(self, data_dir: Path, membership: Membership, network: PeerNetwork) -> None:
        self._metadata, self._records = data_dir / RESTORED_METADATA_NAME, data_dir / RESTORED_RECORDS_NAME
        self._membership, self._network = membership, network
        self._applying, self._appending = asyncio.Lock(), asyncio.Lock()
        self._may_serve = asyncio.Event()
        if not self.are_waiting:
            self._may_serve.set()

    @property
    def are_waiting(self) -> bool:
        """Whether there is a file to apply."""
        with suppress(OSError):  # other code reports a failed disk
            return self._metadata.exists() or self._records.exists()
        return False

    async def caught_up(self) -> None:
        """Wait until the node has its metadata, and the changes that were waiting when it started."""
        await self._membership.metadata_caught_up()
        await self._may_serve.wait()

    async def watch(self, node: Node) -> None:
        """Apply the files that `tidegate site sync --recover` gives a running node, until cancelled."""
        while True:
            await asyncio.sleep(_WATCH_INTERVAL_S)
            if self.are_waiting:
                await self.apply(node)

    async def apply(self, node: Node) -> None:
        """Apply the files, and delete them. Raises PartitionDamaged, ValueError or OSError if one is unusable."""
        async with self._applying:
            has_records = self._records.exists()  # that file is written second
            if self._metadata.exists():
                await self._membership.catch_up(self._metadata)
            if has_records:
                await self._membership.metadata_caught_up()
                await self._deliver(node, await asyncio.to_thread(lambda: decode_copy(self._records.read_bytes())))
                await asyncio.to_thread(self._records.unlink)
            self._may_serve.set()

    async def _deliver(self, node: Node, copy: dict[str, list[Change]]) -> None:
        clock_s = asyncio.get_running_loop().time
        deadline_s = clock_s() + RECORDS_WAIT_S
        while copy:
            is_late = clock_s() > deadline_s
            for stream in sorted(copy, reverse=True):  # the pages of accounts precede the records that name them
                obstacle = await self._send(node, stream, copy[stream])
                if obstacle and is_late:
                    _log.warning("later_records_not_restored", stream=stream, reason=obstacle)
                if not obstacle or (is_late and stream not in node.image.topics):
                    del copy[stream]
            if is_late:
                self._may_serve.set()
            if copy:
                await asyncio.sleep(_SLOW_RETRY_S if is_late else _RETRY_S)

    async def _send(self, node: Node, stream: str, changes: Sequence[Change]) -> str:
        """Give a stream's leader the records. Return why that has failed, or an empty text."""
        topic = node.image.topics.get(stream)
        if topic is None or (leadership := node.leaders.get(ReplicaKey(topic.topic_id, 0))) is None:
            return "the stream is missing, or has no leader"
        for group in in_groups(changes, _REQUEST_BYTES):
            message = CatchUpRecords(await asyncio.to_thread(encode_copy, {stream: group}))
            try:
                if leadership.leader != node.node_id:
                    await self._network.request(leadership.leader, Channel.FORWARD, message, _REQUEST_TIMEOUT_S)
                elif isinstance(answer := await self.answer(node, message), Refused):
                    return answer.reason or answer.error.name
            except PeerError as error:
                return repr(error)
        return ""

    async def answer(self, node: Node, message: CatchUpRecords) -> Done | Refused:
        """As the leader, append the records that are newer than the log's, and wait for their commit."""
        try:
            async with asyncio.timeout(_REQUEST_TIMEOUT_S), self._appending:
                for stream, changes in (await asyncio.to_thread(decode_copy, message.copy)).items():
                    partition = node.partition(stream, 0)
                    epoch = partition.leader_epoch
                    missing = await asyncio.to_thread(lacking, stream, changes, partition.log.directory)
                    for group in in_groups(missing, BATCH_BYTES):
                        partition.append_as_leader(batch_of(group, node.clock_ms()), node.clock_ms())
                    await partition.committed(partition.log_end_offset, epoch)
                    _log.info("later_records_restored", stream=stream, records=len(missing))
        except Exception as error:  # becomes the answer
            refusal = refusal_of(error)
            return Refused(refusal.code, refusal.message or str(error))
        return Done()
