"""Tests the texts of timelines, verdicts, rows and shell commands."""

import shlex
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.cells import cell_len

from tests.tui.pictures import NOW_MS, healthy_picture, outage_picture, stream
from tests.tui.tail.scripted import HOSTILE, event, trace_of
from tidegate.damage import Damage
from tidegate_admin.observe.state.feed import TailFrom, Trace, TraceStep
from tidegate_admin.observe.state.model import Freshness, Health, IntegrityRow, LossView, Source
from tidegate_tui import symbols
from tidegate_tui.events.event_text import columns_for, event_lines, header_line, row_line
from tidegate_tui.events.tail_state import COLUMNS, Row, export_rows
from tidegate_tui.events.timeline import CLOCK_WENT_BACK, CLOCKS_DIFFER, clock_spans, stations, timeline_lines
from tidegate_tui.export import event_command, tail_command
from tidegate_tui.screens.integrity import verdict
from tidegate_tui.screens.tail import proposed_stream
from tidegate_tui.text import Line, Piece, TextRole, cut_line, plain
from tidegate_values.event import Event

EVENT = event({"temperature": 1})


def step(clock: str, at_ms: int | None, *, done: bool = True) -> TraceStep:
    return TraceStep(hop=clock, what="something", at_ms=at_ms, clock=clock, done=done)


def since(*steps: TraceStep) -> list[str]:
    return [station.since_before for station in stations(Trace(event=EVENT, steps=steps))]


def test_times_of_one_clock_are_subtracted() -> None:
    assert since(step("edge", 1_000), step("edge", 1_120), step("edge", 64_000)) == ["", "+120 ms", "+1 min 3 s"]


def test_times_of_different_clocks_never_are() -> None:
    assert since(step("edge", 1_000), step("bridge", 2_000)) == ["", CLOCKS_DIFFER]
    assert since(step("edge", 2_000), step("bridge", 1_000)) == ["", CLOCKS_DIFFER]


def test_a_clock_that_was_set_back_gives_no_negative_duration() -> None:
    assert since(step("edge", 2_000), step("edge", 1_000)) == ["", CLOCK_WENT_BACK]


def test_a_step_without_a_time_is_passed_over() -> None:
    assert since(step("edge", 1_000), step("edge", None), step("edge", 1_005)) == ["", "", "+5 ms"]


def test_each_clock_says_how_long_it_saw_the_event() -> None:
    spans = {span.clock: span.duration_ms for span in clock_spans(trace_of(EVENT))}
    assert spans == {"edge": 120, "bridge": 4}


@pytest.mark.parametrize("height", [5, 40])
def test_the_timeline_says_what_is_outstanding(height: int) -> None:
    lines = [
        plain(line)
        for line in timeline_lines(trace_of(EVENT, group_done=False), "", symbols.UNICODE, width=78, height=height)
    ]
    waiting = next(line for line in lines if "dashboards" in line)
    assert "pending" in waiting
    assert "12 events before it" in waiting
    assert any("1 step is pending" in line for line in lines)
    if height == 5:
        assert all(cell_len(line) <= 78 for line in lines)


def test_a_refused_trace_says_why_beside_what_was_known() -> None:
    lines = [
        plain(line) for line in timeline_lines(trace_of(EVENT), "\x1b[2J no answer", symbols.ASCII, width=78, height=40)
    ]
    assert "\\x1b[2J no answer; trying again" in lines[0]
    assert any("on a majority of disks" in line for line in lines)


ROW = IntegrityRow(
    edge="oslo-3", stream="events", acknowledged=100, committed=90, buffered=10, read=90, read_from=1, read_to=90,
    gaps=0, doubles=0, out_of_order=0, lost=0, health=Health.OK,
)  # fmt: skip
LOSS = LossView(
    edge="oslo-3", stream="events", first_sequence=3, last_sequence=7, count=5, reason="buffer full", at_ms=NOW_MS
)


@pytest.mark.parametrize(
    ("row", "losses", "health", "words"),
    [
        (ROW, (), Health.OK, "Every acknowledged event is accounted for"),
        (replace(ROW, compared=False, read_to=50), (), Health.UNKNOWN, "Not compared yet: oslo-3/events; the last 40"),
        (replace(ROW, read=0, read_to=None), (), Health.UNKNOWN, "Not compared yet"),
        (replace(ROW, restored=True, resent=50), (), Health.WARNING, "50 were sent again from a restored backup"),
        (replace(ROW, gaps=3), (), Health.DOWN, "3 acknowledged events are not accounted for: oslo-3/events"),
        (replace(ROW, gaps=1), (), Health.DOWN, "1 acknowledged event is not accounted for"),
        (replace(ROW, buffered=4), (), Health.DOWN, "6 acknowledged events are not accounted for"),
        (replace(ROW, doubles=2), (), Health.DOWN, "No event is missing, but 2 are duplicates"),
        (replace(ROW, out_of_order=2), (), Health.DOWN, "2 out of order"),
        (replace(ROW, lost=5), (LOSS,), Health.WARNING, "5 of them were reported as lost"),
        (replace(ROW, edge="\x1b[31m", gaps=1), (), Health.DOWN, "\\x1b[31m"),
    ],
)
def test_the_verdict_says_it_in_words(
    row: IntegrityRow, losses: tuple[LossView, ...], health: Health, words: str
) -> None:
    found = verdict([row], losses, stale=False)
    assert found.health is health
    assert words in found.text


