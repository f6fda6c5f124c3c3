"""Formats a trace as a timeline, with the duration between steps that used the same clock."""

from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final

from rich.cells import cell_len

from tidegate_admin import units
from tidegate_admin.observe.state.feed import Trace, TraceStep
from tidegate_admin.observe.state.model import Health
from tidegate_tui.symbols import Symbols
from tidegate_tui.text import Line, Piece, TextRole, cut_line, fitted, plain, safe_text

CLOCKS_DIFFER: Final = "(clocks differ)"
CLOCK_WENT_BACK: Final = "(clock set back)"


@dataclass(frozen=True, slots=True, kw_only=True)
class TimelineStep:
    """Holds one step of a trace with its formatted times."""

    step: TraceStep
    time: str
    """`09:14:07.120`; empty where the time is not known."""
    since_before: str
    """The time since the previous step, such as `+12 ms`, or why it is unknown. It is empty for the first step."""
    duration_ms: int | None
    """The duration of `since_before`, if it is known."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClockSpan:
    """Holds the duration between the first and the last step that one clock timed."""

    clock: str
    begin: str
    end: str
    duration_ms: int


def stations(trace: Trace) -> tuple[TimelineStep, ...]:
    """The steps in their order. Times of different clocks are never subtracted."""
    found: list[TimelineStep] = []
    before: TraceStep | None = None
    for step in trace.steps:
        words, duration_ms = _since(before, step)
        found.append(TimelineStep(step=step, time=time_of_day(step.at_ms), since_before=words, duration_ms=duration_ms))
        if step.at_ms is not None:
            before = step
    return tuple(found)


def clock_spans(trace: Trace) -> tuple[ClockSpan, ...]:
    """Return how long the event travelled, by each clock that timed at least two steps."""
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
    except OverflowError, ValueError, OSError:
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


# A timeline as lines: one line for each step, with the duration between two steps.

_TIME_WIDTH: Final = 12
_CLOCK_WIDTH: Final = 7
_HOP_WIDTH_MAX: Final = 24
_SINCE_WIDTH: Final = 15
_NOT_KNOWN: Final = "unknown"
_OUTSTANDING: Final = "pending"


def timeline_lines(trace: Trace | None, refusal: str, symbols: Symbols, *, width: int, height: int) -> list[Line]:
    """Format the timeline, with each line truncated at `width`.

    If `height` is too small, the lines between steps are left out.
    """
    lines: list[Line] = []
    if refusal:
        warning = symbols.healths[Health.WARNING]
        lines += [(Piece(f"{warning} {safe_text(refusal, 300)}; trying again", TextRole.WARNING),), ()]
    if trace is None:
        return lines or [(Piece("Reading the trace ...", TextRole.NOTE),)]
    found = stations(trace)
    ending = _summary(trace)
    roomy = 2 * len(found) + len(ending) + len(lines) <= height
    hop_width = min(_HOP_WIDTH_MAX, max((len(station.step.hop) for station in found), default=0))
    spare = height - len(lines) - len(ending) - (2 * len(found) if roomy else len(found) + 1)
    for index, station in enumerate(found):
        if index and roomy:
            lines.append(_between(station, symbols))
        columns, words = _station(station, symbols, hop_width, roomy=roomy)
        if spare > 0 and cell_len(plain(columns + words)) > width:  # the words move to a line of their own
            lines.append(cut_line(columns, width, symbols.ellipsis))
            columns, spare = (Piece(" " * (_TIME_WIDTH + _CLOCK_WIDTH + 4)),), spare - 1
        lines.append(cut_line(columns + words, width, symbols.ellipsis))
    return [*lines, (), *ending]


def _station(station: TimelineStep, symbols: Symbols, hop_width: int, *, roomy: bool) -> tuple[Line, Line]:
    """Return a step's columns, and the words that follow them."""
    step = station.step
    time = station.time or (_NOT_KNOWN if step.done else _OUTSTANDING)
    time_ink = TextRole.PLAIN if station.time else TextRole.NOTE if step.done else TextRole.WARNING
    pieces = [
        Piece(f"{time:>{_TIME_WIDTH}} ", time_ink),
        Piece(fitted(safe_text(step.clock, 40) if station.time else "", _CLOCK_WIDTH) + " ", TextRole.MUTED),
        Piece(
            f"{symbols.healths[Health.OK if step.done else Health.UNKNOWN]} ",
            TextRole.GOOD if step.done else TextRole.WARNING,
        ),
        Piece(fitted(safe_text(step.hop, 80), hop_width, ellipsis=symbols.ellipsis) + " ", TextRole.KEY),
    ]
    if not roomy:
        pieces.append(Piece(f"{station.since_before:<{_SINCE_WIDTH}} ", _since_ink(station)))
    what = step.detail if step.detail and not step.done and not roomy else step.what  # why it is still to come
    words = [Piece(safe_text(what, 80), TextRole.PLAIN if step.done else TextRole.WARNING)]
    if step.detail and what is not step.detail:
        words.append(Piece(f"  {safe_text(step.detail, 200)}", TextRole.NOTE))
    return tuple(pieces), tuple(words)


def _between(station: TimelineStep, symbols: Symbols) -> Line:
    side = "|" if symbols.ascii_only else "│"
    indent = " " * (_TIME_WIDTH + _CLOCK_WIDTH + 2)
    return (Piece(f"{indent}{side} ", TextRole.MUTED), Piece(station.since_before, _since_ink(station)))


def _since_ink(station: TimelineStep) -> TextRole:
    return TextRole.NOTE if station.duration_ms is None else TextRole.STRONG


def _summary(trace: Trace) -> list[Line]:
    lines: list[Line] = []
    for span in clock_spans(trace):
        words = safe_text(f"from {span.begin} to {span.end}, by the clock of the {span.clock}", 200)
        lines.append(
            (Piece(f"{duration(span.duration_ms):>{_TIME_WIDTH}} ", TextRole.STRONG), Piece(words, TextRole.NOTE))
        )
    waiting = outstanding(trace)
    if waiting:
        steps = "step is" if waiting == 1 else "steps are"
        lines.append((Piece(f"{waiting} {steps} pending. The trace refreshes automatically.", TextRole.WARNING),))
    else:
        lines.append((Piece("All steps are complete.", TextRole.GOOD),))
    return lines
