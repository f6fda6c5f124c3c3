"""Defines what an operator says about sensors while the service runs: mutes and retirements. It does no I/O."""

from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from pydantic import BaseModel, ConfigDict, ValidationError

from tidegate.alarms import Alarm
from tidegate_admin.fleet.sites.labels import nearest
from tidegate_wire.errors import RefusedError

MUTES_MAX: Final = 5_000
"""At the limit, the mute that ended first makes room for a new one."""
RETIREMENTS_MAX: Final = 10_000
_MUTE_KEPT_MS: Final = 30 * 86_400_000
"""An ended mute is kept for the alarms of its period that arrive late."""
_RETIREMENT_KEPT_MS: Final = 365 * 86_400_000
_MUTE_KEY: Final = "mute/"
_RETIRED_KEY: Final = "retired/"

Changes = dict[str, bytes | None]
"""Records for `tidegate.alarms.state`. None deletes a key."""


class Target(BaseModel):
    """A site, or one of its sensors."""

    model_config = ConfigDict(frozen=True)

    site: str
    sensor: str = ""
    """The sensor as its alarms name it, or its topic or its device alone. Empty: the whole site."""
    reason: str = ""
    """The operator's note."""
    named: tuple[str, ...] = ()
    """The sensors that had `sensor` as their display name. It still covers them after a hub has renamed them."""

    @property
    def name(self) -> str:
        """The site, or the sensor with its site."""
        return f"{self.sensor} at {self.site}" if self.sensor else self.site

    def covers(self, alarm: Alarm) -> bool:
        """Whether an alarm is about this site or sensor."""
        return alarm.site == self.site and (
            self.sensor in ("", alarm.sensor_name, alarm.topic, alarm.device)
            or alarm.sensor in (self.sensor, *self.named)
        )


class Mute(Target):
    """A period in which alarms are recorded and not sent."""

    from_ms: int
    until_ms: int

    def is_ended_by(self, target: Target) -> bool:
        """Whether a target at its site means it, under this name of the sensor or another."""
        return target.sensor in ("", self.sensor) or {*(self.named or [self.sensor])} <= {target.sensor, *target.named}


class Retirement(Target):
    """A sensor is gone. It is watched again if it sends a usable value after this time."""

    time_ms: int


class MuteTable:
    """The stored mutes and retirements by their keys. Its changes are returned, for the caller to store."""

    def __init__(self) -> None:
        self.mutes: dict[str, Mute] = {}
        self.retirements: dict[str, Retirement] = {}

    def take(self, key: str, value: bytes | None, now_ms: int) -> None:
        """Take a record of the stream. One that can't be read silences nothing."""
        self.mutes.pop(key, None)
        self.retirements.pop(key, None)
        with suppress(ValidationError):
            if value and key.startswith(_MUTE_KEY):
                mute = Mute.model_validate_json(value)
                # A stored mute has begun, even if the operator's clock is ahead.
                self.mutes[key] = mute.model_copy(update={"from_ms": min(mute.from_ms, now_ms)})
            elif value and key.startswith(_RETIRED_KEY):
                self.retirements[key] = Retirement.model_validate_json(value)

    def lasting(self, now_ms: int) -> dict[str, Mute]:
        """The mutes that have not ended."""
        return {key: one for key, one in self.mutes.items() if one.until_ms > now_ms}

    def muted_until_ms(self, alarms: Iterable[Alarm], now_ms: int) -> dict[str, int]:
        """Return when each muted alarm's last mute ends, by the alarm's id."""
        by_site: defaultdict[str, list[Mute]] = defaultdict(list)
        for mute in sorted(self.lasting(now_ms).values(), key=lambda one: one.until_ms):
            by_site[mute.site].append(mute)
        return {alarm.id: one.until_ms for alarm in alarms for one in by_site[alarm.site] if one.covers(alarm)}

    def mute(self, mute: Mute) -> Changes:
        """Add a mute, or move the end of the one that its target has. Raises `RefusedError` at the limit."""
        lasting = self.lasting(mute.from_ms)
        for key, one in lasting.items():
            if (one.site, one.sensor) == (mute.site, mute.sensor):
                reason, named = mute.reason or one.reason, mute.named or one.named
                return {key: _encoded(one, until_ms=mute.until_ms, reason=reason, named=named)}
        if len(lasting) >= MUTES_MAX:
            raise RefusedError(f"there are {MUTES_MAX:,} mutes already", hint="unmute some, and mute whole sites")
        surplus = sorted(self.mutes, key=lambda key: -self.mutes[key].until_ms)[MUTES_MAX - 1 :]
        return {**dict.fromkeys(surplus), f"{_MUTE_KEY}{mute.site}/{mute.sensor}/{mute.from_ms}": _encoded(mute)}

    def unmute(self, target: Target, now_ms: int) -> Changes:
        """End a sensor's mute, or all mutes at a site. Raises `RefusedError` if there is none."""
        lasting = self.lasting(now_ms)
        at_site = {key: one for key, one in lasting.items() if one.site == target.site}
        if ended := [key for key, one in at_site.items() if one.is_ended_by(target)]:
            return {key: _encoded(lasting[key], until_ms=now_ms) for key in ended}
        sensors, sites = {one.sensor for one in at_site.values()}, {one.site for one in lasting.values()}
        if "" in sensors:
            raise RefusedError(f"all of {target.site} is muted", hint="unmute the site, and then mute single sensors")
        suggestion = nearest(target.sensor, sensors) if at_site else nearest(target.site, sites)
        raise RefusedError(f"{target.name} has no mute{suggestion}", hint="`tidegate alarms mutes` lists them")

    def retire(self, retirement: Retirement) -> Changes:
        """Add a retirement, or renew it. Raises `RefusedError` at the limit."""
        key = f"{_RETIRED_KEY}{retirement.site}/{retirement.sensor}"
        if key not in self.retirements and len(self.retirements) >= RETIREMENTS_MAX:
            raise RefusedError(
                f"{RETIREMENTS_MAX:,} sensors were retired within a year, which is the limit",
                hint="leave the sensor out of its rules with `exclude`",
            )
        return {key: _encoded(retirement)}

    def prune(self, now_ms: int) -> Changes:
        """Delete what is no longer needed."""
        keys = [key for key, one in self.mutes.items() if now_ms - one.until_ms > _MUTE_KEPT_MS]
        keys += [key for key, one in self.retirements.items() if now_ms - one.time_ms > _RETIREMENT_KEPT_MS]
        return dict.fromkeys(keys)


def with_mute(alarm: Alarm, until_ms: int | None) -> Alarm:
    """Return the record with this `muted_until_ms`."""
    return alarm if alarm.muted_until_ms == until_ms else alarm.model_copy(update={"muted_until_ms": until_ms})


def _encoded(entry: Target, **changes: object) -> bytes:
    return entry.model_copy(update=changes).model_dump_json().encode()