def test_nothing_is_called_good_on_old_numbers() -> None:
    found = verdict([ROW], [], stale=True)
    assert found.health is Health.UNKNOWN
    assert "at the last update" in found.text
    assert verdict([replace(ROW, gaps=1)], [], stale=True).health is Health.DOWN


def test_damage_that_cost_records_is_the_verdict_and_damage_that_was_put_right_is_not() -> None:
    found = verdict([ROW], [], stale=False, damage=[Damage(1, "events", 0, 500, 10, "aside")])
    assert found.health is Health.DOWN
    assert "offsets 500 to 509" in found.details[0]
    assert verdict([ROW], [], stale=False, damage=[Damage(1, "events", 0, 500, 0, "aside")]).health is Health.OK


def test_without_reports_there_is_no_verdict() -> None:
    assert verdict([], [], stale=False).health is Health.UNKNOWN


def test_what_was_not_read_is_said() -> None:
    found = verdict([replace(ROW, read=0, read_from=None, read_to=None)], [], stale=False)
    assert any("not read any" in detail for detail in found.details)


def test_an_outage_loses_nothing() -> None:
    for picture in (healthy_picture(), outage_picture()):
        assert verdict(picture.integrity, picture.losses, stale=False).health is Health.OK


@pytest.mark.parametrize("width", [40, 78, 90, 118, 160])
@pytest.mark.parametrize("payload", [*HOSTILE, "漢字" * 200, b"short"])
def test_a_row_has_exactly_its_width_or_less(width: int, payload: bytes | str) -> None:
    columns = columns_for(width)
    one = event(payload, device="設備" * 20, topic="a/" * 100)
    line = plain(row_line(one, columns, width, ellipsis="…"))
    assert cell_len(line) <= max(width, sum(column.width + 1 for column in columns))
    assert line.isprintable()
    assert plain(header_line(columns)).endswith("Payload")


@given(st.lists(st.text(max_size=8), max_size=5), st.integers(0, 30))
def test_a_cut_line_fits(texts: list[str], width: int) -> None:
    line: Line = tuple(Piece(text) for text in texts)
    assert cell_len(plain(cut_line(line, width, "~"))) <= width


def test_a_row_shows_the_ends_of_names_that_begin_alike() -> None:
    line = plain(row_line(event(b"1", device="very-long-plant-name/pump-17"), columns_for(78), 78, ellipsis="…"))
    assert "pump-17" in line


def test_headers_show_our_own_first_and_a_devices_copies_of_them_apart() -> None:
    one = event(b"1", headers=[("edge", b"forged"), ("unit", b"\x1b[2J"), ("empty", None)])
    text = "\n".join(plain(line) for line in event_lines(one))
    assert "edge      oslo-3" in text
    assert "edge = forged" in text
    assert "unit = \\x1b[2J" in text
    assert "empty = null" in text


def test_a_record_that_no_edge_wrote_is_shown() -> None:
    bare = Event(stream="s", partition=0, offset=5, device="", event_time_ms=2**62, payload=b"")
    text = "\n".join(plain(line) for line in event_lines(bare))
    assert "not written by an edge" in text
    assert "ms since 1970" in text


def test_commands_survive_a_shell() -> None:
    hostile = replace(EVENT, stream="a; rm -rf $HOME")
    assert "a; rm -rf $HOME" in shlex.split(event_command("h:1", hostile))
    assert shlex.split(tail_command("h:1,h:2", "events", TailFrom.EARLIEST)) == [
        "tidegate", "tail", "events", "--core", "h:1,h:2", "--from", "earliest",
    ]  # fmt: skip


def test_exported_rows_have_every_column_and_bytes_in_base64() -> None:
    rows = list(export_rows([Row(1, EVENT, None), Row(2, event(b"\xff\x00"), None)]))
    assert all(len(row) == len(COLUMNS) for row in rows)
    assert rows[0][-2:] == ('{"temperature": 1}', None)
    assert rows[1][-2:] == (None, "/wA=")


def test_inks_are_told_apart_by_more_than_colour() -> None:
    lines = timeline_lines(trace_of(EVENT, group_done=False), "", symbols.ASCII, width=78, height=40)
    signs_of = {piece.text for line in lines for piece in line if piece.ink in (TextRole.GOOD, TextRole.WARNING)}
    assert f"{symbols.ASCII.healths[Health.OK]} " in signs_of
    assert f"{symbols.ASCII.healths[Health.UNKNOWN]} " in signs_of


def test_a_tail_begins_with_the_busiest_stream_once_that_is_known() -> None:
    streams = (stream("a", 1, rate=40.0), stream("z", 1, rate=0.0))
    unread = replace(healthy_picture(), streams=streams, freshness={})
    assert proposed_stream(unread) == ""
    read = replace(unread, freshness={Source.STREAMS: Freshness(read_at_ms=NOW_MS)})
    assert proposed_stream(read) == "a"
