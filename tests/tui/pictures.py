"""Provides snapshots for the screen tests: one plant on an ordinary morning, and the things that may go wrong
with it.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from tidegate.alarms import OPEN_ALARMS_STREAM, Alarm
from tidegate_admin.observe.state.model import (
    Alert,
    BridgeView,
    DeviceView,
    EdgeStreamView,
    EdgeView,
    Election,
    Freshness,
    GroupPartitionView,
    GroupView,
    Health,
    Hop,
    IntegrityRow,
    Link,
    LinkState,
    LossView,
    MemberView,
    NodeView,
    PartitionView,
    Snapshot,
    Source,
    StreamView,
)
from tidegate_admin.observe.state.open_alarms import AlarmTracker

NOW_MS: Final = 1_777_886_280_000
"""2026-05-04 09:18:00 UTC."""
CORE: Final = "127.0.0.1:9092"
MINUTE_MS: Final = 60_000
GIB: Final = 2**30
SITES: Final = ("bergen-1", "bergen-2", "drammen-1", "hamar-1", "oslo-1", "oslo-2", "oslo-3", "tromso-1")
KINDS: Final = ("pump", "valve", "meter", "boiler")


def now_ms() -> int:
    """The clock of these pictures."""
    return NOW_MS


def wave(level: float, swing: float, phase: float = 0.0, count: int = 120) -> tuple[float, ...]:
    """A rate that swells and ebbs: the same for the same arguments."""
    return tuple(
        max(0.0, level + swing * math.sin(phase + i / 9) + swing / 3 * math.sin(phase + i / 2.7)) for i in range(count)
    )


def edge(name: str, *, online: bool = True, backlog: int = 0, rate: float = 150.0) -> EdgeView:
    """An edge with four devices and two streams."""
    stored = 1_204_300 + sum(map(ord, name)) * 97
    devices = tuple(
        DeviceView(
            name=f"{name}/{kind}-{number}",
            edge=name,
            connected=online or number == 1,
            events=41_000 + 13 * number + len(kind),
            rate_per_s=rate / 4,
            last_event_time_ms=NOW_MS - 400 * number,
        )
        for number, kind in enumerate(KINDS, start=1)
    )
    return EdgeView(
        name=name,
        offline=not online,
        reported_at_ms=NOW_MS - 1_800 if online else NOW_MS - 4 * MINUTE_MS,
        offline_since_ms=None if online else NOW_MS - 4 * MINUTE_MS,
        started_at_ms=NOW_MS - 52 * 3600 * 1000,
        software="tidegate-edge 0.1.0",
        backlog_events=backlog,
        backlog_bytes=backlog * 140,
        backlog_bytes_max=8 * GIB,
        oldest_event_time_ms=NOW_MS - 4 * MINUTE_MS if backlog else None,
        rate_in_per_s=rate,
        rate_out_per_s=rate if online else 0.0,
        history_in=wave(rate, rate / 5, phase=len(name)),
        drain_estimate_s=None if not online else (backlog / 900 if backlog else 0.0),
        stored_events=stored,
        acknowledged_events=stored,
        committed_events=stored - backlog,
        disk_free_bytes=21 * GIB,
        disk_total_bytes=29 * GIB,
        log_bytes=48 * 2**20 + backlog * 140,
        devices_connected=4 if online else 1,
        devices_known=4,
        devices=devices,
        streams=(
            EdgeStreamView(stream="events", stored=stored, freed=stored - backlog),
            EdgeStreamView(stream="alarms", stored=412, freed=412),
        ),
        bridge="bridge-a",
        health=Health.DOWN if not online else (Health.WARNING if backlog > 1000 else Health.OK),
    )


def partition(stream: str, number: int, *, leader: int | None = None, end: int = 1_800_000) -> PartitionView:
    """A partition of three replicas, led in turn."""
    return PartitionView(
        stream=stream,
        partition=number,
        leader=number % 3 + 1 if leader is None else leader,
        leader_epoch=4,
        replicas=(1, 2, 3),
        in_sync=(1, 2, 3),
        log_start=0,
        high_watermark=end + 977 * number,
        size_bytes=(end + 977 * number) * 62,
        rate_per_s=98.0 + number,
    )


def stream(name: str, partitions: int, *, rate: float, end: int = 1_800_000, internal: bool = False) -> StreamView:
    """A stream with all replicas in step."""
    made = tuple(partition(name, number, end=end) for number in range(partitions))
    return StreamView(
        name=name,
        partitions=made,
        internal=internal or name.startswith("tidegate."),
        events=sum(one.high_watermark for one in made),
        size_bytes=sum(one.size_bytes or 0 for one in made),
        rate_per_s=rate,
        history=wave(rate, rate / 6, phase=partitions),
    )


def group(name: str, *, lag: int, lag_s: float, members: int, rate: float) -> GroupView:
    """A group that reads the twelve partitions of `events`."""
    own = tuple(
        MemberView(
            name=f"{name}-{number}-7f3c",
            client_id=f"{name}-{number}",
            host=f"10.4.0.{number}",
            partitions=tuple(("events", p) for p in range(12) if p % members == number - 1),
        )
        for number in range(1, members + 1)
    )
    return GroupView(
        name=name,
        state="Stable" if members else "Empty",
        coordinator=2,
        members=own,
        partitions=tuple(
            GroupPartitionView(
                stream="events",
                partition=number,
                committed=1_800_000 + 977 * number - lag // 12,
                high_watermark=1_800_000 + 977 * number,
                member=own[number % members].client_id if members else "",
            )
            for number in range(12)
        ),
        lag_events=lag,
        lag_s=lag_s,
        rate_per_s=rate,
        history=wave(rate, rate / 6, phase=lag),
        health=Health.OK if lag < 10_000 else Health.WARNING,
    )


def node(node_id: int, *, controller: bool = False, reachable: bool = True) -> NodeView:
    """A node of three."""
    return NodeView(
        node_id=node_id,
        address=f"10.4.0.1{node_id}:9092",
        reachable=reachable,
        is_controller=controller,
        leads=6 if reachable else 0,
        replicas=18,
        behind=0 if reachable else 18,
        disk_used_bytes=(3 + node_id) * GIB if reachable else None,
        disk_free_bytes=(90 - node_id) * GIB if reachable else None,
        disk_total_bytes=100 * GIB if reachable else None,
        answer_ms=1.0 + node_id / 5 if reachable else None,
        health=Health.OK if reachable else Health.DOWN,
    )


def integrity(one: EdgeView) -> IntegrityRow:
    """What is known of an edge's main stream."""
    stored, freed = one.streams[0].stored, one.streams[0].freed
    return IntegrityRow(
        edge=one.name,
        stream="events",
        acknowledged=stored,
        committed=freed,
        buffered=stored - freed,
        read=freed - 1_000_000,
        read_from=1_000_001,
        read_to=freed,
        gaps=0,
        doubles=0,
        out_of_order=0,
        lost=one.lost_events,
        health=one.health,
    )


