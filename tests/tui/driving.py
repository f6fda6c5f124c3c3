"""Drives the monitor in tests, by giving it a snapshot and reading the text on its screen."""

from typing import Any

from tests.tui import pictures
from tests.tui.fake_feed import FakeFeed
from tidegate_admin.observe.state.model import Snapshot
from tidegate_tui.app import MonitorApp

ROOMY = (120, 34)
SMALL = (80, 24)


def monitor(picture: Snapshot, **options: Any) -> MonitorApp:
    """The monitor of a picture, with the pictures' clock."""
    return MonitorApp(FakeFeed(picture), core=pictures.CORE, now_ms=pictures.now_ms, **options)


def feed_of(app: MonitorApp) -> FakeFeed:
    """The feed that the test drives."""
    assert isinstance(app.feed, FakeFeed)
    return app.feed


def screen_text(app: MonitorApp) -> str:
    """What a person reads, line by line, after the filters that the terminal's output goes through."""
    width, height = app.size
    lines = app.screen._compositor.render_strips()
    background = app.screen.styles.background
    for strip in lines[:height]:
        assert strip.cell_length == width
    return "\n".join("".join(segment.text for segment in _filtered(app, list(strip), background)) for strip in lines)


def _filtered(app: MonitorApp, segments: list[Any], background: Any) -> list[Any]:
    for line_filter in app.get_line_filters():
        segments = line_filter.apply(segments, background)
    return segments
