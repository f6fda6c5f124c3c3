"""Lets an operator's commands read and change what the alarm service has stored, whether or not it runs."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import tzinfo
from typing import Final

from tidegate.alarms import ALARMS_STATE_STREAM, Alarm
from tidegate.kafka_admin.stream_tail import StreamTail
from tidegate_admin.cluster.stream_append import append_records
from tidegate_admin.fleet.sites.labels import nearest
from tidegate_alarms.cluster import Cluster, wall_ms
from tidegate_alarms.journal import create_streams, is_service_running, read_open
from tidegate_alarms.mute_end import parse_end_ms
from tidegate_alarms.mutes import Changes, Mute, Retirement, Target, with_mute
from tidegate_alarms.outcomes import Outcome
from tidegate_alarms.settings import AlarmSettings, zone_named
from tidegate_alarms.snapshot import decode_snapshot
from tidegate_alarms.stored_state import SNAPSHOT_KEY, TIME_ZONE_KEY, StoredState, whole_in
from tidegate_alarms.table_requests import new_request, read_answer
from tidegate_alarms.wording import listing, local_time, printable
from tidegate_runtime.hints import by_platform
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError
from tidegate_wire.uplink.event import EDGES_STREAM

NOT_RUNNING: Final = "the alarm service is not running; it applies the mutes and retirements when it starts"
_TEXT_CHARS_MAX: Final = 600
_NAMED_MAX: Final = 100


class Control:
    """The service's state at the start of a command. Its methods raise `TidegateError`."""

    def __init__(self, cluster: Cluster, stored: StoredState, zone: tzinfo, *, is_running: bool) -> None:
        self.table, self.zone, self.is_running = stored.table, zone, is_running
        self._cluster, self._stored = cluster, stored

    def mute_end(self, until: str) -> str:
        """Return when a mute that is made now would end, in the service's time zone. Raises `ConfigError`."""
        return local_time(parse_end_ms(until, wall_ms(), self.zone), self.zone)

    async def mute(self, site: str, sensor: str | None, until: str, reason: str = "", *, force: bool = False) -> str:
        """Mute a sensor or a whole site, and return what was done. `force` accepts one that is not known yet."""
        target, now_ms = _target(site, sensor, reason), wall_ms()
        until_ms = parse_end_ms(until, now_ms, self.zone)
        target, name = await self._resolved(target, force=force)
        await self.store(self.table.mute(mute := Mute(**dict(target), from_ms=now_ms, until_ms=until_ms)))
        return f"Muted {name} until {local_time(mute.until_ms, self.zone)}. What is still wrong then is sent."

    async def unmute(self, site: str, sensor: str | None) -> tuple[list[str], str]:
        """End a sensor's mute, or all at a site. Return a sentence for each, and one on the site's others, if any."""
        target, _ = await self._resolved(_target(site, sensor), force=True)
        lasting = self.table.lasting(now_ms := wall_ms())
        await self.store(changes := self.table.unmute(target, now_ms))
        ended = [f"Ended the mute of {lasting.pop(key).name}." for key in changes]
        others = [one.sensor or "the whole site" for one in lasting.values() if one.site == site]
        return ended, f"Still muted at {site}: {', '.join(others)}." if others else ""

    async def retire(self, site: str, sensor: str, reason: str = "", *, force: bool = False) -> str:
        """Retire a sensor, and return what was done."""
        target, name = await self._resolved(_target(site, sensor, reason), force=force)
        await self.store(self.table.retire(Retirement(**dict(target), time_ms=wall_ms())))
        return f"Retired {name}. The service closes its alarms, and watches it again if it sends a usable value."

    async def _covered(self, target: Target) -> list[Alarm]:
        """Return records that name the sensors of a target. Raises `RefusedError` if its site or sensor is unknown."""
        snapshot = decode_snapshot(whole_in(self._stored.values, SNAPSHOT_KEY))
        saved, alarms = snapshot.sites if snapshot else {}, list((await read_open(self._cluster)).values())
        sites = {*saved, *(one.site for one in alarms)}
        if target.site in saved:
            alarms += [series.subject() for series in saved[target.site].series]
        if target.site not in sites and target.site not in (sites := sites | await self._reporting_sites()):
            raise RefusedError(
                f"there is no site {target.site!r}{nearest(target.site, sites)}",
                hint="`tidegate status --all` lists the sites; for one that has not connected yet, add --force",
            )
        covered = [one for one in alarms if one.sensor and target.covers(one)]
        if target.sensor and not covered:
            names = sorted({printable(one.display_name) for one in alarms if one.sensor and one.site == target.site})
            longer = [name for name in names if target.sensor.casefold() in name.casefold()]
            guess = f" (did you mean {' or '.join(longer[:3])}?)" if longer else nearest(target.sensor, names)
            raise RefusedError(
                f"the alarm service knows no sensor {target.sensor!r} at {target.site}{guess}",
                hint=f"it knows {listing(names[:10], len(names)) or 'none there'}; for a new sensor, add --force",
            )
        return covered

    async def outcomes(self) -> list[Outcome]:
        """Ask the service for its table of outcomes, and wait for that."""
        await self.store(new_request())
        return await read_answer(self._stored)

    async def store(self, changes: Changes) -> None:
        """Store changes of `table`. The service reads them before it writes its next alarm."""
        await create_streams(self._cluster.admin)
        await append_records(self._cluster.admin, ALARMS_STATE_STREAM, changes.items())

    async def _resolved(self, target: Target, *, force: bool) -> tuple[Target, str]:
        """Find the sensors that have a target's name, and say what it covers, which may be more than expected."""
        try:
            covered = await self._covered(target) if target.sensor or not force else []
        except RefusedError:
            if not force:
                raise
            covered = []
        sensors = sorted({one.sensor for one in covered})
        named = sorted({one.sensor for one in covered if one.sensor_name == target.sensor != one.device})
        is_plain = not target.sensor or sensors in ([], [target.sensor])
        name = target.name if is_plain else f"{target.name} ({listing(sensors[:10], len(sensors))})"
        return target.model_copy(update={"named": tuple(named[:_NAMED_MAX] if target.sensor else ())}), printable(name)

    async def _reporting_sites(self) -> set[str]:
        reports = StreamTail(self._cluster.admin, EDGES_STREAM).read_on()
        exists = {record.key: record.value is not None async for record in reports}
        return {key.decode(errors="replace") for key in exists if key and exists[key]}


