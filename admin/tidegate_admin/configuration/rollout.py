"""Compares sites with their desired configuration and sends the changes, for `tidegate config diff` and `apply`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from logging import getLogger
from pathlib import Path
from typing import Any, Final, TypeVar

from tidegate_admin.ca.inventory import Inventory
from tidegate_admin.configuration.fleet import FleetFile, SiteConfiguration, differences
from tidegate_admin.rollout.engine import Cluster, Event, Fleet, Pace, Request, Rollout, why_not_online
from tidegate_admin.rollout.outcomes import SiteOutcome, Status, WaveSent
from tidegate_admin.settings.loading import read_toml
from tidegate_admin.sites.selection import labels_of_sites
from tidegate_edge.configuration.desired import mistake_in
from tidegate_wire.errors import ConfigError, RefusedError
from tidegate_wire.uplink.desired_config import DEVICES_HANDLER, SETTINGS_HANDLER, DeviceResults, Document
from tidegate_wire.uplink.json_fields import UplinkMessageError

ASK_TIMEOUT_S: Final = 30.0
"""How long an online edge may take to report its configuration."""

_RELEASED_STATES: Final = {
    Status.IN_SYNC: "in step",
    Status.QUEUED: "on its way",
    Status.NO_ANSWER: "on its way",
    Status.SKIPPED: "differs",
}
"""The values of the JSON field `state`, where they differ from those of `status`."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """Which sites of a fleet file a command means. The fields are as for `FleetFile.choose`."""

    sites: Sequence[str] = ()
    groups: Sequence[str] = ()
    labels: Sequence[str] = ()
    ca_dir: Path | None = None
    """The folder with the labels; by default, the context's."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ConfigurationResult:
    """How one site's configuration compares with the file."""

    site: str
    status: Status
    version: int | None
    """The configuration version that the site runs with; None if unknown."""
    changes: list[str]
    reason: str = ""
    devices: DeviceResults | None = None
    """None if the configuration names no devices, or the edge has not reported on them."""

    def as_dict(self) -> dict[str, Any]:
        """Return the result as a JSON object."""
        return {"site": self.site, "state": _RELEASED_STATES.get(self.status, self.status), **asdict(self)}


@asynccontextmanager
async def planned(
    cluster: Cluster, file: Path, selection: Selection, **trial: float
) -> AsyncIterator[ConfigurationPlan]:
    """Read a fleet file, and find out what the selected sites have. `trial` holds `hold_s` and `trial_s`.

    Raises:
        TidegateError: the file or the selection has a mistake, or the core fails or refuses.
    """
    desired = FleetFile(read_toml(file), mistake_in, lambda: labels_of_sites(selection.ca_dir, cluster.login))
    cluster = replace(cluster, ca_dir=selection.ca_dir or cluster.ca_dir)
    async with cluster.fleet() as fleet:
        known = await _survey(fleet)
        names = desired.choose(known, selection.sites, selection.groups, selection.labels)
        plan = ConfigurationPlan(fleet, known, {name: desired.document(name, **trial) for name in names})
        await plan.ask()
        try:
            yield plan
        finally:
            if directory := cluster.folder():
                plan.remember(directory)


async def send_again(fleet: Fleet, inventory: Inventory, site: str) -> int | None:
    """Queue a site's configuration for an edge that has none, and return its version. None means that none is known.

    The core remembers it for a month. After that, only the CA's folder does.
    """
    known = (await _survey(fleet, also=site))[site]
    documents = inventory.configurations().get(site, [])
    if known.pending:
        documents = [known.pending]
    elif known.answered and known.answered.version:
        documents = [known.answered, *(one for one in documents if one.version > known.version_max)]
    documents = sorted({one.version: one for one in documents}.values(), key=lambda one: one.version)
    if documents:
        await Rollout(fleet, Request(SETTINGS_HANDLER, {site: [one.encode() for one in documents]}), Pace(0)).run()
    return documents[-1].version if documents else None


async def _survey(fleet: Fleet, also: str = "") -> dict[str, SiteConfiguration]:
    """Return every site that has reported and was not removed, or that has a configuration pending, and `also`."""
    sites: defaultdict[str, SiteConfiguration] = defaultdict(SiteConfiguration)
    for command, outcomes in await fleet.gateway.history():
        sites[command.edge].take(command, outcomes)
    for name, status in fleet.sites.items():
        report = status.report  # a last will has no version
        sites[name].reported = report.settings_version if report and report.online else None
    known = {name: site for name, site in sites.items() if site.pending or name in fleet.sites}
    return known | ({also: sites[also]} if also else {})


