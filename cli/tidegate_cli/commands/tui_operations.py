"""Lets the monitor run `alarms mute`, `alarms unmute`, `site restart` and `site logs`, with those commands' code."""

import asyncio
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass

from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_cli.commands.kept_changes import keep_now
from tidegate_cli.commands.rollouts import cluster_of
from tidegate_cli.commands.site_diagnostics import WAIT_S
from tidegate_runtime.writes import Write
from tidegate_wire.errors import RefusedError, UnreachableError
from tidegate_wire.uplink.diagnostics import LOGS_HANDLER, LogsRequest
lazy from tidegate.alarms import Alarm
lazy from tidegate_admin.fleet.rollout.engine import Pace
lazy from tidegate_admin.fleet.rollout.outcomes import Status
lazy from tidegate_admin.fleet.sites.diagnostics import ask_site, log_line, restart_sites
lazy from tidegate_admin.fleet.sites.selection import SiteSelection
lazy from tidegate_admin.notices import Notice
lazy from tidegate_alarms.cluster import wall_ms
lazy from tidegate_alarms.control import NOT_RUNNING, Control, open_control
lazy from tidegate_alarms.settings import AlarmSettings


@dataclass(frozen=True, slots=True)
class CommandOperations:
    """Implements `tidegate_tui.operations.Operations`. The core authorizes each request by the login."""

    core: str
    login: LoginOptions

    async def mute_end(self, until: str) -> str:
        """Return when a mute would end."""
        async with self._control() as control:
            return control.mute_end(until)

    async def mute(self, site: str, sensor: str | None, until: str, reason: str) -> str:
        """Mute a sensor or a whole site."""
        async with self._control() as control:
            return _told(control, await control.mute(site, sensor, until, reason))

    async def muted_sensors(self, alarm: Alarm) -> list[str | None]:
        """Return the sensor of each mute that covers an alarm."""
        async with self._control() as control:
            return [one.sensor or None for one in control.table.lasting(wall_ms()).values() if one.covers(alarm)]

    async def unmute(self, site: str, sensor: str | None) -> str:
        """End a sensor's mute, or all mutes at a site."""
        async with self._control() as control:
            ended, still_muted = await control.unmute(site, sensor)
            return _told(control, " ".join((*ended, still_muted)).rstrip())

    async def restart(self, site: str) -> str:
        """Restart a site's edge, and wait until it is back."""
        cluster = cluster_of(self.core, self.login, "")
        (outcome,) = await restart_sites(cluster, SiteSelection([site]), Pace(WAIT_S), lambda _outcome: None)
        if outcome.status is Status.RESTARTED:
            return f"The edge at {site} has restarted."
        raise (RefusedError if outcome.status is Status.REFUSED else UnreachableError)(f"{site}: {outcome.reason}")

    async def log(self, site: str) -> list[str]:
        """Return the latest log lines of a site's edge."""
        cluster = cluster_of(self.core, self.login, "")
        answer = await ask_site(cluster, site, LOGS_HANDLER, LogsRequest().encode(), WAIT_S)
        return list(map(log_line, answer.entries))

    async def keep(self, written: set[Write]) -> list[Notice]:
        """Keep a change with the server's backup now, because the monitor may stay open for days."""
        return await asyncio.to_thread(keep_now, written)

    def _control(self) -> AbstractAsyncContextManager[Control]:
        addresses = [address.strip() for address in self.core.split(",")]
        return open_control(AlarmSettings.model_validate({"core": addresses, **self.login.given}))


def _told(control: Control, done: str) -> str:
    return done if control.is_running else f"{done} Warning: {NOT_RUNNING}."
