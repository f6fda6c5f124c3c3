"""Checks the core: whether its nodes answer, its partitions have leaders, and the client has enough permissions."""

import asyncio
import shlex
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from tidegate.damage import Damage, read_damage
from tidegate.kafka_admin import Allowed, ClusterInfo, KafkaAdmin
from tidegate.kafka_admin.access import list_acls
from tidegate.kafka_admin.errors import ApiMissing, CoreUnreachable
from tidegate.kafka_admin.jumps import read_spans
from tidegate.kafka_admin.streams import read_defaults
from tidegate.sink_report import CLIENT_ID
from tidegate_admin.cluster.stream_fix import expiration_remedy
from tidegate_admin.cluster.weakened_promises import some
from tidegate_admin.observe.doctor.findings import (
    EXIT_REFUSED,
    EXIT_SETTINGS,
    EXIT_UNREACHABLE,
    Finding,
    failed,
    ok,
    skipped,
    warning,
)
from tidegate_admin.observe.doctor.kafka_settings import KafkaSettings, judge_settings, measure_settings
from tidegate_admin.observe.state.disks.full import read_disk_state
from tidegate_admin.trust.readers.exclusions import REPAIR_HINT, excess_rights
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.kafka_client.rights import DESCRIBE_CLUSTER, Right, grant_hint, principal
from tidegate_runtime.kafka_client.topic_settings import PRODUCER_EXPIRATION, expiration_problem, number
from tidegate_values.event import StreamPartition
from tidegate_wire.errors import IntegrityError, TidegateError
from tidegate_wire.internal_streams import rights_of, streams_of
from tidegate_wire.kafka.acls import AclFilter
from tidegate_wire.kafka.disk_state import FULL_DISK_REMEDY, DiskState
from tidegate_wire.kafka.offset_jumps import count_offsets
from tidegate_wire.uplink.event import BATCHES_STREAM, BRIDGES_STREAM, EDGES_STREAM, LOSS_STREAM, PRODUCERS_STREAM
from tidegate_wire.uplink.status_report import WATCHES_STREAM

