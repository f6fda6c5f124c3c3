"""Compares sites with their desired configuration and sends the changes, for `tidegate config diff` and `apply`."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final, TypeVar

from tidegate import Consumer, Gateway
from tidegate_cli.configuration.fleet import Site, differences
from tidegate_wire.errors import RefusedError
from tidegate_wire.uplink.commands import EXPIRES_S_MAX
from tidegate_wire.uplink.desired_config import DEVICES_HANDLER, SETTINGS_HANDLER, DeviceStandings, Document
from tidegate_wire.uplink.json_fields import UplinkMessageError
from tidegate_wire.uplink.status_report import StatusReport

ASK_TIMEOUT_S: Final = 30.0
"""How long an online edge may take to report its configuration."""

_WHY_ON_ITS_WAY: Final = {
    True: "has no answer yet",
    False: "waits: the edge is offline",
    None: "waits: the core has no status report of this edge",
}
"""Why a configuration is still pending, by `Site.online`.

An edge without a report may be connected, for example if its bridge may not write reports.
"""

T = TypeVar("T")


class State(StrEnum):
    """How a site's configuration compares with the file. The values appear in `--json` output."""

    IN_STEP = "in step"
    DIFFERS = "differs"
    UNKNOWN = "unknown"
    ON_ITS_WAY = "on its way"
    APPLIED = "applied"
    REFUSED = "refused"


@dataclass(frozen=True, slots=True, kw_only=True)
class Standing:
    """The result for one site."""

    site: str
    state: State
    version: int | None
    """The configuration version that the site runs with; None if unknown."""
    changes: list[str]
    reason: str = ""
    devices: DeviceStandings | None = None
    """None if the configuration names no devices, or the edge has not reported on them."""


async def survey(gateway: Gateway, presences: Consumer) -> dict[str, Site]:
    """Return every site that has reported and was not removed, or that has a configuration pending."""
    sites: defaultdict[str, Site] = defaultdict(Site)
    for command, outcomes in await gateway.history():
        sites[command.edge].take(command, outcomes)
    known = {name for name, site in sites.items() if site.on_its_way}
    async for event in presences:
        if event.deleted:
            known.discard(event.device)
            continue
        with suppress(UplinkMessageError):
            presence, site = StatusReport.decode(event.payload, with_devices=False), sites[event.device]
            known.add(event.device)
            site.online = presence.online
            if presence.online:
                site.reported = presence.settings_version
    return {name: sites[name] for name in known}


class Rollout:
    """A comparison or rollout for the selected sites. `wanted` holds the desired configuration of each."""

    def __init__(self, gateway: Gateway, sites: Mapping[str, Site], wanted: Mapping[str, Document]) -> None:
        self._gateway = gateway
        self._sites = {name: sites.get(name, Site()) for name in wanted}
        self._wanted = wanted

    async def ask(self) -> None:
        """Ask the online edges whose configuration the core does not know."""
        names = [name for name, site in self._sites.items() if site.online and not (site.applied or site.on_its_way)]
        for name, document in (await self._answers(names, SETTINGS_HANDLER, Document.decode)).items():
            self._sites[name].answered, self._sites[name].reported = document, document.version

    async def diff(self) -> list[Standing]:
        """Compare each site with its desired configuration. Online sites are also asked about their devices."""
        idle = {name: site.applied for name, site in self._sites.items() if site.online and not site.on_its_way}
        names = [name for name, document in idle.items() if document is not None and document.devices]
        devices = await self._answers(names, DEVICES_HANDLER, DeviceStandings.decode)
        return [replace(self._standing(name), devices=devices.get(name)) for name in self._sites]

    async def _answers(self, names: list[str], topic: str, decode: Callable[[bytes], T]) -> dict[str, T]:
        """Query the edges, and return the answers that arrive in time."""
        answers: dict[str, T] = {}
        if not names:
            return answers
        with suppress(TimeoutError, RefusedError):
            sent = await self._gateway.send(names, None, topic=topic, expires_s=ASK_TIMEOUT_S)
            async for outcome in sent.outcomes(ASK_TIMEOUT_S):
                with suppress(UplinkMessageError):
                    answers[outcome.edge] = decode(outcome.answer)
        return answers

    async def apply(self, version: int, wait_s: float, tell: Callable[[Standing], None]) -> None:
        """Send the changed configurations and wait for the online sites. `tell` is called once for each site."""
        alike: defaultdict[bytes, list[str]] = defaultdict(list)
        for name, site in self._sites.items():
            # An edge reports a failure until it accepts a new document.
            if site.will_have(self._wanted[name]) and not site.failure:
                tell(self._standing(name))
            else:
                site.on_its_way, site.failure = replace(self._wanted[name], version=version), ""
                alike[site.on_its_way.encode()].append(name)
        async with asyncio.TaskGroup() as tasks:
            for payload, names in alike.items():
                tasks.create_task(self._send(names, payload, version, wait_s, tell))

    async def _send(
        self, names: list[str], payload: bytes, version: int, wait_s: float, tell: Callable[[Standing], None]
    ) -> None:
        sent = await self._gateway.send(names, None, payload, topic=SETTINGS_HANDLER, expires_s=EXPIRES_S_MAX)
        untold = {name: self._standing(name) for name in names}
        awaited, outcomes = {name for name in names if self._sites[name].online}, sent.outcomes(wait_s)
        with suppress(TimeoutError):
            while awaited:
                outcome = await anext(outcomes)
                awaited.discard(outcome.edge)
                before = untold.pop(outcome.edge)
                if outcome.ok:
                    tell(replace(before, state=State.APPLIED, version=version, reason=""))
                else:
                    tell(replace(before, state=State.REFUSED, reason=outcome.reason or outcome.status))
        for standing in untold.values():
            tell(standing)

    def _standing(self, name: str) -> Standing:
        site, wanted = self._sites[name], self._wanted[name]
        applied, coming = site.applied, site.on_its_way
        if coming is None and site.will_have(wanted):
            state, reason = State.IN_STEP, ""
        elif coming is None:
            state, reason = State.UNKNOWN if applied is None else State.DIFFERS, site.failure
        elif site.will_have(wanted):
            state = State.ON_ITS_WAY
            reason = f"version {coming.version} {_WHY_ON_ITS_WAY[site.online]}"
        else:
            state, reason, applied = State.DIFFERS, f"from version {coming.version}, which is on its way", coming
        version = site.reported if site.applied is None else site.applied.version
        changes = differences(applied or Document(), wanted)
        return Standing(site=name, state=state, version=version, changes=changes, reason=reason)


def next_version(sites: Iterable[Site]) -> int:
    """Return the next version number. It is fleet-wide, so all sites in one rollout get the same version."""
    return 1 + max((max(site.version_max, site.reported or 0) for site in sites), default=0)