def hops(edges: Sequence[EdgeView], rate: float, lag: int) -> tuple[Hop, ...]:
    """The five stations of the way."""
    online = sum(one.online for one in edges)
    backlog = sum(one.backlog_events for one in edges)
    down = online < len(edges)
    return (
        Hop(
            name="devices",
            health=Health.WARNING if down else Health.OK,
            count=4 * len(edges),
            count_ok=sum(one.devices_connected for one in edges),
            rate_per_s=rate,
            history=wave(rate, rate / 7),
        ),
        Hop(
            name="edges",
            health=Health.WARNING if down else Health.OK,
            count=len(edges),
            count_ok=online,
            rate_per_s=rate * online / max(1, len(edges)),
            history=wave(rate * 0.95, rate / 7, phase=0.3),
            buffered_events=backlog,
        ),
        Hop(
            name="bridges",
            health=Health.OK,
            count=2,
            count_ok=2,
            rate_per_s=rate * online / max(1, len(edges)),
            history=wave(rate * 0.95, rate / 7, phase=0.5),
            note="produce 1.2 ms",
        ),
        Hop(
            name="core",
            health=Health.OK,
            count=3,
            count_ok=3,
            rate_per_s=rate * online / max(1, len(edges)),
            history=wave(rate * 0.95, rate / 7, phase=0.6),
            note="controller 2",
        ),
        Hop(
            name="groups",
            health=Health.OK,
            count=3,
            count_ok=3,
            rate_per_s=rate * 2.1,
            history=wave(rate * 2.1, rate / 4, phase=0.9),
            buffered_events=lag,
        ),
    )


