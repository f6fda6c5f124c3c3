"""Tests typical uses of the monitor, each as a sequence of keys and the resulting screen."""

from collections.abc import Callable
from typing import Any

import pytest
from textual.command import CommandList
from textual.pilot import Pilot
from textual.widgets import Input

from tests.support.waiting import until
from tests.tui import pictures
from tests.tui.driving import ROOMY, SMALL, monitor

Snap = Callable[..., bool]


def test_a_newcomer_sees_events_flow_from_devices_to_groups(snap_compare: Snap) -> None:
    assert snap_compare(monitor(pictures.healthy_picture()), terminal_size=ROOMY)


def test_an_operator_sees_at_a_glance_that_something_is_wrong(snap_compare: Snap) -> None:
    assert snap_compare(monitor(pictures.outage_picture()), terminal_size=ROOMY)


def test_an_operator_goes_from_an_alert_to_the_edge_that_it_is_about(snap_compare: Snap) -> None:
    assert snap_compare(monitor(pictures.outage_picture()), terminal_size=ROOMY, press=["down", "enter"])


@pytest.mark.slow
def test_an_operator_looks_closer_at_an_edge_and_its_devices(snap_compare: Snap) -> None:
    assert snap_compare(monitor(pictures.outage_picture()), terminal_size=ROOMY, press=["2", "enter"])


def test_an_operator_finds_the_partition_without_a_leader(snap_compare: Snap) -> None:
    keys = ["3", "enter", "slash", *"no", "enter"]
    assert snap_compare(monitor(pictures.leader_died_picture()), terminal_size=ROOMY, press=keys)


def test_an_operator_sees_which_node_died_and_who_leads_now(snap_compare: Snap) -> None:
    assert snap_compare(monitor(pictures.leader_died_picture()), terminal_size=ROOMY, press=["8"])


def test_a_developer_sees_how_far_their_group_is_behind(snap_compare: Snap) -> None:
    assert snap_compare(monitor(pictures.healthy_picture()), terminal_size=ROOMY, press=["4"])


def test_a_developer_looks_closer_at_the_members_of_a_group(snap_compare: Snap) -> None:
    assert snap_compare(monitor(pictures.healthy_picture()), terminal_size=ROOMY, press=["4", "enter"])


def test_a_newcomer_asks_for_help(snap_compare: Snap) -> None:
    assert snap_compare(monitor(pictures.healthy_picture()), terminal_size=ROOMY, press=["2", "question_mark"])


def test_an_operator_reads_the_last_values_while_the_core_is_lost(snap_compare: Snap) -> None:
    assert snap_compare(monitor(pictures.lost_core_picture()), terminal_size=ROOMY)


def test_an_operator_types_the_name_before_a_leader_moves(snap_compare: Snap) -> None:
    app = monitor(pictures.healthy_picture(), write=True)
    keys = ["3", "enter", "m", "enter", *"events-"]
    assert snap_compare(app, terminal_size=ROOMY, press=keys)


def test_someone_looks_at_a_kafka_cluster_without_tidegate(snap_compare: Snap) -> None:
    assert snap_compare(monitor(pictures.another_kafka_picture()), terminal_size=ROOMY, press=["2"])


@pytest.mark.slow
@pytest.mark.parametrize("keys", ["1", "2", "3", "4", "8", "2 enter", "3 enter", "4 enter"])
def test_a_terminal_of_80x24_shows_what_matters(keys: str, snap_compare: Snap) -> None:
    assert snap_compare(monitor(pictures.outage_picture()), terminal_size=SMALL, press=keys.split())


def test_a_terminal_that_is_too_small_says_how_large_it_must_be(snap_compare: Snap) -> None:
    assert snap_compare(monitor(pictures.healthy_picture()), terminal_size=(60, 18))


@pytest.mark.parametrize("keys", ["1"])
def test_a_terminal_that_knows_ascii_alone_is_drawn_with_it(keys: str, snap_compare: Snap) -> None:
    assert snap_compare(monitor(pictures.outage_picture(), ascii_only=True), terminal_size=SMALL, press=keys.split())


@pytest.mark.slow
@pytest.mark.parametrize("theme", ["ebb", "colour-blind", "high-contrast"])
def test_a_theme_for_other_eyes(theme: str, snap_compare: Snap) -> None:
    assert snap_compare(monitor(pictures.outage_picture(), theme=theme), terminal_size=ROOMY)


def test_colours_are_left_out_where_no_color_is_set(snap_compare: Snap, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("NO_COLOR", "1")
    assert snap_compare(monitor(pictures.outage_picture()), terminal_size=ROOMY)


def test_someone_opens_the_palette_and_looks_for_a_theme(snap_compare: Snap) -> None:
    async def look(pilot: Pilot[Any]) -> None:
        await pilot.press("ctrl+p", *"high")
        await until(lambda: pilot.app.screen.query_one(CommandList).option_count == 1, every_s=0.05)
        await pilot.pause()
        pilot.app.screen.query_one(Input).cursor_blink = False
        await pilot.pause()

    assert snap_compare(monitor(pictures.healthy_picture()), terminal_size=ROOMY, run_before=look)
