"""Stories of key presses in the tail, the trace and the integrity screen: what a person does, and what is then seen."""

import asyncio
from dataclasses import replace

import pytest

from tests.tui.pictures import CORE, healthy_picture, lost_core_picture, now_ms, outage_picture
from tests.tui.tail.scripted import HOSTILE, STREAM, event, readings, trace_of
from tests.tui.tail.stage import stage
from tidegate_admin.observe.state.feed import TailFrom
from tidegate_admin.observe.state.model import LossView
from tidegate_tui.events.tail_state import EVENTS_MAX
from tidegate_tui.widgets.tail import EventList


async def test_follows_the_busiest_stream_and_shows_what_comes() -> None:
    async with stage() as on:
        await on.until("waiting for the first event")
        assert on.feed.tails == [(STREAM, TailFrom.LATEST)]
        await on.give(*readings(200))
        await on.until("200 seen")
        assert "● live" in on.text
        assert "09:18:39.500" in on.text
        assert "09:17:00.000" not in on.text
        await on.give(event({"newest": 1}, number=500, device="newest-device"))
        await on.until("newest-device")


@pytest.mark.slow
async def test_space_freezes_and_lets_go_on() -> None:
    async with stage() as on:
        await on.give(*readings(100))
        await on.press("space")
        frozen = on.text
        await on.give(*readings(300, first=100))
        await on.until("frozen, 300 new")
        assert "09:18:39" not in on.text
        assert frozen.splitlines()[5] == on.text.splitlines()[5]
        await on.press("space")
        await on.until("● live")
        assert "400 seen" in on.text


@pytest.mark.slow
async def test_moving_up_freezes_by_itself_and_selects() -> None:
    async with stage() as on:
        await on.give(*readings(100))
        await on.press("up", "up")
        assert on.tail.frozen
        await on.until("FROZEN")
        selected = on.tail.query_one(EventList).selected
        assert selected is not None
        assert selected.event.offset == 1_800_097
        await on.press("home")
        await on.until("09:17:00.000")
        await on.press("end", "pageup", "pagedown")
        selected = on.tail.query_one(EventList).selected
        assert selected is not None
        assert selected.event.offset == 1_800_099


@pytest.mark.slow
async def test_a_filter_by_field_shows_what_passes_and_escape_takes_it_away() -> None:
    async with stage() as on:
        await on.give(*readings(200))
        await on.press("slash")
        await on.type("temperature > 73 and topic = plant/oslo/#")
        await on.press("enter")
        await on.until("match")
        devices = {row.event.device for row in on.tail.state.followed.copy()}
        assert devices == {"oslo-3/pump-1", "oslo-3/boiler-4"}
        assert all(row.event.json()["temperature"] > 73 for row in on.tail.state.followed.copy())
        await on.press("escape")
        await on.until("200 kept")
        assert "match" not in on.text


@pytest.mark.slow
async def test_a_wrong_filter_is_refused_with_a_caret_below_the_place() -> None:
    async with stage() as on:
        await on.give(*readings(20))
        await on.press("slash")
        await on.type("x = 1 and y =")
        await on.until("expected a value after")
        lines = on.text.splitlines()
        typed = next(number for number, line in enumerate(lines) if "filter /" in line)
        assert lines[typed + 1].rstrip().endswith("^")
        assert lines[typed + 1].index("^") == lines[typed].index("y =") + 3
        await on.press("enter")
        assert not on.tail.state.filter
        await on.press("escape")
        await on.until(lambda: "filter /" not in on.text)


async def test_the_difference_to_the_payload_before_is_seen() -> None:
    async with stage() as on:
        await on.give(event({"t": 20.5, "ok": True}, number=1), event({"t": 21.0, "new": 1}, number=2))
        await on.press("d")
        await on.until("20.5 ▶ 21.0")
        assert "(+0.5)" in on.text
        assert "+ new" in on.text
        assert "- ok" in on.text
        await on.press("d")
        await on.until("the edge's clock")
        assert "sequence  1,204,002" in on.text
        await on.press("d")
        await on.until('"t": 21.0')


@pytest.mark.slow
async def test_a_field_is_plotted_for_the_device_and_p_ends_it() -> None:
    async with stage() as on:
        await on.give(*readings(200))
        await on.press("up", "p")
        await on.until("Field to plot")
        await on.press("enter")
        await on.until("25 values")
        assert "kWh" in on.text
        assert any("\u2800" < char <= "\u28ff" for char in on.text)
        await on.press("space")
        await on.give(*readings(16, first=200))
        await on.until("27 values")
        await on.press("p")
        await on.until(lambda: "27 values" not in on.text)