def _target(site: str, sensor: str | None, reason: str = "") -> Target:
    sensor = sensor and sensor.replace("\u200b", "")  # a name that is copied from a chat has these
    if "" in (site, sensor):  # an unset variable in a script must not silence a whole site
        raise ConfigError("the name of the site or sensor is empty", hint="give it as `tidegate alarms list` shows it")
    for name, text in (("SITE", site), ("SENSOR", sensor or ""), ("--reason", reason)):
        if len(text) > _TEXT_CHARS_MAX or text.encode(errors="replace").decode() != text:
            raise ConfigError(f"{name} can't be stored", hint=f"give at most {_TEXT_CHARS_MAX} characters, in UTF-8")
    return Target(site=site, sensor=sensor or "", reason=reason)


@asynccontextmanager
async def open_control(settings: AlarmSettings) -> AsyncIterator[Control]:
    """Read the state. The time zone is the service's, unless the command has that setting. Raises `TidegateError`."""
    cluster = Cluster(settings)
    async with cluster.admin as admin:
        stored, described = StoredState(admin), await admin.describe_cluster()
        if ALARMS_STATE_STREAM in {*described.topics, *described.errors}:
            await stored.read_on()
        elif (await admin.allowed([ALARMS_STATE_STREAM])).topics.get(ALARMS_STATE_STREAM) == frozenset():
            raise RefusedError(
                f"this login may not read {ALARMS_STATE_STREAM}, which holds the mutes",
                hint=by_platform(
                    packages="run the command with sudo on the server",
                    container="run the command on the server, with the operator's context",
                ),
            )
        name = None if "time_zone" in settings.model_fields_set else stored.values.get(TIME_ZONE_KEY)
        zone = zone_named(name.decode(errors="replace") if name else settings.time_zone)
        yield Control(cluster, stored, zone, is_running=await is_service_running(admin))


async def mark_muted(settings: AlarmSettings, alarms: list[Alarm]) -> tuple[list[Alarm], tzinfo]:
    """Return the alarms with their mutes, and the time zone. Without access to the state, the service's marks stay."""
    with suppress(TidegateError):
        async with open_control(settings) as control:
            muted_ms = control.table.muted_until_ms((one for one in alarms if one.state == "raised"), wall_ms())
            return [with_mute(one, muted_ms.get(one.id)) for one in alarms], control.zone
    return alarms, settings.zone
