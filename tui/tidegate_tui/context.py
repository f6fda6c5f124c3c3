"""Defines what every screen is given: the source of its data, its permissions and its drawing characters."""

from collections.abc import Callable
from dataclasses import dataclass

from tidegate_admin.observe.state.feed import Feed
from tidegate_tui.operations import Operations
from tidegate_tui.symbols import Symbols


@dataclass(frozen=True, slots=True, kw_only=True)
class MonitorContext:
    """Holds what the app gives to every screen."""

    feed: Feed
    core: str
    """The core's addresses as the user typed them, for the commands that can be copied."""
    write: bool
    """Whether it may change anything in the cluster."""
    operations: Operations | None
    """Mutes, restarts and logs. They need `write` too."""
    symbols: Symbols
    now_ms: Callable[[], int]
    """The monitor's clock, ms since the Unix epoch; ages on the screen are measured against it."""
