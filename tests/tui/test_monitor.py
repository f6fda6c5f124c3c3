"""What the monitor does, key by key: driven as a person drives it, read as the text on its screen."""

import csv
import json
from dataclasses import replace
from pathlib import Path

import pytest
from textual.pilot import Pilot
from textual.widgets import Input

from tests.support.waiting import until
from tests.tui import pictures
from tests.tui.driving import ROOMY, SMALL, feed_of, monitor, screen_text
from tidegate_admin.observe.state.model import Freshness, LinkState, Source
from tidegate_tui.app import MonitorApp
from tidegate_tui.navigation import SCREENS
from tidegate_tui.screens.edges import EdgesScreen
from tidegate_tui.widgets.table import LiveTable


def table(app: MonitorApp, name: str = "rows-table") -> LiveTable:
    return app.screen.query_one(f"#{name}", LiveTable)


async def type_text(pilot: Pilot[None], text: str) -> None:
    await pilot.press(*("minus" if char == "-" else "slash" if char == "/" else char for char in text))


@pytest.mark.slow
async def test_each_digit_opens_its_screen_and_marks_its_tab() -> None:
    app = monitor(pictures.healthy_picture())
    async with app.run_test(size=ROOMY) as pilot:
        for place in SCREENS:
            await pilot.press(place.key)
            await pilot.pause()
            assert app.monitor_screen is not None
            assert app.monitor_screen.title_word == place.title
            assert app.screen.query_one(f"#tab-{place.name}").has_class("-active")


@pytest.mark.slow
async def test_a_new_theme_is_seen_on_screens_that_were_left_before_it() -> None:
    shown = []
    for first, later in (("tide", "ebb"), ("ebb", "ebb")):
        app = monitor(pictures.healthy_picture(), theme=first)
        async with app.run_test(size=ROOMY) as pilot:
            await pilot.press("2", "1")
            await pilot.pause()
            app.theme = later
            await pilot.pause()
            await pilot.press("2")
            await pilot.pause()
            shown.append(app.screen._compositor.render_strips())
    assert shown[0] == shown[1]


@pytest.mark.slow
async def test_a_click_on_a_tab_opens_its_screen() -> None:
    app = monitor(pictures.healthy_picture())
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.click("#tab-groups")
        await pilot.pause()
        assert "3 groups" in screen_text(app)


@pytest.mark.slow
async def test_enter_drills_down_and_escape_comes_back_to_the_same_row() -> None:
    app = monitor(pictures.outage_picture())
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press("2", "down", "enter")
        await pilot.pause()
        assert "Site hamar-1" in screen_text(app)
        await pilot.press("escape")
        await pilot.pause()
        selected = table(app).selected
        assert selected is not None
        assert selected.key == "hamar-1"


@pytest.mark.slow
async def test_the_screens_own_key_leads_back_from_a_closer_look() -> None:
    app = monitor(pictures.outage_picture())
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press("2", "enter", "2")
        await pilot.pause()
        assert isinstance(app.screen, EdgesScreen)


@pytest.mark.slow
async def test_a_filter_works_with_each_letter_and_escape_clears_it() -> None:
    app = monitor(pictures.healthy_picture())
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press("2", "slash")
        await type_text(pilot, "oslo")
        await pilot.pause()
        assert [row.key for row in table(app).shown_rows] == ["oslo-1", "oslo-2", "oslo-3"]
        await type_text(pilot, " -1")
        await pilot.pause()
        # `-1` is in the text of every edge that has one device less; only names count here
        assert all("oslo" in row.key for row in table(app).shown_rows)
        await pilot.press("enter", "escape")
        await pilot.pause()
        assert len(table(app).shown_rows) == 8
        assert app.focused is table(app)


@pytest.mark.slow
async def test_a_filter_that_nothing_matches_says_how_to_clear_it() -> None:
    app = monitor(pictures.healthy_picture())
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press("2", "slash")
        await type_text(pilot, "zzz")
        await pilot.pause()
        assert "Nothing matches 'zzz' (Esc clears the filter)." in screen_text(app)


@pytest.mark.slow
async def test_a_click_on_a_title_sorts_and_another_turns_the_order_round() -> None:
    app = monitor(pictures.outage_picture())
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press("2")
        await pilot.pause()
        await pilot.click("#rows-table", offset=(4, 0))
        await pilot.pause()
        names = [row.key for row in table(app).shown_rows]
        assert names == sorted(names)
        await pilot.click("#rows-table", offset=(4, 0))
        await pilot.pause()
        assert [row.key for row in table(app).shown_rows] == sorted(names, reverse=True)