async def test_an_event_without_numbers_can_not_be_plotted_and_says_so() -> None:
    async with stage() as on:
        await on.give(event("just words"))
        await on.press("p")
        await on.told("no numeric field to plot")


@pytest.mark.slow
async def test_the_selected_event_is_traced_until_nothing_is_outstanding() -> None:
    async with stage() as on:
        await on.give(*readings(20))
        one = readings(20)[-1]
        on.feed.traces = [trace_of(one, group_done=False), trace_of(one, group_done=True)]
        await on.press("t")
        await on.until("1 step is pending")
        assert "(clocks differ)" in on.text
        assert "+120 ms" in on.text
        await on.until("All steps are complete")
        traced = on.feed.traced
        await on.press("escape")
        await on.until("20 seen")
        assert on.feed.traced == traced


@pytest.mark.slow
async def test_a_trace_that_is_refused_says_why_and_tries_again() -> None:
    async with stage(size=(120, 40)) as on:
        await on.give(*readings(4))
        on.feed.trace_refusal = "the core does not answer"
        on.feed.traces = [trace_of(readings(4)[-1])]
        await on.press("t")
        await on.until("the core does not answer; trying again")
        on.feed.trace_refusal = ""
        await on.until("All steps are complete")


async def test_the_trace_screen_without_an_event_says_how_to_choose_one() -> None:
    async with stage("trace") as on:
        await on.until("No event is traced yet")


@pytest.mark.slow
@pytest.mark.parametrize("ascii_only", [False, True])
async def test_hostile_payloads_are_shown_and_never_obeyed(ascii_only: bool) -> None:
    async with stage(size=(120, 40), ascii_only=ascii_only) as on:
        hostile = [
            event(payload, number=number, device="\x1b[2Jdevice\u202e", topic="[red]t[/red]/\u200b")
            for number, payload in enumerate(HOSTILE)
        ]
        await on.give(*hostile)
        await on.press("space")
        for _ in hostile:
            for _ in range(3):
                await on.press("d")
                for char in on.text.replace("\n", ""):
                    assert char.isprintable(), repr(char)
                    assert char not in "\u202e\u202a\u200b\ufeff"
            await on.press("up")
        assert "[red]" in on.text
        if ascii_only:
            assert on.text.isascii()


async def test_binary_is_dumped_with_a_guess() -> None:
    async with stage() as on:
        await on.give(event(b"\x1f\x8b\x08\x00" + bytes(range(200))))
        await on.until("perhaps gzip")
        assert "000000  1f 8b 08 00" in on.text


async def test_an_empty_stream_waits_and_says_so() -> None:
    async with stage() as on:
        await on.until("waiting for the first event")
        assert "no event yet" in on.text
        await on.press("t", "p", "d", "up", "c", "space", "space")
        await on.told("There is no event to trace yet")


async def test_a_cluster_without_streams_says_so_and_follows_the_first_that_is_made() -> None:
    well = healthy_picture()
    async with stage(picture=replace(well, streams=())) as on:
        await on.until("No stream to follow yet")
        on.feed.show(well)
        await on.until("waiting for the first event")
        await on.give(*readings(3))


@pytest.mark.slow
async def test_a_stream_that_is_gone_names_those_that_are_there() -> None:
    well = healthy_picture()
    async with stage(picture=well) as on:
        await on.press("s")
        await on.until("Stream to follow")
        on.feed.show(replace(well, streams=well.streams[:2]))
        await on.press("down", "enter")
        await on.until("the core has no stream 'tidegate.edges'")
        assert "alarms, events" in on.text
        on.feed.show(well)
        await on.press("n")
        await on.until("waiting for the first event")


@pytest.mark.slow
async def test_another_stream_is_followed_from_its_beginning() -> None:
    async with stage() as on:
        await on.give(*readings(10))
        await on.press("s")
        await on.until("Stream to follow")
        await on.press("up", "enter")
        await on.until("alarms")
        await on.press("b")
        await on.until("from its start")
        assert on.feed.tails[1:] == [("alarms", TailFrom.LATEST), ("alarms", TailFrom.EARLIEST)]
        await on.until(lambda: on.feed.open_tails == 1)


async def test_while_the_core_is_lost_the_events_stay_and_it_says_so() -> None:
    async with stage() as on:
        await on.give(*readings(30))
        on.feed.show(lost_core_picture())
        await on.until("reconnecting")
        assert "30 seen" in on.text
        on.feed.show(healthy_picture())
        await on.until("● live")
        await on.give(*readings(10, first=30))
        await on.until("40 seen")


