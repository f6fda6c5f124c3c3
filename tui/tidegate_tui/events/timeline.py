"""A trace as a timeline: each station with its time, and how long it took since the one before by the same clock."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

from tidegate_tui import units
from tidegate_tui.model import Health, Trace, TraceStep
from tidegate_tui.signs import Signs
from tidegate_tui.text import Ink, Line, Piece, cut_line, fitted, safe_text

CLOCKS_DIFFER: Final = "(clocks differ)"
CLOCK_WENT_BACK: Final = "(clock set back)"


@dataclass(frozen=True, slots=True, kw_only=True)
class Station:
    """One step, ready to be drawn."""

    step: TraceStep
    time: str
    """`09:14:07.120`; empty where the time is not known."""
    since_before: str
    """`+12 ms`, or why it can't be said; empty for the first."""
    duration_ms: int | None
    """What `since_before` says, where it can be said."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClockSpan:
    """From the first to the last step that one clock timed."""

    clock: str
    begin: str
    end: str
    duration_ms: int


def stations(trace: Trace) -> tuple[Station, ...]:
    """The steps in their order. Times of different clocks are never subtracted."""
    found: list[Station] = []
    before: TraceStep | None = None
    for step in trace.steps:
        words, duration_ms = _since(before, step)
        found.append(Station(step=step, time=time_of_day(step.at_ms), since_before=words, duration_ms=duration_ms))
        if step.at_ms is not None:
            before = step
    return tuple(found)


def clock_spans(trace: Trace) -> tuple[ClockSpan, ...]:
    """How long the event was under way by each clock that timed two steps or more."""
    timed: dict[str, list[TraceStep]] = {}
    for step in trace.steps:
        if step.at_ms is not None and step.done:
            timed.setdefault(step.clock, []).append(step)
    spans = []
    for clock, steps in timed.items():
        first, last = steps[0], steps[-1]
        assert first.at_ms is not None
        assert last.at_ms is not None
        if len(steps) > 1 and last.at_ms >= first.at_ms:
            spans.append(ClockSpan(clock=clock, begin=first.hop, end=last.hop, duration_ms=last.at_ms - first.at_ms))
    return tuple(spans)


def outstanding(trace: Trace) -> int:
    """Steps that have not happened yet."""
    return sum(not step.done for step in trace.steps)


def time_of_day(time_ms: int | None) -> str:
    """`09:14:07.120` in UTC."""
    if time_ms is None:
        return ""
    try:
        return f"{datetime.fromtimestamp(time_ms / 1000, UTC):%H:%M:%S}.{time_ms % 1000:03d}"
    except (OverflowError, ValueError, OSError):
        return f"{time_ms} ms"


def duration(duration_ms: int) -> str:
    """`12 ms`, `3.4 s`, `2 h 10 min`."""
    return f"{duration_ms:,} ms" if duration_ms < 1_000 else units.span(duration_ms / 1_000)


def _since(before: TraceStep | None, step: TraceStep) -> tuple[str, int | None]:
    if before is None or before.at_ms is None or step.at_ms is None:
        return "", None
    if before.clock != step.clock:
        return CLOCKS_DIFFER, None
    passed_ms = step.at_ms - before.at_ms
    return (CLOCK_WENT_BACK, None) if passed_ms < 0 else (f"+{duration(passed_ms)}", passed_ms)


# A timeline in lines: a station a line, and between two of them how long it took.

_TIME_WIDTH: Final = 12
_CLOCK_WIDTH: Final = 7
_HOP_WIDTH_MAX: Final = 24
_SINCE_WIDTH: Final = 15
_NOT_KNOWN: Final = "unknown"
_OUTSTANDING: Final = "outstanding"


def timeline_lines(trace: Trace | None, refusal: str, signs: Signs, *, width: int, height: int) -> list[Line]:
    """The timeline, each line cut at `width`; where `height` is too low for lines between stations it is closer."""
    lines: list[Line] = []
    if refusal:
        warning = signs.healths[Health.WARNING]
        lines += [(Piece(f"{warning} {safe_text(refusal, 300)}; trying again", Ink.WARNING),), ()]
    if trace is None:
        return lines or [(Piece("reading its way", Ink.NOTE),)]
    found = stations(trace)
    ending = _summary(trace)
    roomy = 2 * len(found) + len(ending) + len(lines) <= height
    hop_width = min(_HOP_WIDTH_MAX, max((len(station.step.hop) for station in found), default=0))
    for place, station in enumerate(found):
        if place and roomy:
            lines.append(_between(station, signs))
        lines.append(cut_line(_station(station, signs, hop_width, roomy=roomy), width, signs.ellipsis))
    return [*lines, (), *ending]


def _station(station: Station, signs: Signs, hop_width: int, *, roomy: bool) -> Line:
    step = station.step
    time = station.time or (_NOT_KNOWN if step.done else _OUTSTANDING)
    time_ink = Ink.PLAIN if station.time else Ink.NOTE if step.done else Ink.WARNING
    pieces = [
        Piece(f"{time:>{_TIME_WIDTH}} ", time_ink),
        Piece(fitted(safe_text(step.clock, 40) if station.time else "", _CLOCK_WIDTH) + " ", Ink.MUTED),
        Piece(f"{signs.healths[Health.OK if step.done else Health.UNKNOWN]} ", Ink.GOOD if step.done else Ink.WARNING),
        Piece(fitted(safe_text(step.hop, 80), hop_width, ellipsis=signs.ellipsis) + " ", Ink.KEY),
    ]
    if not roomy:
        pieces.append(Piece(f"{station.since_before:<{_SINCE_WIDTH}} ", _since_ink(station)))
    what = step.detail if step.detail and not step.done and not roomy else step.what  # why it is still to come
    pieces.append(Piece(safe_text(what, 80), Ink.PLAIN if step.done else Ink.WARNING))
    if step.detail and what is not step.detail:
        pieces.append(Piece(f"  {safe_text(step.detail, 200)}", Ink.NOTE))
    return tuple(pieces)


def _between(station: Station, signs: Signs) -> Line:
    side = "|" if signs.ascii_only else "│"
    indent = " " * (_TIME_WIDTH + _CLOCK_WIDTH + 2)
    return (Piece(f"{indent}{side} ", Ink.MUTED), Piece(station.since_before, _since_ink(station)))


def _since_ink(station: Station) -> Ink:
    return Ink.NOTE if station.duration_ms is None else Ink.STRONG


def _summary(trace: Trace) -> list[Line]:
    lines: list[Line] = []
    for span in clock_spans(trace):
        words = safe_text(f"from {span.begin} to {span.end}, by the clock of the {span.clock}", 200)
        lines.append((Piece(f"{duration(span.duration_ms):>{_TIME_WIDTH}} ", Ink.STRONG), Piece(words, Ink.NOTE)))
    waiting = outstanding(trace)
    if waiting:
        steps = "step is" if waiting == 1 else "steps are"
        lines.append((Piece(f"{waiting} {steps} outstanding; read anew while you look", Ink.WARNING),))
    else:
        lines.append((Piece("all of its way is done", Ink.GOOD),))
    return lines
