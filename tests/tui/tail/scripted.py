"""Events for tests of the tail, and a feed whose tails, failures and traces a test scripts."""

import asyncio
import json
import math
from collections.abc import AsyncIterator, Sequence

from tests.tui.fake_feed import FakeFeed
from tests.tui.pictures import NOW_MS
from tidegate.errors import UnknownStreamError
from tidegate_admin.observe.state.feed import TailFrom, Trace, TraceStep
from tidegate_admin.observe.state.model import Snapshot
from tidegate_values.event import Event
from tidegate_wire.errors import TidegateError

STREAM = "events"


def event(
    payload: bytes | str | object,
    *,
    number: int = 0,
    device: str = "oslo-3/pump-1",
    edge: str = "oslo-3",
    topic: str = "plant/oslo/pump-1/state",
    headers: Sequence[tuple[str, bytes | None]] = (),
    time_ms: int | None = None,
) -> Event:
    """An event as the edge wrote it; a payload that is neither bytes nor text is made JSON."""
    if not isinstance(payload, bytes):
        payload = (payload if isinstance(payload, str) else json.dumps(payload)).encode()
    happened_ms = NOW_MS - 60_000 + 500 * number if time_ms is None else time_ms
    return Event(
        stream=STREAM,
        partition=number % 3,
        offset=1_800_000 + number,
        device=device,
        event_time_ms=happened_ms,
        payload=payload,
        headers=(
            ("edge", edge.encode()),
            ("topic", topic.encode()),
            ("sequence", str(1_204_000 + number).encode()),
            ("received", str(happened_ms + 12).encode()),
            *headers,
        ),
    )


def readings(count: int, first: int = 0) -> list[Event]:
    """What four devices of two edges send in turn: a pump, a valve, a meter, a boiler."""
    return [_reading(number) for number in range(first, first + count)]


def _reading(number: int) -> Event:
    phase = number / 12
    edge = "oslo-3" if number % 8 < 4 else "bergen-1"
    kind = number % 4
    site = edge.split("-", maxsplit=1)[0]
    if kind == 0:
        payload: object = {
            "temperature": round(68 + 6 * math.sin(phase), 1),
            "pressure": {"bar": round(4 + math.cos(phase), 2), "ok": True},
            "rpm": 1450 + number % 7,
            "status": "ok" if number % 24 else "bearing warm",
        }
    elif kind == 1:
        payload = {"open": number % 16 < 8, "position": number % 100}
    elif kind == 2:
        payload = {"kWh": round(10_412 + number / 10, 1), "phases": [230.1, 229.8, 231.0]}
    else:
        payload = {"temperature": round(81 + 2 * math.cos(phase), 1), "alarm": None}
    name = ("pump", "valve", "meter", "boiler")[kind]
    return event(
        payload,
        number=number,
        device=f"{edge}/{name}-{kind + 1}",
        edge=edge,
        topic=f"plant/{site}/{name}-{kind + 1}/state",
    )


HOSTILE = (
    b"\x1b[2J\x1b[31mcleared\x1b]0;owned\x07\x9b",
    b"[red]not markup[/red] [link=file:///etc/passwd]x[/link] [@click=app.quit]quit[/]",
    "\u202eevil\u202c user\u200bname \u2066\u2069 \ufeff".encode(),
    b'{"a": 1, "a": NaN, "text": "\\u001b[31m \\u202e", "big": ' + b"9" * 5_000 + b"}",
    b"[" * 5_000 + b"]" * 5_000,
    "z" * 100_000,
    "a\u0301\u0302\u0303\u0304\u0305\u0306\u0307\u0308 piled up \u3164\u2800",
    b"\xff\xfe\x00\x01\x02binary\x1b[0m",
    b"\x00" * 40,
    b"line one\r\nline two\rhidden\tafter a tab\n\x0b\x0c",
    "\ud7ff\u0085\u2028\u2029 separators",
    b"",
)


class ScriptedFeed(FakeFeed):
    """A tail hands out what the test gives; streams that the picture does not have are refused."""

    def __init__(self, picture: Snapshot) -> None:
        super().__init__(picture)
        self.tails: list[tuple[str, TailFrom]] = []
        """Each tail that was begun."""
        self.open_tails = 0
        self.traces: list[Trace] = []
        """What `trace` returns, one after the other; the last one again and again."""
        self.traced = 0
        self.trace_refusal = ""
        self._given: asyncio.Queue[Sequence[Event]] = asyncio.Queue()

    def give(self, events: Sequence[Event]) -> None:
        """Events come."""
        self._given.put_nowait(events)

    @property
    def all_taken(self) -> bool:
        """Whether everything that came was read."""
        return self._given.empty()

    async def tail(self, stream: str, start: TailFrom) -> AsyncIterator[Sequence[Event]]:
        self.tails.append((stream, start))
        names = [known.name for known in self.snapshot.streams]
        if stream not in names:
            raise UnknownStreamError(f"the core has no stream {stream!r}", hint=f"it has: {', '.join(names)}")
        self.open_tails += 1
        try:
            while True:
                yield await self._given.get()
        finally:
            self.open_tails -= 1

    async def trace(self, event: Event) -> Trace:
        self.traced += 1
        if self.trace_refusal:
            raise TidegateError(self.trace_refusal)
        return self.traces.pop(0) if len(self.traces) > 1 else self.traces[0]


def trace_of(event: Event, *, group_done: bool = True) -> Trace:
    """A whole way; the device's clock is a minute slow."""
    received_ms = NOW_MS - 2_000
    return Trace(
        event=event,
        steps=(
            TraceStep(hop="device", what="published", at_ms=received_ms - 61_200, clock="device", done=True),
            TraceStep(
                hop="edge", what="stored and acknowledged", at_ms=received_ms, clock="edge", done=True,
                detail="sequence 1,204,000",
            ),
            TraceStep(
                hop="uplink", what="sent in a batch of 14 events", at_ms=received_ms + 120, clock="edge", done=True
            ),
            TraceStep(hop="bridge", what="received", at_ms=received_ms + 95, clock="bridge", done=True),
            TraceStep(hop="bridge", what="produced", at_ms=received_ms + 96, clock="bridge", done=True),
            TraceStep(
                hop="core", what="on a majority of disks", at_ms=received_ms + 99, clock="bridge", done=True,
                detail="events partition 0, offset 1,800,000",
            ),
            TraceStep(hop="group archive", what="committed past it", at_ms=None, clock="monitor", done=True),
            TraceStep(
                hop="group dashboards", what="committed past it", at_ms=NOW_MS - 900 if group_done else None,
                clock="monitor", done=group_done, detail="" if group_done else "12 events before it",
            ),
        ),
    )  # fmt: skip