class ConfigurationPlan:
    """The desired configuration of the selected sites, beside what the core knows about each."""

    def __init__(self, fleet: Fleet, known: Mapping[str, SiteConfiguration], desired: Mapping[str, Document]) -> None:
        self._fleet, self._desired = fleet, desired
        self._sites = {name: known.get(name, SiteConfiguration()) for name in desired}
        self._known = known
        self._results: dict[str, Status] = {}
        """The status of each site that `apply` has dealt with. A site is queued from the moment of sending."""

    @cached_property
    def _version(self) -> int:
        """The next version. It is fleet-wide, so all sites of one rollout get the same."""
        return 1 + max((max(site.version_max, site.reported or 0) for site in self._known.values()), default=0)

    async def ask(self) -> None:
        """Ask the online edges whose configuration the core does not know."""
        names = [name for name, site in self._sites.items() if not (site.applied or site.pending)]
        for name, document in (await self._answers(names, SETTINGS_HANDLER, Document.decode)).items():
            self._sites[name].answered, self._sites[name].reported = document, document.version

    async def diff(self) -> list[ConfigurationResult]:
        """Compare each site with its desired configuration. Online sites are also asked about their devices."""
        names = [
            name for name, site in self._sites.items() if not site.pending and site.applied and site.applied.devices
        ]
        devices = await self._answers(names, DEVICES_HANDLER, DeviceResults.decode)
        return [replace(self._compare(name), devices=devices.get(name)) for name in self._sites]

    async def apply(
        self, pace: Pace, on_event: Callable[[WaveSent | ConfigurationResult], None]
    ) -> list[ConfigurationResult]:
        """Send the changed configurations, and return each site's result. `on_event` gets them as they happen."""
        results: list[ConfigurationResult] = []

        def finish(result: ConfigurationResult) -> None:
            results.append(result)
            self._results[result.site] = result.status
            on_event(result)

        def take(event: Event) -> None:
            if isinstance(event, WaveSent):
                self._results |= dict.fromkeys(event.sites, Status.QUEUED)
                on_event(event)
            else:
                finish(self._result(event))

        payloads = {}
        for name, site in self._sites.items():
            # An edge reports a failure until it accepts a new document.
            if site.will_have(self._desired[name]) and not site.failure:
                finish(self._compare(name))
            else:
                payloads[name] = [replace(self._desired[name], version=self._version).encode()]
        await Rollout(self._fleet, Request(SETTINGS_HANDLER, payloads), pace, take).run()
        return results

    def remember(self, directory: Path) -> None:
        """Save what `apply` has sent or found in the CA's folder, for `tidegate site replace`."""
        if not self._results:
            return
        try:
            inventory = Inventory(directory)
            with inventory.locked():
                before = inventory.configurations()
                inventory.save_configurations(
                    {name: self._to_keep(name, before.get(name, [])) for name in self._results}
                )
        except (ConfigError, OSError) as error:
            getLogger(__name__).warning("warning: the configuration is not saved for `site replace`: %s", error)

    def _to_keep(self, name: str, before: Sequence[Document]) -> Sequence[Document]:
        site, status = self._sites[name], self._results[name]
        applied = [one for one in ([site.applied] if site.applied else before[:1]) if one.version]
        is_resent = not site.will_have(self._desired[name]) or site.failure
        sent = replace(self._desired[name], version=self._version) if is_resent else site.pending
        if sent is None or status in (Status.REFUSED, Status.SKIPPED):
            return applied
        return [sent] if status is Status.APPLIED else [*applied, sent]

    async def _answers(self, names: Iterable[str], handler: str, decode: Callable[[bytes], T]) -> dict[str, T]:
        """Query the edges, and return the answers that arrive in time."""
        answers: dict[str, T] = {}
        request = Request(handler, {name: [b""] for name in names}, expires_s=ASK_TIMEOUT_S)
        with suppress(RefusedError):  # an operator who may only read can still compare
            for outcome in await Rollout(self._fleet, request, Pace(ASK_TIMEOUT_S)).run():
                with suppress(UplinkMessageError):
                    if outcome.answers:
                        answers[outcome.site] = decode(outcome.answers[0])
        return answers

    def _result(self, outcome: SiteOutcome) -> ConfigurationResult:
        name, site = outcome.site, self._sites[outcome.site]
        changes = differences(site.applied or Document(), self._desired[name])
        result = replace(self._compare(name), status=outcome.status, reason=outcome.reason, changes=changes)
        if outcome.status is Status.ANSWERED:
            return replace(result, status=Status.APPLIED, version=self._version)
        if outcome.status in (Status.QUEUED, Status.NO_ANSWER, Status.REVOKED):
            return replace(result, reason=_pending(self._version, outcome.reason))
        return result

    def _compare(self, name: str) -> ConfigurationResult:
        site, desired, state = self._sites[name], self._desired[name], self._fleet.site(name)
        applied, pending = site.applied, site.pending
        if pending is None and site.will_have(desired):
            status, reason = Status.IN_SYNC, ""
        elif pending is None:
            status, reason = Status.UNKNOWN if applied is None else Status.DIFFERS, site.failure
        elif not site.will_have(desired):
            status, reason, applied = Status.DIFFERS, f"from version {pending.version}, which is pending", pending
        elif state.online:
            status, reason = Status.NO_ANSWER, _pending(pending.version, "the site is online, and has not answered yet")
        elif why := self._fleet.why_revoked(name):
            status, reason = Status.REVOKED, _pending(pending.version, why)
        else:
            status, reason = Status.QUEUED, _pending(pending.version, why_not_online(state))
        version = site.reported if site.applied is None else site.applied.version
        changes = differences(applied or Document(), desired)
        return ConfigurationResult(site=name, status=status, version=version, changes=changes, reason=reason)


def _pending(version: int, why: str) -> str:
    return f"version {version} is pending; {why}"
