"""Defines the operator's commands that the monitor offers. The command line supplies them, from its own code."""

from collections.abc import Sequence
from typing import Protocol

from tidegate.alarms import Alarm
from tidegate_admin.notices import Notice
from tidegate_runtime.writes import Write


class Operations(Protocol):
    """Acts with the monitor's login. A change returns what was done, in words. A failure raises `TidegateError`."""

    async def mute_end(self, until: str) -> str:
        """Return the time that `until` means to the alarm service. Text that is no time raises `ConfigError`."""

    async def mute(self, site: str, sensor: str | None, until: str, reason: str) -> str:
        """Do what `tidegate alarms mute` does. Without a sensor, that is for the whole site."""

    async def muted_sensors(self, alarm: Alarm) -> Sequence[str | None]:
        """Return the sensor of each mute that covers an alarm. None stands for the whole site."""

    async def unmute(self, site: str, sensor: str | None) -> str:
        """Do what `tidegate alarms unmute` does."""

    async def restart(self, site: str) -> str:
        """Do what `tidegate site restart` does."""

    async def log(self, site: str) -> Sequence[str]:
        """Return the lines that `tidegate site logs` prints."""

    async def keep(self, written: set[Write]) -> Sequence[Notice]:
        """Keep a change with the server's backup, as every command does when it has finished. Return the warnings."""