def healthy_picture() -> Snapshot:
    """All is well: eight edges, 1,200 events a second."""
    edges = tuple(edge(name) for name in SITES)
    return Snapshot(
        now_ms=NOW_MS,
        link=Link(core=CORE, state=LinkState.CONNECTED, since_ms=NOW_MS - 60 * MINUTE_MS, cluster_id="kQ3vZ1T0Sx2r"),
        freshness={
            source: Freshness(read_at_ms=NOW_MS - 300 - 200 * number) for number, source in enumerate(Source)
        },
        hops=hops(edges, 1_200.0, 1_560),
        edges=edges,
        complete_up_to_ms={one.name: one.oldest_event_time_ms or one.reported_at_ms for one in edges},
        bridges=(
            BridgeView(
                name="bridge-a", reported_at_ms=NOW_MS - 900, edges_online=5, rate_per_s=744.0, events=9_412_000,
                batches=61_300, batches_in_flight=3, produce_p50_ms=1.2, software="0.1.0", health=Health.OK,
            ),
            BridgeView(
                name="bridge-b", reported_at_ms=NOW_MS - 1_400, edges_online=3, rate_per_s=456.0, events=5_117_000,
                batches=38_900, batches_in_flight=1, produce_p50_ms=1.3, software="0.1.0", health=Health.OK,
            ),
        ),
        streams=(
            stream("alarms", 3, rate=1.2, end=4_200),
            stream("events", 12, rate=1_198.0),
            stream("tidegate.edges", 1, rate=1.6, end=9_000),
            stream("tidegate.losses", 1, rate=0.0, end=0),
            stream("__consumer_offsets", 3, rate=2.0, end=7_000, internal=True),
        ),
        groups=(
            group("archive", lag=0, lag_s=0.0, members=1, rate=1_190.0),
            group("billing", lag=480, lag_s=0.4, members=2, rate=1_197.0),
            group("dashboards", lag=1_080, lag_s=0.9, members=3, rate=1_210.0),
        ),
        nodes=(node(1), node(2, controller=True), node(3)),
        controller=2,
        elections=(
            Election(at_ms=NOW_MS - 34 * MINUTE_MS, stream="events", partition=4, epoch=4, leader=2, before=1),
            Election(at_ms=NOW_MS - 34 * MINUTE_MS, stream="events", partition=7, epoch=4, leader=2, before=1),
        ),
        integrity=tuple(integrity(one) for one in edges),
    )  # fmt: skip


def outage_picture() -> Snapshot:
    """Edge oslo-3 has been offline for four minutes, and one node is down."""
    well = healthy_picture()
    edges = tuple(
        edge(one.name, online=False, backlog=12_410)
        if one.name == "oslo-3"
        else edge(one.name, backlog=2_310)
        if one.name == "hamar-1"
        else one
        for one in well.edges
    )
    return replace(
        well,
        hops=hops(edges, 1_200.0, 1_560),
        edges=edges,
        complete_up_to_ms={one.name: one.oldest_event_time_ms or one.reported_at_ms for one in edges},
        integrity=tuple(integrity(one) for one in edges),
        alerts=(
            Alert(
                health=Health.DOWN,
                text="Edge oslo-3 has been offline since 09:14 UTC. It holds about 12,000 events.",
                subject="edge:oslo-3",
                since_ms=NOW_MS - 4 * MINUTE_MS,
            ),
            Alert(
                health=Health.WARNING,
                text="Edge hamar-1: its backlog of 2,310 events is not draining.",
                subject="edge:hamar-1",
                since_ms=NOW_MS - 20_000,
            ),
        ),
    )


def leader_died_picture() -> Snapshot:
    """Node 3 is gone: its partitions are led by others, and one has no leader yet."""
    well = healthy_picture()
    streams = tuple(
        replace(
            one,
            partitions=tuple(
                replace(
                    part,
                    leader=(None if part.partition == 2 and part.stream == "events" else 1)
                    if part.leader == 3
                    else part.leader,
                    in_sync=(1, 2),
                )
                for part in one.partitions
            ),
            health=Health.DOWN if one.name == "events" else Health.WARNING,
        )
        for one in well.streams
    )
    return replace(
        well,
        streams=streams,
        nodes=(node(1), node(2, controller=True), node(3, reachable=False)),
        hops=tuple(replace(hop, health=Health.WARNING, count_ok=2) if hop.name == "core" else hop for hop in well.hops),
        elections=(
            *well.elections,
            Election(at_ms=NOW_MS - 2_000, stream="events", partition=5, epoch=5, leader=1, before=3),
        ),
        alerts=(
            Alert(health=Health.DOWN, text="events-2 has no leader", subject="stream:events", since_ms=NOW_MS - 2_000),
            Alert(
                health=Health.DOWN,
                text="node 3 does not answer: connection refused",
                subject="node:3",
                since_ms=NOW_MS - 3_000,
            ),
        ),
    )