@pytest.mark.slow
async def test_a_full_buffer_says_how_many_it_let_go() -> None:
    async with stage() as on:
        await on.give(*readings(EVENTS_MAX + 500))
        await on.until("500 scrolled out")
        assert "10,000 kept" in on.text


async def test_what_is_copied_is_what_is_shown() -> None:
    async with stage() as on:
        await on.give(event(b'{"text": "\x7f\xc2\x9b31m"}'))
        await on.press("c")
        assert on.app.clipboard == '{\n  "text": "\\x7f\\x9b31m"\n}'
        await on.press("C")
        assert on.app.clipboard == f"tidegate tail events --core {CORE} --from latest"
        await on.press("space", "C")
        assert on.app.clipboard.startswith(f"kcat -b {CORE} -C -t events -p 0 -o 1800000 -c 1")


async def test_what_passes_the_filter_is_exported_whole() -> None:
    async with stage() as on:
        await on.give(*readings(40), event(b"\xff\xfe", number=41))
        export = on.tail.export()
        assert export is not None
        rows = [dict(zip(export.columns, row, strict=True)) for row in export.rows]
        assert len(rows) == 41
        assert rows[0]["device"] == "oslo-3/pump-1"
        assert rows[-1]["payload_base64"] == "//4="


@pytest.mark.slow
async def test_the_selected_event_alone_and_back() -> None:
    async with stage() as on:
        await on.give(*readings(20))
        await on.press("enter")
        await on.until(lambda: "Time (UTC)" not in on.text)
        await on.press("escape")
        await on.until("Time (UTC)")


@pytest.mark.slow
async def test_a_wide_terminal_has_list_detail_and_plot_side_by_side() -> None:
    async with stage(size=(150, 40)) as on:
        await on.give(*readings(60))
        await on.press("p", "enter")
        await on.until("last 81.4")
        first = next(line for line in on.text.splitlines() if "Time (UTC)" in line)
        assert "Payload" in first


@pytest.mark.slow
async def test_a_tail_that_nobody_looks_at_goes_on_for_a_while_and_ends_with_the_monitor() -> None:
    async with stage() as on:
        await on.give(*readings(10))
        tail = on.tail
        await on.press("1")
        on.feed.give(readings(10, first=10))
        await on.until(lambda: tail.state.seen == 20)
        await on.press("5")
        await on.until("20 seen")
        feed = on.feed
    await asyncio.sleep(0)
    assert feed.open_tails == 0


async def test_integrity_says_that_every_event_is_accounted_for() -> None:
    async with stage("integrity") as on:
        await on.until("Every acknowledged event is accounted for")
        assert "bergen-1/events  1,274,237 acknowledged" in on.text
        await on.press("down")
        await on.until("bergen-2/events")


@pytest.mark.slow
async def test_enter_on_an_edge_in_integrity_shows_its_events() -> None:
    async with stage("integrity") as on:
        await on.until("bergen-1")
        await on.press("enter")
        await on.until('edge = "bergen-1"')
        await on.give(*readings(16))
        assert {row.event.edge for row in on.tail.state.followed.copy()} == {"bergen-1"}


async def test_integrity_counts_what_an_edge_that_is_offline_still_has() -> None:
    async with stage("integrity", outage_picture()) as on:
        await on.until("14,720 still at edges")
        await on.until("✖ down")


async def test_integrity_names_what_is_missing_and_what_was_dropped_and_why() -> None:
    well = healthy_picture()
    rows = (replace(well.integrity[0], gaps=17), *well.integrity[1:])
    loss = LossView(
        edge="oslo-3", stream="events", first_sequence=40, last_sequence=50, count=11, reason="buffer full: \x1b[2J",
        at_ms=now_ms() - 60_000,
    )  # fmt: skip
    async with stage("integrity", replace(well, integrity=rows, losses=(loss,)), size=(120, 36)) as on:
        await on.until("17 acknowledged events are not accounted for: bergen-1/events")
        assert "11 events were dropped" in on.text
        assert "buffer full: \\x1b[2J" in on.text
        export = on.app.monitor_screen.export() if on.app.monitor_screen else None
        assert export is not None
        assert len(list(export.rows)) == len(rows)


async def test_integrity_calls_nothing_good_while_the_core_is_lost() -> None:
    async with stage("integrity", lost_core_picture(), size=(120, 36)) as on:
        await on.until("was accounted for at the last update")
