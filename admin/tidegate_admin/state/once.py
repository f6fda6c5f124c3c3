"""Reads a cluster once and builds one snapshot, for `tidegate status`. It writes nothing to the cluster."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from pathlib import Path
from typing import Final

from tidegate import Consumer, Event
from tidegate.errors import TidegateError, UnreachableError
from tidegate.event import StreamPartition
from tidegate.kafka_admin import KafkaAdmin
from tidegate_admin.state.ca_folder import CaFolderReader
from tidegate_admin.state.edges import ESTIMATES_AT_ONCE
from tidegate_admin.state.model import Snapshot, Source
from tidegate_admin.state.poller import Poller, wall_ms
from tidegate_admin.state.readers import KEPT_OF_A_KEY, KEYS_MAX
from tidegate_admin.state.tracker import LOSSES_MAX, FeedState
from tidegate_runtime.kafka_client.login import Login
from tidegate_wire.uplink.event import BRIDGES_STREAM, EDGES_STREAM, LOSS_STREAM

IDLE_S: Final = 10.0
"""How long a stream of status reports may deliver nothing before it counts as unreadable."""

_SOURCES: Final = {EDGES_STREAM: Source.EDGES, BRIDGES_STREAM: Source.BRIDGES, LOSS_STREAM: Source.LOSSES}


async def take_snapshot(
    admin: KafkaAdmin, *, core: str, login: Login | None = None, ca_dir: Path | None = None
) -> Snapshot:
    """Read the nodes, streams, groups and status reports. What can't be read has an error in `freshness`.

    With `ca_dir`, the sites' device accounts are compared with those in that folder.

    Raises:
        TidegateError: the cluster does not answer, or rejects the login.
    """
    try:
        await admin.describe_cluster()
    except UnreachableError as error:
        error.hint = f"{error.hint} (`tidegate doctor` checks each address)" if error.hint else "run `tidegate doctor`"
        raise
    state = FeedState(core, wall_ms())
    if ca_dir is not None:
        state.ca_folder = await asyncio.to_thread(CaFolderReader(ca_dir).read)
    await Poller(admin, state, lambda: None, tuple).poll_once()
    now_ms = wall_ms()  # before the reports are read, so that a long read makes none of them look overdue
    await asyncio.gather(*(_read_reports(stream, state, login) for stream in _SOURCES))
    bridges = state.bridge_records()
    for _ in range(len(state.edges.views(now_ms, bridges)) // ESTIMATES_AT_ONCE):  # each call estimates some
        state.edges.views(now_ms, bridges)
    return state.snapshot(now_ms, time.monotonic())


async def _read_reports(stream: str, state: FeedState, login: Login | None) -> None:
    source = _SOURCES[stream]
    if stream in state.hidden_streams:
        state.failed(source, f"no ACL allows this client to read {stream}")
    elif state.streams.has(stream):
        try:
            for event in await _newest(stream, state, login):
                state.take_report(stream, event.device, event.payload, event.event_time_ms, headers=event.headers)
            state.fresh(source, wall_ms())
        except TimeoutError:
            state.failed(source, f"{stream} delivered nothing for {IDLE_S:.0f} s")
        except TidegateError as error:
            state.failed(source, str(error))


async def _newest(stream: str, state: FeedState, login: Login | None) -> list[Event]:
    """Return the last loss records, or the last few status reports of each key, in the order of their offsets."""
    is_losses = stream == LOSS_STREAM
    known = state.streams.beginnings(stream, latest=False)
    starts = {index: state.streams.last_events(StreamPartition(stream, index), LOSSES_MAX) for index in known}
    kept: dict[str, deque[Event]] = {}
    consumer = Consumer(
        stream, core=state.link.core, start=starts if is_losses else "earliest", until_end=True, login=login
    )
    async with consumer, asyncio.timeout(IDLE_S) as idle:
        async for events in consumer.batches():
            idle.reschedule(asyncio.get_running_loop().time() + IDLE_S)
            for event in events:
                key = "" if is_losses else event.device
                if key not in kept and len(kept) < KEYS_MAX:
                    kept[key] = deque(maxlen=LOSSES_MAX if is_losses else KEPT_OF_A_KEY)
                if key in kept:
                    kept[key].append(event)
    return sorted((event for some in kept.values() for event in some), key=lambda event: event.offset)
