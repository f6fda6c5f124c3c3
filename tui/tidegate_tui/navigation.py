"""Lists the monitor's screens with their keys, and switches between them."""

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
    ScreenEntry("1", "overview", "Overview", "OverviewScreen", "The whole pipeline, the worst sites and all alerts"),
    ScreenEntry("0", "sensors", "Sensors", "SensorsScreen", "The last value of each sensor, with search and plots"),
    ScreenEntry("a", "alarms", "Alarms", "AlarmsScreen", "The open alarms, which your rules have raised"),
    ScreenEntry("2", "edges", "Sites", "EdgesScreen", "Each site's state, backlog, disk and rates"),
    ScreenEntry("3", "streams", "Streams", "StreamsScreen", "Each stream's partitions, leaders, size and rate"),
    ScreenEntry("4", "groups", "Groups", "GroupsScreen", "Each consumer group's members and lag"),
    ScreenEntry("5", "tail", "Tail", "TailScreen", "Live events, with a filter"),
    ScreenEntry("6", "trace", "Trace", "TraceScreen", "When one event passed each hop"),
    ScreenEntry("7", "integrity", "Integrity", "IntegrityScreen", "Missing, duplicate and lost events"),
    ScreenEntry("8", "cluster", "Cluster", "ClusterScreen", "Nodes, controller, elections, disk"),
    ScreenEntry("9", "commands", "Commands", "CommandsScreen", "Pending commands and recent outcomes"),
)
"""In the order of the tabs. A screen's key and name never change."""


async def open_screen(app: App[Any], name: str) -> Screen[Any]:
    """Switch to a screen, close its detail views and dialogs, and return it once it is mounted."""
    await app.switch_mode(name)
    while len(app.screen_stack) > 1:
        await app.pop_screen()
    return app.screen_stack[0]
