"""Reads a cluster once and builds one snapshot, for `tidegate status`. It writes nothing to the cluster."""

import asyncio
import sys
import time
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from tidegate import Consumer, Event
from tidegate.errors import TidegateError, UnreachableError
from tidegate.kafka_admin import KafkaAdmin
from tidegate.watermarks.partition_ends import report_offset
from tidegate_admin.observe.state.ca_folder import CaFolderReader
from tidegate_admin.observe.state.edges import EDGES_MAX
from tidegate_admin.observe.state.followed_edges import FollowedEdges
from tidegate_admin.observe.state.model import CaFolderView, Snapshot, Source
from tidegate_admin.observe.state.newest_reports import needed_reports
from tidegate_admin.observe.state.poller import Poller, wall_ms
from tidegate_admin.observe.state.readers import CatchUp
from tidegate_admin.observe.state.tracker import LOSSES_MAX, FeedState
from tidegate_runtime.causes import CORE_WAIT_MS, FIRST_BRIDGE_REPORT_MS
from tidegate_runtime.kafka_client.login import Login
from tidegate_values.event import StreamPartition
from tidegate_wire.uplink.event import BRIDGES_STREAM, EDGES_STREAM, LOSS_STREAM

IDLE_S: Final = 10.0
"""How long a stream of status reports may deliver nothing before it counts as unreadable."""

_BRIDGE_POLL_S: Final = 0.5
_SOURCES: Final = {EDGES_STREAM: Source.EDGES, BRIDGES_STREAM: Source.BRIDGES, LOSS_STREAM: Source.LOSSES}


async def take_snapshot(
    admin: KafkaAdmin,
    *,
    core: str,
    login: Login | None = None,
    ca_dir: Path | None = None,
    followed: FollowedEdges | None = None,
) -> Snapshot:
    """Read the nodes, streams, groups and status reports. What can't be read has an error in `freshness`.

    With `ca_dir`, the sites' device accounts are compared with those in that folder. While `followed` has the edges'
    reports, they are not read again.

    Raises:
        TidegateError: the cluster does not answer, or rejects the login.
    """
    try:
        await admin.describe_cluster()
    except UnreachableError as error:
        error.hint = f"{error.hint} (`tidegate doctor` checks each address)" if error.hint else "run `tidegate doctor`"
        raise
    folder = CaFolderView() if ca_dir is None else await asyncio.to_thread(CaFolderReader(ca_dir).read)
    state, now_ms = await _read_all(admin, core, login, folder, followed)
    if _awaits_bridge(state, now_ms):
        await _wait_for_bridge(admin, state, login)
        since_ms = state.link.since_ms
        state, now_ms = await _read_all(admin, core, login, folder, followed)
        state.link = replace(state.link, since_ms=since_ms)
    return state.snapshot(now_ms, time.monotonic())


async def _read_all(
    admin: KafkaAdmin, core: str, login: Login | None, folder: CaFolderView, followed: FollowedEdges | None
) -> tuple[FeedState, int]:
    """Return what was read, and the time at which to judge it."""
    state = FeedState(core, wall_ms(), estimates_at_once=EDGES_MAX)
    state.ca_folder = folder
    edges = await followed.current() if followed else None
    state.edges = edges or state.edges
    await Poller(admin, state, lambda: None, tuple).poll_once()
    now_ms = wall_ms()  # before the reports are read, so that a long read makes none of them look overdue
    is_followed = edges is not None and EDGES_STREAM not in state.hidden_streams and state.streams.has(EDGES_STREAM)
    streams = [stream for stream in _SOURCES if stream != EDGES_STREAM or not is_followed]
    held = await asyncio.gather(*(_read_reports(stream, state, login) for stream in streams))
    _take_edges([event for events in held for event in events], state, now_ms)
    if followed and is_followed:
        await followed.update()
        state.fresh(Source.EDGES, wall_ms())
    return state, now_ms


def _awaits_bridge(state: FeedState, now_ms: int) -> bool:
    """Whether no bridge has reported yet, or one is overdue while another reports that the core has kept it waiting."""
    online = [one for one in (state.bridge_records() or {}).values() if one.report.online]
    loads = [one.report.load for one in online if one.is_running(now_ms)]
    was_paused = any(load and load.core_wait_ms >= CORE_WAIT_MS for load in loads)
    return state.lacks_bridge(now_ms) or (was_paused and len(loads) < len(online))


async def _wait_for_bridge(admin: KafkaAdmin, state: FeedState, login: Login | None) -> None:
    """Give a bridge the time for its first report after its start, or after a pause of the core."""
    poller = Poller(admin, state, lambda: None, tuple)
    while _awaits_bridge(state, wall_ms()) and 0 <= wall_ms() - state.link.since_ms <= FIRST_BRIDGE_REPORT_MS:
        await asyncio.sleep(_BRIDGE_POLL_S)
        await poller.poll_once()
        await _read_reports(BRIDGES_STREAM, state, login)


def _take_edges(events: Sequence[Event], state: FeedState, now_ms: int) -> None:
    for event, report in needed_reports(
        events, state.bridge_records(), now_ms, was_restored=bool(state.edges.restores)
    ):
        if report is not None:
            state.edges.add(report, offset=report_offset(event))
        elif not event.payload:
            state.edges.remove(event.device, event.event_time_ms, report_offset(event))


async def _read_reports(stream: str, state: FeedState, login: Login | None) -> list[Event]:
    """Pass a stream's records to the state. The edges' last ones are returned, because they need the bridges' first."""
    source, held = _SOURCES[stream], []
    if stream in state.hidden_streams:
        state.failed(source, f"no ACL allows this client to read {stream}")
    elif state.streams.has(stream):
        try:
            held = await _take_newest(stream, state, login)
            state.fresh(source, wall_ms())
        except TimeoutError:
            state.failed(source, f"{stream} delivered nothing for {IDLE_S:.0f} s")
        except TidegateError as error:
            state.failed(source, str(error))
    return held


async def _take_newest(stream: str, state: FeedState, login: Login | None) -> list[Event]:
    """Pass the last loss records, or each bridge's last few reports, to the state. Return each edge's last few."""

    def take(events: Iterable[Event]) -> None:
        for event in events:
            state.take_report(
                stream,
                event.device,
                event.payload,
                event.event_time_ms,
                headers=event.headers,
                offset=report_offset(event),
            )

    is_losses = stream == LOSS_STREAM
    known = state.streams.beginnings(stream, latest=False)
    starts = {index: state.streams.last_events(StreamPartition(stream, index), LOSSES_MAX) for index in known}
    catch_up = CatchUp(0 if is_losses else sys.maxsize)
    consumer = Consumer(
        stream, core=state.link.core, start=starts if is_losses else "earliest", until_end=True, login=login
    )
    async with consumer, asyncio.timeout(IDLE_S) as idle:
        async for events in consumer.batches():
            idle.reschedule(None)  # decoding all that was held back may take long
            take(passed for event in events for passed in catch_up.take(event))
            idle.reschedule(asyncio.get_running_loop().time() + IDLE_S)
    if stream == EDGES_STREAM:
        return catch_up.finish()
    take(catch_up.finish())
    return []
