"""Reconstructs when one event passed each hop.

The event's headers hold the device's and the edge's times. `tidegate.batches` holds the trace of its batch for an
hour. The core's offsets show whether it is committed, and which consumer groups have passed it.
"""

import asyncio
import json
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Final

from tidegate import Consumer, Event
from tidegate.errors import TidegateError
from tidegate_admin.observe.state.feed import Trace, TraceStep
from tidegate_admin.observe.state.model import GroupView
from tidegate_admin.units import count
from tidegate_runtime.kafka_client.login import Login
from tidegate_wire.kafka.offset_jumps import count_offsets
from tidegate_wire.uplink.event import BATCHES_STREAM

SEARCH_TIMEOUT_S: Final = 5.0
"""The timeout of the search, which is short because a person waits for it."""

CLOCK_MARGIN: Final = timedelta(minutes=1)
"""The search begins this long before the edge took the event in: its clock may be ahead of the bridge's."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchTrace:
    """Holds a bridge's trace of one batch. Times are in ms since the Unix epoch, or None if unknown."""

    count: int
    base_offset: int
    sent_ms: int | None
    received_ms: int | None
    produced_ms: int | None
    acked_ms: int | None
    bridge: str


def decode_batch_trace(payload: bytes, event: Event) -> BatchTrace | None:
    """A record of `tidegate.batches`, if it is of the batch that `event` came in."""
    try:
        fields: Any = json.loads(payload)
        if fields["stream"] != event.stream or fields["partition"] != event.partition:
            return None
        base_offset, events = int(fields["base_offset"]), int(fields["count"])
        if not base_offset <= event.offset < base_offset + events:
            return None
    except ValueError, KeyError, TypeError, RecursionError:
        return None

    def time_ms(key: str) -> int | None:
        value = fields.get(key)
        return value if type(value) is int and value > 0 else None

    bridge = fields.get("bridge")
    return BatchTrace(
        count=events,
        base_offset=base_offset,
        sent_ms=time_ms("sent_ms"),
        received_ms=time_ms("received_ms"),
        produced_ms=time_ms("produced_ms"),
        acked_ms=time_ms("acked_ms"),
        bridge=bridge if isinstance(bridge, str) else "",
    )


async def find_batch_trace(core: str, event: Event, *, login: Login | None = None) -> BatchTrace | None:
    """Search `tidegate.batches` from about the time at which the edge took the event in.

    Raises:
        TidegateError: the stream is not there, or can't be read.
    """
    received_ms = event.receive_time_ms
    if received_ms is None:
        return None
    try:
        start = datetime.fromtimestamp(received_ms / 1000, UTC) - CLOCK_MARGIN
    except OverflowError, ValueError, OSError:
        return None
    # The core finds offsets by time. If the edge's clock is years ahead, the last hour is searched instead.
    start = min(start, datetime.now(UTC) - CLOCK_MARGIN)
    try:
        async with (
            asyncio.timeout(SEARCH_TIMEOUT_S),
            Consumer(BATCHES_STREAM, core=core, start=start, until_end=True, login=login) as consumer,
        ):
            async for records in consumer.batches():
                for record in records:
                    batch_trace = decode_batch_trace(record.payload, event)
                    if batch_trace is not None:
                        return batch_trace
    except TimeoutError:
        return None
    return None


def trace_of(
    event: Event, batch_trace: BatchTrace | None, why_none: str, high_watermark: int | None, groups: Iterable[GroupView]
) -> Trace:
    """Build an event's trace, with the steps in the order of its path."""
    steps: list[TraceStep] = []
    if event.sequence is not None:
        steps += [*_at_the_edge(event), *_on_the_uplink(batch_trace, why_none)]
    steps.append(_in_the_core(event, batch_trace, high_watermark))
    steps += [step for group in groups for step in _in_a_group(event, group)]
    return Trace(event=event, steps=tuple(steps))


def _at_the_edge(event: Event) -> list[TraceStep]:
    # An event without a time of its own has the edge's.
    has_own_time = event.event_time_ms != event.receive_time_ms
    return [
        TraceStep(
            hop="device",
            what="published",
            at_ms=event.event_time_ms if has_own_time else None,
            clock="device",
            done=True,
            detail=f"device {event.device}" if has_own_time else f"device {event.device} sent no timestamp",
        ),
        TraceStep(
            hop="edge",
            what="stored and acknowledged",
            at_ms=event.receive_time_ms,
            clock="edge",
            done=True,
            detail=f"edge {event.edge}, sequence {count(event.sequence)}",
        ),
    ]


def _on_the_uplink(batch_trace: BatchTrace | None, why_none: str) -> list[TraceStep]:
    if batch_trace is None:
        return [
            TraceStep(hop="uplink", what="sent", at_ms=None, clock="edge", done=True, detail=why_none),
            TraceStep(hop="bridge", what="produced", at_ms=None, clock="bridge", done=True, detail=why_none),
        ]
    events = f"in a batch of {count(batch_trace.count)} event{'s' if batch_trace.count != 1 else ''}"
    bridge = f"id: {batch_trace.bridge}" if batch_trace.bridge else ""
    return [
        TraceStep(hop="uplink", what="sent", at_ms=batch_trace.sent_ms, clock="edge", done=True, detail=events),
        TraceStep(
            hop="bridge", what="received", at_ms=batch_trace.received_ms, clock="bridge", done=True, detail=bridge
        ),
        TraceStep(
            hop="bridge", what="produced", at_ms=batch_trace.produced_ms, clock="bridge", done=True, detail=bridge
        ),
    ]


def _in_the_core(event: Event, batch_trace: BatchTrace | None, high_watermark: int | None) -> TraceStep:
    committed = high_watermark is not None and event.offset < high_watermark
    return TraceStep(
        hop="core",
        what="committed",
        at_ms=None if batch_trace is None else batch_trace.acked_ms,
        clock="bridge" if batch_trace is not None else "core",
        done=committed,
        detail=f"{event.stream}[{event.partition}] offset {count(event.offset)}",
    )


def _in_a_group(event: Event, group: GroupView) -> list[TraceStep]:
    """Return the step for one group, or None if the group does not read the stream."""
    for partition in group.partitions:
        if (partition.stream, partition.partition) != (event.stream, event.partition):
            continue
        passed = partition.committed is not None and partition.committed > event.offset
        if partition.committed is None:
            detail = "the group has no committed offset in this partition"
        elif passed:
            detail = f"committed up to offset {count(partition.committed)}"
        else:
            ahead = count_offsets(partition.jumps, partition.committed, event.offset + 1)
            detail = f"{count(ahead)} events to go until this one is committed"
        return [
            TraceStep(hop=f"group {group.name}", what="handled", at_ms=None, clock="core", done=passed, detail=detail)
        ]
    return []


async def batch_trace_or_reason(
    core: str, event: Event, *, has_batches: bool, login: Login | None = None
) -> tuple[BatchTrace | None, str]:
    """Return the batch's trace, or the reason why there is none."""
    if not has_batches:
        return None, f"this cluster has no stream {BATCHES_STREAM}"
    try:
        batch_trace = await find_batch_trace(core, event, login=login)
    except TidegateError as error:
        return None, str(error)
    return (
        batch_trace,
        ""
        if batch_trace is not None
        else "no batch trace was found (traces are kept for an hour, and a busy bridge records only a sample)",
    )
