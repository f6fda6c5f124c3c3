"""Keeps a bridge off a cluster that is not its gateway's (ADR 0043 and ADR 0057).

That is a cluster which the gateway has left, which `tidegate cluster move` is still filling, which has lost its data,
or which the gateway never had. It has an outdated site list and outdated commands, or none, and no consumer reads the
events that it would store.
"""

import asyncio
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import structlog

from tidegate_bridge.errors import CoreRefused, CoreUnreachable
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.internal_streams import StreamReader
from tidegate_bridge.settings import BridgeSettings
from tidegate_runtime.cluster_file import CLUSTER_FILE_NAME, RememberedCluster, in_state_directory
from tidegate_runtime.hints import as_root, restore_command
from tidegate_runtime.kafka_client.metadata import ClusterInfo
from tidegate_wire.errors import RefusedError, TidegateError
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.moves import MOVES_POLL_S, MOVES_STREAM, MoveRecord, Step
from tidegate_wire.uplink.event import BRIDGES_STREAM, EDGES_STREAM, PRODUCERS_STREAM

UNAUTHORIZED_POLL_S: Final = 600.0
"""A bridge whose ACLs hide the moves does not notice one. It asks rarely, because the cluster logs each denial."""

_MARKERS: Final = (BRIDGES_STREAM, EDGES_STREAM, PRODUCERS_STREAM)
"""Every bridge uses these topics. A cluster that has none of them any more was wiped."""

_log = structlog.get_logger()


def cluster_file(settings: BridgeSettings) -> Path | None:
    """Return where the bridge remembers its cluster: in a folder in which it keeps other state, if it has one."""
    if file := settings.cluster_file or in_state_directory("bridge"):
        return file
    if settings.core_nodes_file:
        return settings.core_nodes_file.with_name(CLUSTER_FILE_NAME)
    if (certificate := settings.tls_certificate) and certificate.parent.name == "bridge-tls":  # installed, run by hand
        return certificate.with_name(CLUSTER_FILE_NAME)
    return None


class ClusterFence:
    """Checks the cluster's id and moves. It sets the client's `before_use`, so nothing is written before that."""

    def __init__(self, client: KafkaClient, file: Path | None) -> None:
        """Without `file`, another cluster is only logged, because a restart would accept it. Raises `OSError`."""
        self._client = client
        self._file = file
        self._known = RememberedCluster.read(file) or RememberedCluster("")
        self._has_passed = False
        self._moves: list[MoveRecord] | None = []
        """None if ACLs hide them."""
        self._closed_by: RefusedError | None = None
        self._checking = asyncio.Lock()
        client.before_use = self._before_use

    async def until_closed(self) -> RefusedError:
        """Wait until the cluster is closed, and return the error with which the bridge exits."""
        clock_s, read_s = asyncio.get_running_loop().time, asyncio.get_running_loop().time()
        while self._closed_by is None:
            await asyncio.sleep(MOVES_POLL_S)
            if self._moves is not None or clock_s() - read_s >= UNAUTHORIZED_POLL_S:
                read_s = clock_s()
                with suppress(TidegateError):  # the produce path already logs that the core is offline
                    await self._check()
        return self._closed_by

    async def _before_use(self, cluster: ClusterInfo) -> None:
        """Check again before a topic is created, because all the others may be gone too."""
        lacks_topic = bool(self._known.topic_ids) and ErrorCode.unknown_topic_or_partition in cluster.errors.values()
        if not self._has_passed or cluster.cluster_id != self._known.cluster_id or lacks_topic:
            await self._check()
        if self._closed_by is not None:
            raise CoreUnreachable(str(self._closed_by))

    async def _check(self) -> None:
        async with self._checking:
            if self._closed_by is not None:
                return
            cluster_id = await self._read_moves()
            former = tuple(cluster for move in self._moves or () for cluster in move.former_clusters)
            self._client.former_clusters = None if self._moves is None else former
            if self._moves:
                last = self._moves[-1]
                self._client.inherited_restored_ms = last.restored_ms
                if last.closes(cluster_id):
                    is_finished = last.step is Step.FINISHED
                    remedy = "point this bridge at that cluster" if is_finished else "run `tidegate cluster move` again"
                    self._closed_by = RefusedError(
                        last.describe(), hint=f"{remedy}; see `tidegate manual operate/move`"
                    )
                    return
            await self._compare(RememberedCluster(cluster_id, await self._marker_ids()))

    async def _compare(self, found: RememberedCluster) -> None:
        if problem := self._problem(found):
            hint = (
                "check the bridge's core and client_properties, and that the cluster has its disks; if its data is "
                f"lost, restore it (the built-in core with `{restore_command()}`)"
            )
            # Without the right to read the moves, this may be a planned one.
            if self._file is None or (self._moves is None and found.cluster_id != self._known.cluster_id):
                _log.error("cluster_changed", reason=problem, hint=hint)
            else:
                hint += (
                    f"; to go on with this cluster, run `{as_root('tidegate server install --new-cluster')}` (on a "
                    f"bridge that was installed in another way, delete {self._file}), and the sites resend the events "
                    "that they still have"
                )
                await asyncio.to_thread(replace(self._known, refusal=f"{problem}\n{hint}").keep, self._file)
                self._closed_by = RefusedError(problem, hint=hint)
                return
        if found != self._known and self._file is not None:
            await asyncio.to_thread(found.keep, self._file)
        self._known, self._has_passed = found, True

    def _problem(self, found: RememberedCluster) -> str:
        known, moves = self._known, self._moves or ()
        if known.cluster_id not in ("", found.cluster_id):
            if any(
                known.cluster_id in (one.gateway, one.old_cluster, one.new_cluster, *one.earlier_clusters)
                for one in moves
            ):
                return ""
            return (
                f"the bridge's cluster was wiped or replaced: the bridge belongs to cluster {known.cluster_id}, but "
                f"has found cluster {found.cluster_id}, and no `tidegate cluster move` led there"
            )
        if known.topic_ids and not moves and set(known.topic_ids).isdisjoint(found.topic_ids):
            return f"the bridge's cluster was wiped: cluster {known.cluster_id} has lost the gateway's own topics"
        return ""

    async def _marker_ids(self) -> tuple[str, ...]:
        """The built-in core needs no markers, because it never uses a cluster id again."""
        if self._file is None or await self._client.is_built_in_core():
            return ()
        cluster = await self._client.describe_with_ids(_MARKERS)
        ids = tuple(sorted(one.topic_id for one in cluster.topics.values() if one.topic_id and one.partitions))
        if ids or all(cluster.error_of(name) is ErrorCode.unknown_topic_or_partition for name in _MARKERS):
            return ids
        return self._known.topic_ids  # they may be merely hidden

    async def _read_moves(self) -> str:
        """Read the moves, and return the id of the cluster."""
        cluster = await self._client.refresh([MOVES_STREAM])
        code = cluster.error_of(MOVES_STREAM)
        if code in (ErrorCode.topic_authorization_failed, ErrorCode.unknown_topic_or_partition):
            self._moves = None if code is ErrorCode.topic_authorization_failed else []
            return cluster.cluster_id
        if not self._client.partition_count(MOVES_STREAM):
            raise CoreUnreachable(f"topic {MOVES_STREAM}: {code.name}")
        reader = StreamReader(self._client, MOVES_STREAM)
        try:
            read = [MoveRecord.last_of([record.value]) async for records in reader.read_on() for record in records]
            self._moves = [one for one in read if one is not None]
        except CoreRefused as error:
            if error.code is not ErrorCode.topic_authorization_failed:
                raise
            self._moves = None
        return cluster.cluster_id
