"""Asks whether sites are online, and asks edges over their uplinks to run their checks, send log lines or restart."""

import json
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from tidegate_admin.fleet.rollout.engine import Cluster, Event, Pace, Rollout, SiteRequest
from tidegate_admin.fleet.rollout.outcomes import SiteOutcome, Status
from tidegate_admin.fleet.sites.labels import nearest
from tidegate_admin.fleet.sites.selection import SiteSelection
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_admin.trust.contexts.lookup import check_same_gateway
from tidegate_runtime.hints import read_log, run_site_doctor
from tidegate_wire.errors import ConfigError, RefusedError, UnreachableError
from tidegate_wire.uplink.diagnostics import DOCTOR_HANDLER, Diagnostics
from tidegate_wire.uplink.json_fields import UplinkMessageError
from tidegate_wire.uplink.upgrade import RESTART_HANDLER


async def ask_site(cluster: Cluster, site: str, handler: str, payload: bytes, wait_s: float) -> Diagnostics:
    """Return the answer of one of the edge's diagnostic handlers.

    Raises:
        UnreachableError: the site is unknown or not online, or does not answer in time.
        RefusedError: the cluster or the edge refuses, or the answer can't be read.
    """
    async with cluster.fleet() as fleet:
        if site not in fleet.sites:
            raise UnreachableError(
                f"no edge named {site} has reported to this cluster{nearest(site, fleet.sites)}",
                hint="`tidegate site list` shows the sites that were added",
            )
        (outcome,) = await Rollout(fleet, SiteRequest(handler, {site: [payload]}, expires_s=wait_s), Pace(wait_s)).run()
    return answer_in(outcome)


async def examine_sites(cluster: Cluster, selection: SiteSelection, wait_s: float) -> list[SiteOutcome]:
    """Run the checks at all selected sites at once. `answer_in` reads each outcome."""
    async with cluster.fleet() as fleet:
        payloads = dict.fromkeys(selection.among(fleet.sites, cluster.login), (b"",))
        return await Rollout(fleet, SiteRequest(DOCTOR_HANDLER, payloads, expires_s=wait_s), Pace(wait_s)).run()


async def restart_sites(
    cluster: Cluster, selection: SiteSelection, pace: Pace, on_outcome: Callable[[SiteOutcome], None]
) -> list[SiteOutcome]:
    """Restart the edges of the selected sites that are online, and wait until each is back."""
    outcomes = []

    def take(event: Event) -> None:
        if isinstance(event, SiteOutcome):
            outcomes.append(replace(event, status=Status.RESTARTED) if event.status is Status.ANSWERED else event)
            on_outcome(outcomes[-1])

    async with cluster.fleet() as fleet:
        payloads = dict.fromkeys(selection.among(fleet.sites, cluster.login), (b"",))
        await Rollout(fleet, SiteRequest(RESTART_HANDLER, payloads, expires_s=pace.wait_s), pace, take).run()
    return outcomes


def answer_in(outcome: SiteOutcome) -> Diagnostics:
    """Return a site's answer. Raises as `ask_site` does."""
    site = outcome.site
    if outcome.status is Status.OFFLINE:
        raise UnreachableError(f"{site} can't be asked: {outcome.reason}", hint=_at_the_site())
    if outcome.status is Status.NO_ANSWER:
        raise UnreachableError(f"{site}: {outcome.reason}", hint="try a longer --wait")
    if outcome.status is not Status.ANSWERED:
        raise RefusedError(f"{site}: {outcome.reason}", hint=_at_the_site())
    try:
        return Diagnostics.decode(outcome.answers[0])
    except UplinkMessageError as error:
        raise RefusedError(f"the answer of {site} can't be read: {error}", hint=_at_the_site()) from error


def log_line(entry: Mapping[str, Any]) -> str:
    """Return an entry of an edge's log as text. It may hold control characters."""
    fields = dict(entry)
    time, level, event = (fields.pop(name, "") for name in ("timestamp", "level", "event"))
    details = (f"{name}={json.dumps(value, ensure_ascii=False)}" for name, value in fields.items())
    return " ".join((f"{time} {level!s:<7} {event}", *details))


async def uplink_states(core: str | None, login: LoginOptions, directory: Path) -> dict[str, str]:
    """Return the `SiteState` of each site of a CA's folder, and of each other site that has reported.

    Raises:
        TidegateError: no cluster is named, it belongs to another CA's folder, or it can't be read.
    """
    if core is None:
        raise ConfigError("--uplink needs --core, because no context is current", hint="see `tidegate context --help`")
    check_same_gateway(directory, login)
    async with Cluster(core, login).fleet() as fleet:
        return {name: fleet.site(name).state.value for name in Inventory(directory).sites(fleet.sites)}


def _at_the_site() -> str:
    return f"at the site, {run_site_doctor()} and {read_log('edge').removeprefix('run ')}"