def lost_core_picture() -> Snapshot:
    """The core has not answered for 42 s; what is shown are the last values."""
    well = outage_picture()
    return replace(
        well,
        link=replace(
            well.link,
            state=LinkState.LOST,
            since_ms=NOW_MS - 42_000,
            reason="127.0.0.1:9092: connection refused",
        ),
        freshness={
            source: Freshness(
                read_at_ms=NOW_MS - 42_000, error="connection refused" if source is Source.CLUSTER else ""
            )
            for source in Source
        },
    )


def another_kafka_picture() -> Snapshot:
    """A Kafka cluster that Tidegate never wrote to."""
    well = healthy_picture()
    return replace(
        well,
        link=replace(well.link, missing_streams=("tidegate.edges", "tidegate.bridges", "tidegate.losses")),
        freshness={
            source: Freshness(read_at_ms=NOW_MS - 300)
            for source in (Source.CLUSTER, Source.STREAMS, Source.GROUPS, Source.DISKS)
        },
        hops=tuple(
            hop
            if hop.name in ("core", "groups")
            else Hop(name=hop.name, health=Health.UNKNOWN, count=0, count_ok=0, rate_per_s=0.0)
            for hop in well.hops
        ),
        edges=(),
        bridges=(),
        streams=tuple(one for one in well.streams if not one.name.startswith("tidegate.")),
        integrity=(),
    )  # fmt: skip


def hostile_picture() -> Snapshot:
    """Names that try to paint, to mark up, to ring, to reverse and to fill the screen."""
    well = healthy_picture()
    names = (
        "[bold red]not bold[/]",
        "\x1b[31mred\x1b[0m\x1b]0;owned\x07",
        "[@click=app.quit]click me[/]",
        "two\nlines\tand\x00nul",
        "right\u202eot\u2066left",
        "x" * 5_000,
        "漢字の長い名前の装置" * 5,
        "$error[/]",
    )
    edges = tuple(edge(name) for name in names)
    return replace(
        well,
        link=replace(well.link, cluster_id="[red]\x1b[2J"),
        edges=edges,
        groups=tuple(group(name, lag=12, lag_s=0.1, members=1, rate=10.0) for name in names),
        streams=tuple(stream(name, 2, rate=3.0) for name in names),
        nodes=tuple(replace(node(number), address=name) for number, name in enumerate(names)),
        alerts=tuple(
            Alert(health=Health.WARNING, text=f"edge {name} is odd", subject=f"edge:{name}", since_ms=NOW_MS)
            for name in names
        ),
        losses=(
            LossView(
                edge=names[1],
                stream=names[0],
                first_sequence=1,
                last_sequence=5,
                count=5,
                reason=names[2],
                at_ms=NOW_MS,
            ),
        ),
    )


def large_picture(edges: int = 500, partitions: int = 200, *, moment: int = 0) -> Snapshot:
    """Many edges and partitions; `moment` moves a tenth of the rates on."""
    well = healthy_picture()
    many = tuple(edge(f"edge-{number:04}", rate=100.0 + (moment if number % 10 == 0 else 0)) for number in range(edges))
    wide = replace(
        stream("events", partitions, rate=5_000.0),
        partitions=tuple(
            replace(partition("events", number), rate_per_s=25.0 + (moment if number % 10 == 0 else 0))
            for number in range(partitions)
        ),
    )
    return replace(
        well,
        now_ms=NOW_MS + 500 * moment,
        edges=many,
        streams=(wide, *(one for one in well.streams if one.name != "events")),
        hops=hops(many, 5_000.0, 1_560),
        integrity=tuple(integrity(one) for one in many),
    )


def alarm(number: int, **changes: object) -> Alarm:
    """The alarm of a freezer. One with a higher number is older."""
    began_ms = NOW_MS - (12 + number) * MINUTE_MS
    return Alarm(
        id=f"{number:016x}",
        state="raised",
        rule="freezer too warm",
        text="celsius is above -15",
        site=SITES[number % len(SITES)],
        topic=f"freezers/freezer-{number}",
        field="celsius",
        value=-12.5,
        began_ms=began_ms,
        raised_ms=began_ms + 10 * MINUTE_MS,
    ).model_copy(update=changes)


def with_alarms(picture: Snapshot, alarms: Sequence[Alarm] = (), unknown_because: str = "") -> Snapshot:
    """The same gateway with an alarm service."""
    tracker = AlarmTracker()
    tracker.has_caught_up = True
    for one in alarms:
        tracker.take(one.id, one.encode())
    streams = (*picture.streams, stream(OPEN_ALARMS_STREAM, 1, rate=0.0))
    return replace(picture, streams=streams, alarms=tracker.view(unknown_because))
