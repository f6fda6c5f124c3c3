"""Lists the monitor's screens with their keys, and switches between them."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

from textual.app import App
from textual.screen import Screen


class ScreenEntry(NamedTuple):
    """Describes one screen. The app imports `screens.<name>` when the screen is first opened, to start quickly."""

    key: str
    name: str
    title: str
    class_name: str
    about: str


SCREENS: Final = (
    ScreenEntry("1", "overview", "Overview", "OverviewScreen", "The way of an event, hop by hop, and what is wrong"),
    ScreenEntry("2", "edges", "Edges", "EdgesScreen", "Each edge: online, backlog, oldest event, disk, rates"),
    ScreenEntry(
        "3", "streams", "Streams", "StreamsScreen", "Each stream and its partitions: leader, replicas, size, rate"
    ),
    ScreenEntry("4", "groups", "Groups", "GroupsScreen", "Each consumer group: members, lag in events and seconds"),
    ScreenEntry("5", "tail", "Tail", "TailScreen", "Events as they come, filtered, compared, plotted"),
    ScreenEntry("6", "trace", "Trace", "TraceScreen", "One event through every hop with its times"),
    ScreenEntry(
        "7", "integrity", "Integrity", "IntegrityScreen", "Acknowledged, committed, read; gaps, doubles, losses"
    ),
    ScreenEntry("8", "cluster", "Cluster", "ClusterScreen", "Nodes, controller, elections, disk"),
    ScreenEntry("9", "commands", "Commands", "CommandsScreen", "What is on its way down, and how it ended"),
)


async def open_screen(app: App[Any], name: str) -> Screen[Any]:
    """Switch to a screen, close its detail views and dialogs, and return it once it is mounted."""
    await app.switch_mode(name)
    while len(app.screen_stack) > 1:
        await app.pop_screen()
    return app.screen_stack[0]