@pytest.mark.slow
async def test_the_cursor_stays_on_its_row_while_rows_come_and_change_places() -> None:
    app = monitor(pictures.healthy_picture())
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press("2", "end")
        await pilot.pause()
        before = table(app).selected
        feed_of(app).show(pictures.outage_picture())
        await pilot.pause()
        after = table(app).selected
        assert before is not None
        assert after is not None
        assert before.key == after.key


@pytest.mark.slow
async def test_a_new_picture_repaints_only_the_cells_that_changed() -> None:
    app = monitor(pictures.large_picture())
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press("2", "s")  # by the name of the state, so that no row changes its place
        await pilot.pause()
        rows = table(app)
        rows.sort_by(0, descending=False)
        await pilot.pause()
        rows.cells_written = 0
        feed_of(app).show(pictures.large_picture())
        await pilot.pause()
        assert rows.cells_written == 0
        feed_of(app).show(replace(pictures.large_picture(moment=1), now_ms=pictures.NOW_MS))
        await pilot.pause()
        visible = rows.size.height - 1
        # a tenth of the edges has another rate; "In" and "Out" of those that are visible
        assert 0 < rows.cells_written <= 2 * (visible // 10 + 1)


async def test_c_copies_the_selected_row_as_plain_text() -> None:
    app = monitor(pictures.outage_picture())
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press("2", "c")
        await pilot.pause()
        assert app.clipboard.startswith("Site: oslo-3\tState: ✖ offline\tBacklog: 12,410")


async def test_what_was_copied_is_told_by_its_first_line() -> None:
    app = monitor(pictures.healthy_picture())
    async with app.run_test(size=SMALL) as pilot:
        app.monitor_screen.copy("first\tcell\nsecond\nthird", "")
        await pilot.pause()
        assert app.clipboard == "first\tcell\nsecond\nthird"
        assert told(app) == ["first  cell and 2 more lines"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "command"),
    [
        ("2 C", r"kcat -b 127.0.0.1:9092 -C -t tidegate.edges -o beginning -e -q -f '%k\t%s\n' | grep -F -- oslo-3"),
        ("3 C", "tidegate tail events --core 127.0.0.1:9092"),
        ("3 enter down C", r"kcat -b 127.0.0.1:9092 -C -t events -p 1 -o -10 -e -f '%o %T %k %s\n'"),
        ("4 C", "kafka-consumer-groups.sh --bootstrap-server 127.0.0.1:9092 --describe --group dashboards"),
        ("7 C", r"kcat -b 127.0.0.1:9092 -C -t tidegate.losses -o beginning -e -q -f '%k\t%s\n'"),
        ("8 C", "kcat -b 10.4.0.11:9092 -L"),
    ],
)
async def test_what_is_selected_can_be_copied_as_a_command(keys: str, command: str) -> None:
    app = monitor(pictures.outage_picture())
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press(*keys.split())
        await pilot.pause()
        assert app.clipboard.startswith(command)


def told(app: MonitorApp) -> list[str]:
    """What stands in the notes at the corner, before they are wrapped."""
    return [note.message for note in app._notifications]


async def until_shown(pilot: Pilot[None], app: MonitorApp, text: str) -> None:
    async def is_shown():
        await pilot.pause(0.02)
        return text in " ".join(screen_text(app).split()) or text in " ".join(told(app))

    await until(is_shown, f"the screen shows {text!r}", every_s=0, show=lambda: screen_text(app))


async def test_e_exports_what_the_filter_lets_through_as_jsonl(tmp_path: Path) -> None:
    app = monitor(pictures.outage_picture())
    file = tmp_path / "edges.jsonl"
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press("2", "slash")
        await type_text(pilot, "oslo")
        await pilot.press("enter", "e")
        await pilot.pause()
        app.screen.query_one(Input).value = str(file)
        await pilot.press("enter")
        await until_shown(pilot, app, "3 rows written to")
    rows = [json.loads(line) for line in file.read_text().splitlines()]
    assert [row["edge"] for row in rows] == ["oslo-3", "oslo-1", "oslo-2"]
    assert rows[0]["backlog_events"] == 12_410
    assert rows[0]["in_per_s"] == 150.0


