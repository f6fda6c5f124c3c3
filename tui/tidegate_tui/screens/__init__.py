"""The screens of the monitor, in the order of their keys, and what each is given."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from importlib import import_module
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from tidegate_tui.model import Feed
from tidegate_tui.signs import Signs

if TYPE_CHECKING:
    from tidegate_tui.screens.base import MonitorScreen

# What every screen is given: where pictures come from, what it may do, how it may draw.


@dataclass(frozen=True, slots=True, kw_only=True)
class MonitorContext:
    """Given to each screen when it is made."""

    feed: Feed
    core: str
    """The addresses of the core as a person typed them, for commands to copy."""
    write: bool
    """Whether it may change anything in the cluster."""
    signs: Signs
    now_ms: Callable[[], int]
    """The monitor's clock, ms since the Unix epoch; ages on the screen are measured against it."""


# The screens of the monitor, in the order of their keys.


class Place(NamedTuple):
    """Where a screen is found; its module is loaded when the screen is first looked at, to start fast."""

    key: str
    name: str
    title: str
    class_name: str
    about: str

    def make(self, context: MonitorContext) -> MonitorScreen:
        """A new screen."""
        module = import_module(f"tidegate_tui.screens.{self.name}")
        return cast("MonitorScreen", getattr(module, self.class_name)(context))


PLACES: Final = (
    Place("1", "overview", "Overview", "OverviewScreen", "The way of an event, hop by hop, and what is wrong"),
    Place("2", "edges", "Edges", "EdgesScreen", "Each edge: online, backlog, oldest event, disk, rates"),
    Place("3", "streams", "Streams", "StreamsScreen", "Each stream and its partitions: leader, replicas, size, rate"),
    Place("4", "groups", "Groups", "GroupsScreen", "Each consumer group: members, lag in events and seconds"),
    Place("5", "tail", "Tail", "TailScreen", "Events as they come, filtered, compared, plotted"),
    Place("6", "trace", "Trace", "TraceScreen", "One event through every hop with its times"),
    Place("7", "integrity", "Integrity", "IntegrityScreen", "Acknowledged, committed, read; gaps, doubles, losses"),
    Place("8", "cluster", "Cluster", "ClusterScreen", "Nodes, controller, elections, disk"),
    Place("9", "commands", "Commands", "CommandsScreen", "What is on its way down, and how it ended"),
)
