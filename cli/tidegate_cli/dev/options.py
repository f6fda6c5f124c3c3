"""What can be asked of `tidegate dev`."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

DATA_DIR_VARIABLE: Final = "TIDEGATE_DEV_DATA_DIR"


@dataclass(frozen=True, slots=True, kw_only=True)
class PortWishes:
    """Ports that were asked for; None or empty takes the usual ones, or others where those are taken."""

    kafka: tuple[int, ...] = ()
    """One for each node of the core."""
    mqtt: int | None = None
    uplink: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class DevOptions:
    """Where the data is, what publishes, and what is shown."""

    data_dir: Path
    devices: int = 20
    """Simulated devices; 0 for none."""
    rate_hz: float = 2.0
    """Of each device."""
    ports: PortWishes = PortWishes()
    reset: bool = False
    """Begin with no data; what was there is deleted."""
    json_output: bool = False
    """Print the endpoints as one JSON object on stdout, and everything else on stderr."""
    monitor: bool = False
    """Open `tidegate tui`; the environment ends with it."""


def default_data_dir(environment: Mapping[str, str] = os.environ) -> Path:
    """$XDG_STATE_HOME/tidegate/dev: the same from wherever it is called, so that other terminals find it."""
    state_home = environment.get("XDG_STATE_HOME")
    base = Path(state_home) if state_home else Path.home() / ".local" / "state"
    return base / "tidegate" / "dev"