async def test_e_exports_csv_in_which_no_name_is_a_formula(tmp_path: Path) -> None:
    app = monitor(replace(pictures.healthy_picture(), edges=(pictures.edge("=cmd()"), pictures.edge("plain"))))
    file = tmp_path / "edges.csv"
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press("2", "e")
        await pilot.pause()
        app.screen.query_one(Input).value = str(file)
        await pilot.press("enter")
        await until_shown(pilot, app, "2 rows written to")
    with file.open(newline="") as lines:
        assert [row["edge"] for row in csv.DictReader(lines)] == ["'=cmd()", "plain"]


async def test_an_export_never_overwrites_a_file_and_says_so(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)  # a short name: where a long one wraps is up to the machine
    app = monitor(pictures.healthy_picture())
    file = tmp_path / "edges.jsonl"
    file.write_text("mine")
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press("2", "e")
        await pilot.pause()
        app.screen.query_one(Input).value = file.name
        await pilot.press("enter")
        await until_shown(pilot, app, "already exists")
    assert file.read_text() == "mine"


async def test_a_frozen_screen_keeps_its_values_and_goes_on_with_the_newest() -> None:
    app = monitor(pictures.outage_picture())
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press("2", "space")
        feed_of(app).show(pictures.healthy_picture())
        await pilot.pause()
        assert "1 offline" in screen_text(app)
        assert "FROZEN" in screen_text(app)
        await pilot.press("space")
        await pilot.pause()
        assert "all online" in screen_text(app)
        assert "FROZEN" not in screen_text(app)


async def test_a_lost_core_is_said_with_its_reason_and_recovers_by_itself() -> None:
    app = monitor(pictures.healthy_picture())
    async with app.run_test(size=ROOMY) as pilot:
        feed_of(app).show(pictures.lost_core_picture())
        await pilot.pause()
        text = screen_text(app)
        assert "The core has been unreachable for 42 s: 127.0.0.1:9092: connection refused. These are the last" in text
        assert "edges 42 s ago, stale" in text
        assert "oslo-3" in text
        feed_of(app).show(pictures.healthy_picture())
        await pilot.pause()
        assert "unreachable" not in screen_text(app)


async def test_ages_grow_while_no_picture_comes() -> None:
    clock = [pictures.NOW_MS]
    app = MonitorApp(feed_of(monitor(pictures.healthy_picture())), core=pictures.CORE, now_ms=lambda: clock[0])
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.pause()
        assert "stale" not in screen_text(app)
        clock[0] += 60_000
        await until_shown(pilot, app, "cluster 1 min ago, stale")


@pytest.mark.slow
async def test_each_screen_shows_the_age_of_what_it_draws() -> None:
    stale = {source: Freshness(read_at_ms=pictures.NOW_MS - 60_000) for source in Source}
    app = monitor(replace(pictures.healthy_picture(), freshness=stale))
    async with app.run_test(size=ROOMY) as pilot:
        for key in "12348":
            await pilot.press(key)
            await pilot.pause()
            assert "1 min ago, stale" in screen_text(app)


async def test_while_it_connects_the_monitor_says_so() -> None:
    picture = pictures.healthy_picture()
    app = monitor(
        replace(picture, link=replace(picture.link, state=LinkState.CONNECTING), edges=(), hops=(), freshness={})
    )
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.pause()
        assert "connecting 127.0.0.1:9092" in screen_text(app)
        assert "Connecting to 127.0.0.1:9092 ..." in screen_text(app)


async def test_screens_that_need_tidegates_streams_say_what_is_missing_and_the_others_work() -> None:
    app = monitor(pictures.another_kafka_picture())
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press("2")
        await pilot.pause()
        assert "Sites: this cluster has no stream tidegate.edges." in screen_text(app)
        for key, there in (("3", "2 streams"), ("4", "3 groups"), ("8", "3 nodes")):
            await pilot.press(key)
            await pilot.pause()
            assert there in screen_text(app)


async def test_without_write_the_keys_that_change_something_say_why_they_do_not() -> None:
    app = monitor(pictures.healthy_picture())
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press("4", "r")
        await until_shown(pilot, app, "start it with --write")
        await pilot.press("3", "enter", "m")
        await until_shown(pilot, app, "To move the leader of events-0")
    assert feed_of(app).changes == []


