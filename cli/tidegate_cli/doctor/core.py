"""Whether the core answers, and every partition of it is led."""

from __future__ import annotations

import asyncio
import shlex
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from tidegate.damage import Damage, read_damage
from tidegate.kafka_admin import Allowed, ClusterInfo, KafkaAdmin
from tidegate.kafka_admin.errors import CoreUnreachable
from tidegate.kafka_admin.values import EARLIEST, LATEST, Place
from tidegate_cli.doctor.findings import EXIT_REFUSED, EXIT_SETTINGS, EXIT_UNREACHABLE, Finding, failed, ok, warning
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.kafka_client.rights import DESCRIBE_CLUSTER, Right, grant_hint, principal
from tidegate_wire.errors import IntegrityError, TidegateError
from tidegate_wire.uplink.event import BATCHES_STREAM, BRIDGES_STREAM, EDGES_STREAM, LOSS_STREAM, PRODUCERS_STREAM

PRODUCER_EXPIRATION: Final = "producer.id.expiration.ms"
PRODUCER_EXPIRATION_MS_MAX: Final = 2**31 - 1
"""What Apache Kafka takes at most: 24 days."""
PRODUCER_EXPIRATION_MS_MIN: Final = 7 * 24 * 60 * 60 * 1000
"""A week: edges are cut off for a weekend, and longer."""

_HUNG_UP: Final = "closed by the core"
_SHOWN_MAX: Final = 3
_READ, _WRITE, _DESCRIBE = 3, 4, 8
_BRIDGE_STREAMS: Final = (PRODUCERS_STREAM, EDGES_STREAM, BRIDGES_STREAM, BATCHES_STREAM, LOSS_STREAM)