_NEW_LEADER_S: Final = 3.0
_READ, _WRITE, _DESCRIBE = 3, 4, 8
_BRIDGE_STREAMS: Final = (PRODUCERS_STREAM, EDGES_STREAM, BRIDGES_STREAM, BATCHES_STREAM, LOSS_STREAM)
_OWN_STREAMS: Final[Mapping[str | None, tuple[str, ...]]] = {
    "bridge": _BRIDGE_STREAMS,
    "sink-postgres": tuple(stream for _, stream in rights_of("completeness")),
    "alarms": tuple(dict.fromkeys(stream for _, stream in rights_of("alarms"))),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class LossReading:
    """Whether any consumer would notice that an edge dropped events."""

    groups: tuple[str, ...]
    """The consumer groups that are reading the loss records, or have committed an offset in them."""
    unread: int
    """The number of loss records that none of these groups has read."""
    sinks: tuple[str, ...] = ()
    """The groups of running PostgreSQL sinks. Such a sink reads the loss records outside its group."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CoreReach:
    """What was learned by querying the cluster."""

    core: str
    problem: str = ""
    """Why the cluster does not answer; empty if it does."""
    remedy: str = ""
    """What to do about the problem, if its cause is known."""
    has_hung_up: bool = False
    """Whether the problem is that a node accepted the connection and then closed it."""
    took_ms: float = 0.0
    cluster: ClusterInfo | None = None
    silent_nodes: Mapping[int, str] | None = None
    """The nodes that the cluster lists but that do not answer this machine, each with the reason."""
    allowed: Allowed | None = None
    """The operations that ACLs allow this client."""
    component: str | None = None
    login: Login = field(default_factory=Login)
    producer_expiration_ms: int | None = None
    """How long the cluster remembers an idle producer; None if it has no such setting."""
    settings: KafkaSettings | None = None
    """None on the built-in core, which has no unsafe settings."""
    damage: tuple[Damage, ...] = ()
    full_nodes: tuple[int, ...] = ()
    """The nodes that refuse events because their disks are full."""
    losses: LossReading | None = None
    """None if the stream of loss records does not exist yet, or the client may not query it."""
    excess_rights: tuple[str, ...] = ()
    """What readers may do only because an earlier version gave them a wildcard."""


async def measure_core(core: str, login: Login | None = None, *, component: str | None = None) -> CoreReach:
    """Fetch the cluster's metadata and the client's permissions, and probe each node that the cluster lists."""
    began_s = time.monotonic()
    async with KafkaAdmin(core, login=login) as admin:
        try:
            cluster = await admin.describe_cluster()
        except CoreUnreachable as error:
            remedy = error.hint if error.is_diagnosed else ""
            return CoreReach(core=core, problem=str(error), remedy=remedy, has_hung_up=error.has_hung_up)
        took_ms = (time.monotonic() - began_s) * 1000
        cluster = await _with_new_leaders(admin, cluster)
        nodes = list(cluster.nodes)
        answers = await asyncio.gather(*(admin.probe(node) for node in nodes), return_exceptions=True)
        allowed = await admin.allowed(_OWN_STREAMS.get(component, ()))
        expiration_ms = settings = None
        with suppress(CoreUnreachable, ApiMissing):  # nodes that do not answer are reported below
            if not await admin.is_built_in_core():
                expiration_ms = number(await read_defaults(admin), PRODUCER_EXPIRATION)
                settings = await measure_settings(
                    admin, is_bridge=component == "bridge", with_plan=component in (None, "bridge")
                )
        heard = [node for node, answer in zip(nodes, answers, strict=True) if not isinstance(answer, BaseException)]
        damage = await read_damage(admin, heard)
        full_nodes = [node for node in heard if await read_disk_state(admin, node) is not DiskState.OK]
        sees_all = len(heard) == len(nodes) and not cluster.missing_nodes and _DESCRIBE in allowed.cluster
        losses = await _loss_reading(admin, cluster) if sees_all and component not in ("bridge", "alarms") else None
        acls = []
        if sees_all and component != "bridge":
            with suppress(TidegateError):  # the cluster has no ACLs
                acls = await list_acls(admin, AclFilter())
    silent = {}
    for node, answer in zip(nodes, answers, strict=True):
        if isinstance(answer, CoreUnreachable):
            silent[node] = str(answer)
        elif isinstance(answer, BaseException):
            raise answer
    return CoreReach(
        core=core,
        took_ms=took_ms,
        cluster=cluster,
        silent_nodes=silent,
        allowed=allowed,
        component=component,
        login=login or Login(),
        producer_expiration_ms=expiration_ms,
        settings=settings,
        damage=tuple(damage),
        full_nodes=tuple(full_nodes),
        losses=losses,
        excess_rights=tuple(excess_rights(acls)),
    )


async def _with_new_leaders(admin: KafkaAdmin, cluster: ClusterInfo) -> ClusterInfo:
    """Ask again for a moment if a partition has no leader although its nodes run, as while a bridge creates it."""
    with suppress(TimeoutError, CoreUnreachable):
        async with asyncio.timeout(_NEW_LEADER_S):
            while not cluster.missing_nodes and any(
                partition.leader is None for topic in cluster.topics.values() for partition in topic.partitions
            ):
                await asyncio.sleep(0.2)
                cluster = await admin.describe_cluster()
    return cluster


async def _loss_reading(admin: KafkaAdmin, cluster: ClusterInfo) -> LossReading | None:
    if LOSS_STREAM not in cluster.topics:
        return None
    partitions = {
        StreamPartition(LOSS_STREAM, partition.partition) for partition in cluster.topics[LOSS_STREAM].partitions
    }
    try:
        coordinators = {group.name: group.coordinator for group in await admin.list_groups()}
        groups, committed = await admin.describe_groups(coordinators), await admin.committed_offsets(coordinators)
        starts, ends, jumps = await read_spans(admin, list(partitions))
    except TidegateError:
        return None
    readers = {name for name, offsets in committed.items() if partitions & offsets.keys()}
    readers |= {name for name, group in groups.items() for one in group.members if partitions & set(one.partitions)}
    unread = 0
    for stream_partition in starts.keys() & ends.keys():
        read_to = max([starts[stream_partition], *(offsets.get(stream_partition, 0) for offsets in committed.values())])
        unread += count_offsets(jumps[stream_partition], read_to, ends[stream_partition])
    sinks = sorted(name for name, group in groups.items() if group.members and f"{CLIENT_ID}-postgres-" in name)
    return LossReading(groups=tuple(sorted(readers)), unread=unread, sinks=tuple(sinks))


def judge_core(reach: CoreReach) -> list[Finding]:
    """Turn what was learned about the cluster into findings."""
    check = f"core {reach.core}"
    cluster = reach.cluster
    if cluster is None and reach.has_hung_up:
        words = (
            "the node accepts the connection and then closes it; it may have lost contact with a majority of the"
            " cluster"
        )
        remedy = (
            "if its log has node_cut_off, start the other nodes or repair their network; otherwise check the"
            " port and the login"
        )
        return [failed(check, words, remedy, EXIT_UNREACHABLE)]
    if cluster is None:
        return [
            failed(
                check,
                reach.problem,
                reach.remedy or "is it running, and is the port right? tidegate core --listen HOST:PORT --data-dir DIR",
                EXIT_UNREACHABLE,
            )
        ]
    partitions = [(topic.name, partition) for topic in cluster.topics.values() for partition in topic.partitions]
    found = [ok(check, f"answers in {reach.took_ms:.0f} ms: nodes {', '.join(map(str, sorted(cluster.nodes)))}")]
    found += _judge_access(reach)
    found += [warning("readers", problem, REPAIR_HINT) for problem in reach.excess_rights]
    found += [
        warning("core disk", f"the disk of node {node} is full, so the node refuses events", FULL_DISK_REMEDY)
        for node in reach.full_nodes
    ]
    found += _judge_damage(reach)
    found += _judge_losses(reach)
    if reach.silent_nodes:
        node, why = next(iter(reach.silent_nodes.items()))
        found.append(
            failed(
                "core nodes",
                f"{len(reach.silent_nodes)} of {len(cluster.nodes)} do not answer this machine; node {node}: {why}",
                "start them; if they are running, set their --advertise to an address that this machine can reach",
                EXIT_UNREACHABLE,
            )
        )
    if cluster.missing_nodes:
        missing = sorted(cluster.missing_nodes)
        found.append(
            failed(
                "core nodes",
                f"{len(missing)} with replicas are offline: {some([f'node {node}' for node in missing])}",
                "start them, or run `tidegate server remove N` if they are permanently gone",
                EXIT_UNREACHABLE,
            )
        )
    if cluster.controller is None:
        found.append(
            failed("controller", "the cluster has no controller", "start a majority of its nodes", EXIT_UNREACHABLE)
        )
    leaderless = [f"{name}[{partition.partition}]" for name, partition in partitions if partition.leader is None]
    away = cluster.missing_nodes  # already reported above
    behind = [
        f"{name}[{partition.partition}]"
        for name, partition in partitions
        if {*partition.replicas} - {*partition.in_sync, *away}
    ]
    if leaderless:
        found.append(
            failed(
                "partitions",
                f"{len(leaderless)} of {len(partitions)} have no leader: {some(leaderless)}",
                "start the nodes that hold them",
                EXIT_UNREACHABLE,
            )
        )
    elif behind:
        found.append(
            warning(
                "partitions",
                f"{len(partitions)}, all with a leader; {len(behind)} have replicas that are out of sync:"
                f" {some(behind)}",
                f"tidegate tui --core {shlex.quote(reach.core)} --screen cluster",
            )
        )
    elif not away:
        found.append(ok("partitions", f"{len(partitions)}, all with a leader, all replicas in sync"))
    if problem := expiration_problem(reach.producer_expiration_ms):
        found.append(warning("producers", problem.text, expiration_remedy(reach.core)))
    if reach.settings is not None:
        found += judge_settings(reach.settings, reach.core, reach.login)
    return found


def _judge_losses(reach: CoreReach) -> list[Finding]:
    if reach.losses is None:
        return []
    groups, unread = some(list(reach.losses.groups)), reach.losses.unread
    if groups and not unread:
        return [ok("losses", f"{LOSS_STREAM} is read by {groups}")]
    if not groups and reach.losses.sinks:
        words = f"the PostgreSQL sink of group {some(list(reach.losses.sinks))} keeps no offset in {LOSS_STREAM}"
        return [skipped("losses", words, "its view readings_gaps lists the losses of the streams that it copies")]
    who = f"{LOSS_STREAM} is read by {groups}, but" if groups else f"no consumer group reads {LOSS_STREAM}:"
    what = f"{unread:,} loss records are unread" if unread else "no program would learn that an edge dropped events"
    look = f"tidegate tail {LOSS_STREAM} --core {shlex.quote(reach.core)} --from earliest"
    return [
        warning(
            "losses", f"{who} {what}", f"{look}; have a program read it with a group (`tidegate manual data/python`)"
        )
    ]


def _judge_damage(reach: CoreReach) -> list[Finding]:
    """Report the worst damage in one finding. For a bridge it is only a warning, because the bridge can still run."""
    if not reach.damage:
        return []
    worst = max(reach.damage, key=lambda damage: (bool(damage.problem), damage.lost_records))
    others = len(reach.damage) - 1
    words = f"{worst}; {others} more damaged" if others else str(worst)
    then = "see" if worst.problem else f"remove {worst.path} there; see"
    remedy = f"check the disk of node {worst.node}, then {then} `tidegate manual operate/disk-damage`"
    if worst.is_loss and reach.component != "bridge":
        return [failed("damage", words, remedy, IntegrityError.exit_code)]
    return [warning("damage", words, remedy)]


def _judge_access(reach: CoreReach) -> list[Finding]:
    """Report the permissions that the client lacks: those of a bridge, or else that of describing the cluster."""
    allowed, user = reach.allowed, f"User:{principal(reach.login)}"
    if allowed is None:
        return []
    grant = partial(grant_hint, reach.login, reach.core)
    if reach.component == "sink-postgres":
        return [
            warning("access", f"{user} may not {verb} {stream}, so {effect}", grant(Right(verb, (stream,)).options()))
            for stream, verb, operation, effect in (
                (EDGES_STREAM, "read", _READ, "the sink records no complete times and no dropped events"),
                (LOSS_STREAM, "read", _READ, "the sink's gaps lack the events that edges drop"),
                (WATCHES_STREAM, "write", _WRITE, "the complete times of idle edges lag by hours"),
            )
            if operation not in allowed.topics.get(stream, {operation})
        ]
    if reach.component == "alarms":
        needed = (("read", _READ, streams_of("alarms", "read")), ("write", _WRITE, streams_of("alarms", "write")))
        lacking = [] if _DESCRIBE in allowed.cluster else ["describe the cluster"]
        lacking += [
            f"{verb} {some(denied)}"
            for verb, operation, names in needed
            if (denied := [name for name in names if operation not in allowed.topics.get(name, {operation})])
        ]
        return [failed("access", f"{user} may not {one}", _role_hint(reach, "alarms"), EXIT_REFUSED) for one in lacking]
    if reach.component != "bridge":
        if _DESCRIBE in allowed.cluster or str(reach.component).startswith("sink-"):  # a sink needs only its streams
            return []
        words = f"{user} may not describe the cluster: only the streams that it may read were checked"
        return [warning("access", words, grant(DESCRIBE_CLUSTER.options()))]
    found = []
    unwritable = [stream for stream, operations in allowed.topics.items() if _WRITE not in operations]
    if unwritable:
        words = f"{user} may not write {some(unwritable)}"
        found.append(failed("access", words, _role_hint(reach, "bridge"), EXIT_REFUSED))
    elif _READ not in allowed.topics.get(PRODUCERS_STREAM, {_READ}):
        words = f"{user} may not read {PRODUCERS_STREAM}"
        found.append(failed("access", words, grant(Right("read", (PRODUCERS_STREAM,)).options()), EXIT_REFUSED))
    return found


def _role_hint(reach: CoreReach, role: str) -> str:
    """A role covers all topics, which is right only on the built-in core."""
    if reach.settings is None:
        return grant_hint(reach.login, reach.core, ["--role", role])
    command = shlex.join(["tidegate", "acl", "plan", f"{role}={principal(reach.login)}", "--core", reach.core])
    return f"give the cluster's administrator what this prints: {command}"


def judge_core_address(core: str, why: str) -> Finding:
    """Report that the core's address is malformed."""
    return failed(f"core {core}", why, "--core HOST:PORT[,HOST:PORT...]", EXIT_SETTINGS)