@pytest.mark.slow
async def test_a_leader_moves_only_after_its_name_is_typed() -> None:
    app = monitor(pictures.healthy_picture(), write=True)
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press("3", "enter", "down", "m")
        await until_shown(pilot, app, "New leader of events-1")
        await pilot.press("enter")
        await until_shown(pilot, app, "Type events-1 and press Enter")
        await type_text(pilot, "events")
        await pilot.press("enter")
        await until_shown(pilot, app, "The name does not match")
        assert feed_of(app).changes == []
        await type_text(pilot, "-1")
        await pilot.press("enter")
        await until_shown(pilot, app, "node 1 leads events-1 now")
    assert feed_of(app).changes == [("move", "events", "1", "1")]


async def test_an_empty_groups_offsets_are_reset_only_after_its_name_is_typed() -> None:
    empty = pictures.group("reports", lag=900, lag_s=3.0, members=0, rate=0.0)
    app = monitor(replace(pictures.healthy_picture(), groups=(empty,)), write=True)
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press("4", "r")
        await until_shown(pilot, app, "events to its start")
        await pilot.press("enter")
        await until_shown(pilot, app, "Type reports and press Enter")
        await type_text(pilot, "reports")
        await pilot.press("enter")
        await until_shown(pilot, app, "group reports reads events from its start now")
    assert feed_of(app).changes == [("reset", "reports", "events", "earliest")]


async def test_a_group_that_is_read_is_not_reset() -> None:
    app = monitor(pictures.healthy_picture(), write=True)
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press("4", "r")
        await until_shown(pilot, app, "has 3 members. Stop its consumers first")
    assert feed_of(app).changes == []


async def test_what_the_cluster_refuses_is_shown_with_its_reason() -> None:
    app = monitor(pictures.healthy_picture(), write=True)
    feed_of(app).refusal = "node 2 is not in sync"
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press("3", "enter", "m")
        await until_shown(pilot, app, "New leader of")
        await pilot.press("enter")
        await until_shown(pilot, app, "Type events-0")
        await type_text(pilot, "events-0")
        await pilot.press("enter")
        await until_shown(pilot, app, "node 2 is not in sync")


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys", ["1", "2", "2 enter", "3", "3 enter", "4", "4 enter", "5", "6", "7", "8", "question_mark"]
)
async def test_hostile_names_reach_the_terminal_as_plain_text(keys: str) -> None:
    app = monitor(pictures.hostile_picture())
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press(*keys.split())
        await pilot.pause()
        for strip in app.screen._compositor.render_strips():
            for segment in strip:
                assert segment.text.isprintable(), segment
                if "click me" in segment.text and segment.style is not None:
                    assert not any("click" in key for key in segment.style.meta), segment


@pytest.mark.slow
@pytest.mark.parametrize("keys", [*"1234567890", "2 enter", "3 enter", "4 enter", "2 slash", "question_mark", "ctrl+p"])
async def test_with_ascii_nothing_else_reaches_the_terminal(keys: str) -> None:
    app = monitor(pictures.hostile_picture(), ascii_only=True)
    async with app.run_test(size=SMALL) as pilot:
        await pilot.press(*keys.split())
        await pilot.pause()
        assert screen_text(app).isascii()


async def test_a_terminal_that_grows_is_used_at_once() -> None:
    app = monitor(pictures.healthy_picture())
    async with app.run_test(size=(60, 20)) as pilot:
        await pilot.pause()
        assert "80x24 is needed" in screen_text(app)
        await pilot.resize_terminal(*ROOMY)
        await pilot.pause()
        assert "Backlog and lag" in screen_text(app)


async def test_help_lists_every_key_of_the_screen() -> None:
    app = monitor(pictures.healthy_picture())
    async with app.run_test(size=(120, 60)) as pilot:
        await pilot.press("3", "enter", "question_mark")
        await pilot.pause()
        text = screen_text(app)
    for meaning in ("Move this partition's leader", "Show only rows", "Copy a command", "Cluster: Nodes"):
        assert meaning in text


async def test_what_is_gone_says_so_instead_of_showing_old_values() -> None:
    app = monitor(pictures.healthy_picture())
    async with app.run_test(size=ROOMY) as pilot:
        await pilot.press("2", "enter")
        feed_of(app).show(replace(pictures.healthy_picture(), edges=()))
        await pilot.pause()
        assert "is no longer known" in screen_text(app)