@dataclass(frozen=True, slots=True, kw_only=True)
class LossReading:
    """Who would learn of it if an edge gave events up."""

    groups: tuple[str, ...]
    """Those that read the loss records now, or have committed an offset in them."""
    unread: int
    """Records that none of them has got to."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CoreReach:
    """What the cluster says of itself."""

    core: str
    problem: str = ""
    """Why it does not answer; empty: it does."""
    remedy: str = ""
    """What to do about the problem, if its cause is known."""
    took_ms: float = 0.0
    cluster: ClusterInfo | None = None
    silent_nodes: Mapping[int, str] | None = None
    """Nodes that the cluster names and that do not answer here, each with why."""
    allowed: Allowed | None = None
    """What ACLs let us do."""
    part: str | None = None
    login: Login = field(default_factory=Login)
    producer_expiration_ms: int | None = None
    """After how long without a batch a producer is forgotten; None: the cluster has no such setting."""
    damage: tuple[Damage, ...] = ()
    losses: LossReading | None = None
    """None: there is no such stream yet, or we may not ask."""


async def measure_core(core: str, login: Login | None = None, *, part: str | None = None) -> CoreReach:
    """Ask for versions and metadata, what a part may do, and then each node that is named."""
    began_s = time.monotonic()
    async with KafkaAdmin(core, login=login) as admin:
        try:
            cluster = await admin.describe_cluster()
        except CoreUnreachable as error:
            return CoreReach(core=core, problem=str(error), remedy=error.hint if error.is_diagnosed else "")
        took_ms = (time.monotonic() - began_s) * 1000
        nodes = list(cluster.nodes)
        answers = await asyncio.gather(*(admin.probe(node) for node in nodes), return_exceptions=True)
        allowed = await admin.allowed(_BRIDGE_STREAMS if part == "bridge" else ())
        expiration_ms = await _producer_expiration_ms(admin, nodes)
        heard = [node for node, answer in zip(nodes, answers, strict=True) if not isinstance(answer, BaseException)]
        damage = await read_damage(admin, heard)
        sees_all = len(heard) == len(nodes) and not cluster.missing_nodes and _DESCRIBE in allowed.cluster
        losses = await _loss_reading(admin, cluster) if sees_all and part != "bridge" else None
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
        part=part,
        login=login or Login(),
        producer_expiration_ms=expiration_ms,
        damage=tuple(damage),
        losses=losses,
    )


async def _loss_reading(admin: KafkaAdmin, cluster: ClusterInfo) -> LossReading | None:
    if LOSS_STREAM not in cluster.topics:
        return None
    places = {Place(LOSS_STREAM, part.partition) for part in cluster.topics[LOSS_STREAM].partitions}
    try:
        coordinators = {group.name: group.coordinator for group in await admin.list_groups()}
        groups, committed = await admin.describe_groups(coordinators), await admin.committed_offsets(coordinators)
        starts, ends = await admin.list_offsets(places, EARLIEST), await admin.list_offsets(places, LATEST)
    except TidegateError:
        return None
    readers = {name for name, offsets in committed.items() if places & offsets.keys()}
    readers |= {name for name, group in groups.items() for one in group.members if places & set(one.partitions)}
    unread = 0
    for place in starts.keys() & ends.keys():
        read_to = max([starts[place].offset, *(offsets.get(place, 0) for offsets in committed.values())])
        unread += max(0, ends[place].offset - read_to)
    return LossReading(groups=tuple(sorted(readers)), unread=unread)


async def _producer_expiration_ms(admin: KafkaAdmin, nodes: list[int]) -> int | None:
    for node in nodes:
        try:
            settings = await admin.describe_settings(node, PRODUCER_EXPIRATION)
        except TidegateError:  # the node is away, or we may not ask
            continue
        value = settings.get(PRODUCER_EXPIRATION, "")
        return int(value) if value.isdecimal() else None
    return None


def judge_core(reach: CoreReach) -> list[Finding]:
    """Whether a client could work with it."""
    check = f"core {reach.core}"
    cluster = reach.cluster
    if cluster is None and reach.problem.endswith(_HUNG_UP):
        words = "it takes the connection and ends it, as a node does that hears no majority of its cluster"
        remedy = (
            "if its log says node_cut_off, start the other nodes or repair their network; else check port and login"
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
    partitions = [(topic.name, part) for topic in cluster.topics.values() for part in topic.partitions]
    found = [ok(check, f"answers in {reach.took_ms:.0f} ms: nodes {', '.join(map(str, sorted(cluster.nodes)))}")]
    found += _judge_access(reach)
    found += _judge_damage(reach)
    found += _judge_losses(reach)
    if reach.silent_nodes:
        node, why = next(iter(reach.silent_nodes.items()))
        found.append(
            failed(
                "core nodes",
                f"{len(reach.silent_nodes)} of {len(cluster.nodes)} do not answer here; node {node}: {why}",
                "start them; or, if they run, set --advertise on them to what this machine can reach",
                EXIT_UNREACHABLE,
            )
        )
    if cluster.missing_nodes:
        missing = sorted(cluster.missing_nodes)
        found.append(
            failed(
                "core nodes",
                f"{len(missing)} with replicas are not there: {_some([f'node {node}' for node in missing])}",
                "start them; or `tidegate node drain N`, if they are gone for good",
                EXIT_UNREACHABLE,
            )
        )
    if cluster.controller is None:
        found.append(
            failed("controller", "the cluster has none just now", "start a majority of its nodes", EXIT_UNREACHABLE)
        )
    leaderless = [f"{name}[{part.partition}]" for name, part in partitions if part.leader is None]
    away = cluster.missing_nodes  # they have their line
    behind = [f"{name}[{part.partition}]" for name, part in partitions if {*part.replicas} - {*part.in_step, *away}]
    if leaderless:
        found.append(
            failed(
                "partitions",
                f"{len(leaderless)} of {len(partitions)} are led by nobody: {_some(leaderless)}",
                "start the nodes that hold them",
                EXIT_UNREACHABLE,
            )
        )
    elif behind:
        found.append(
            warning(
                "partitions",
                f"{len(partitions)}, all led; {len(behind)} with replicas that are not in step: {_some(behind)}",
                f"tidegate tui --core {shlex.quote(reach.core)} --screen cluster",
            )
        )
    elif not away:
        found.append(ok("partitions", f"{len(partitions)}, all led, all replicas in step"))
    if reach.producer_expiration_ms is not None and reach.producer_expiration_ms < PRODUCER_EXPIRATION_MS_MIN:
        hours = reach.producer_expiration_ms / 3_600_000
        found.append(
            warning(
                "producers",
                f"forgotten after {hours:.0f} hours: an edge cut off for longer may store its last batches twice",
                f"kafka-configs --bootstrap-server {shlex.quote(reach.core)} --alter --entity-type brokers "
                f"--entity-default --add-config {PRODUCER_EXPIRATION}={PRODUCER_EXPIRATION_MS_MAX}",
            )
        )
    return found


def _judge_losses(reach: CoreReach) -> list[Finding]:
    if reach.losses is None:
        return []
    groups, unread = _some(list(reach.losses.groups)), reach.losses.unread
    if groups and not unread:
        return [ok("losses", f"{LOSS_STREAM} is read by {groups}")]
    who = f"{LOSS_STREAM} is read by {groups}, but" if groups else f"no consumer group reads {LOSS_STREAM}:"
    what = f"{unread:,} loss records are unread" if unread else "no program would learn that an edge dropped events"
    look = f"tidegate tail {LOSS_STREAM} --core {shlex.quote(reach.core)} --from earliest"
    return [warning("losses", f"{who} {what}", f"{look}; have a program read it with a group (docs/how-to/sdk.md)")]


def _judge_damage(reach: CoreReach) -> list[Finding]:
    """One line, of the worst place. A bridge can run whatever the core has lost."""
    if not reach.damage:
        return []
    worst = max(reach.damage, key=lambda damage: (bool(damage.problem), damage.lost_records))
    others = len(reach.damage) - 1
    words = f"{worst}; {others} more damaged" if others else str(worst)
    then = "see" if worst.problem else f"remove {worst.path} there; see"
    remedy = f"check the disk of node {worst.node}, then {then} docs/how-to/damage.md"
    if worst.is_loss and reach.part != "bridge":
        return [failed("damage", words, remedy, IntegrityError.exit_code)]
    return [warning("damage", words, remedy)]


def _judge_access(reach: CoreReach) -> list[Finding]:
    """What a bridge needs, or else whoever looks at a cluster, and no ACL allows."""
    allowed, user = reach.allowed, f"User:{principal(reach.login)}"
    if allowed is None:
        return []
    grant = partial(grant_hint, reach.login, reach.core)
    if reach.part != "bridge":
        if _DESCRIBE in allowed.cluster:
            return []
        words = f"{user} may not describe the cluster: only streams that it may read count here"
        return [warning("access", words, grant(DESCRIBE_CLUSTER.options()))]
    found = []
    unwritable = [stream for stream, operations in allowed.topics.items() if _WRITE not in operations]
    if unwritable:
        words = f"{user} may not write {_some(unwritable)}"
        found.append(failed("access", words, grant(["--role", "bridge"]), EXIT_REFUSED))
    elif _READ not in allowed.topics.get(PRODUCERS_STREAM, {_READ}):
        words = f"{user} may not read {PRODUCERS_STREAM}"
        found.append(failed("access", words, grant(Right("read", (PRODUCERS_STREAM,)).options()), EXIT_REFUSED))
    return found


def judge_core_address(core: str, why: str) -> Finding:
    """What is no address at all."""
    return failed(f"core {core}", why, "--core HOST:PORT[,HOST:PORT...]", EXIT_SETTINGS)


def _some(names: list[str]) -> str:
    return ", ".join(names[:_SHOWN_MAX]) + (" ..." if len(names) > _SHOWN_MAX else "")
