"""Defines what an operator says about sensors while the service runs: mutes and retirements. It does no I/O."""

from __future__ import annotations

from pydantic import BaseModel, ConfigDict

from tidegate.alarms import Alarm


class Target(BaseModel):
    """A site, or one of its sensors."""

    model_config = ConfigDict(frozen=True)

    site: str
    sensor: str = ""
    """The sensor as its alarms name it, or its topic or its device alone. Empty: the whole site."""

    def covers(self, alarm: Alarm) -> bool:
        """Whether an alarm is about this site or sensor."""
        return alarm.site == self.site and self.sensor in ("", alarm.sensor, alarm.topic, alarm.device)


class Mute(Target):
    """A period in which alarms are recorded and not sent."""

    from_ms: int
    until_ms: int


class Retirement(Target):
    """A sensor is gone. It is watched again if it sends a usable value after this time."""

    time_ms: int
