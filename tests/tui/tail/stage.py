"""Runs the monitor on a scripted feed, and presses its keys."""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass

from textual.pilot import Pilot

from tests.support.waiting import until
from tests.tui.pictures import CORE, healthy_picture, now_ms
from tests.tui.tail.scripted import ScriptedFeed
from tidegate_admin.observe.state.model import Snapshot
from tidegate_tui.app import MonitorApp
from tidegate_tui.screens.tail import TailScreen
from tidegate_values.event import Event

DEADLINE_S = 20.0


@dataclass
class Stage:
    """A monitor that is looked at."""

    app: MonitorApp
    feed: ScriptedFeed
    pilot: Pilot[None]

    @property
    def text(self) -> str:
        """What is on the screen."""
        width, height = self.app.size
        lines = self.app.screen._compositor.render_strips()
        return "\n".join(line.text[:width] for line in lines[:height])

    @property
    def tail(self) -> TailScreen:
        screen = self.app.monitor_screen
        assert isinstance(screen, TailScreen)
        return screen

    async def press(self, *keys: str) -> None:
        for key in keys:
            await self.pilot.press(key)
        await self.pilot.pause()

    async def type(self, text: str) -> None:
        names = {" ": "space", "/": "slash", "=": "equals_sign", ">": "greater_than_sign", '"': "quotation_mark"}
        await self.press(*[names.get(char, char) for char in text])

    async def until(self, seen: str | Callable[[], bool]) -> None:
        """Wait until something is on the screen, or so."""

        async def is_seen():
            if seen in self.text if isinstance(seen, str) else seen():
                return True
            await self.pilot.pause(0.02)
            return False

        await until(is_seen, f"{seen!r} is seen", DEADLINE_S, every_s=0, show=lambda: self.text)

    async def told(self, words: str) -> None:
        """Wait for a notice; it may be wrapped on the screen."""
        await self.until(lambda: any(words in notice.message for notice in self.app._notifications))

    async def give(self, *events: Event) -> None:
        """Events come, and are drawn."""
        before = self.tail.state.seen
        self.feed.give(events)
        await self.until(lambda: self.tail.state.seen == before + len(events))
        await self.until(lambda: self.tail.drawn_events == self.tail.state.seen)


@asynccontextmanager
async def stage(
    first: str = "tail",
    picture: Snapshot | None = None,
    *,
    size: tuple[int, int] = (80, 24),
    ascii_only: bool = False,
) -> AsyncIterator[Stage]:
    feed = ScriptedFeed(healthy_picture() if picture is None else picture)
    app = MonitorApp(feed, core=CORE, first=first, now_ms=now_ms, ascii_only=ascii_only)
    async with app.run_test(size=size) as pilot:
        await pilot.pause()
        yield Stage(app, feed, pilot)
