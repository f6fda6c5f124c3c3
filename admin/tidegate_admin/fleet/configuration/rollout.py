"""Compares sites with a fleet file, and declares their desired configuration: `config diff`, `apply` and `rollback`."""

from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final

from tidegate_admin.fleet.configuration.fleet import FleetFile, SentDocuments, differences
from tidegate_admin.fleet.configuration.history import History
from tidegate_admin.fleet.desired.declaring import Declaring, declaring
from tidegate_admin.fleet.desired.following import FollowingEvent, Goal
from tidegate_admin.fleet.desired.publishing import NO_STREAMS
from tidegate_admin.fleet.rollout.engine import Cluster, Pace, Rollout, SiteRequest, why_not_online
from tidegate_admin.fleet.rollout.outcomes import SiteOutcome, Status, WaveSent
from tidegate_admin.fleet.sites.selection import labels_dir, labels_of_sites, labels_of_tokens
from tidegate_admin.settings.loading import read_toml
from tidegate_edge.configuration.desired import mistake_in
from tidegate_runtime.desired.declarations import ALL_AT_ONCE, DeclaredSettings, Waves
from tidegate_runtime.desired.progress import UNDER_WAY, SettingsTrack, State
from tidegate_runtime.desired.records import Subject
from tidegate_runtime.desired.settings import document_at
from tidegate_wire.errors import ConfigError, RefusedError
from tidegate_wire.uplink.desired_config import (
    DEVICES_HANDLER,
    ROLLBACK_S,
    SETTINGS_HANDLER,
    VERSION_MAX,
    DeviceResults,
    Document,
    overrides_in_words,
)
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

_RELEASED_STATUSES: Final = {Status.ANSWERED: Status.APPLIED, Status.ROLLED_BACK: Status.REFUSED}
_PENDING: Final = UNDER_WAY | {State.OVERDUE}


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
    notes: Sequence[str] = ()

    def as_dict(self) -> dict[str, Any]:
        """Return the result as a JSON object."""
        return {"site": self.site, "state": _RELEASED_STATES.get(self.status, self.status), **asdict(self)}


OnEvent = Callable[[WaveSent | ConfigurationResult], None]


@asynccontextmanager
async def planned(
    cluster: Cluster, file: Path, selection: Selection, **trial: float
) -> AsyncIterator[ConfigurationPlan]:
    """Read a fleet file, and find out what the selected sites have. `trial` holds `hold_s` and `trial_s`.

    Raises:
        TidegateError: the file or the selection has a mistake, or the core fails or refuses.
    """
    where = selection.ca_dir, cluster.login
    desired = FleetFile(read_toml(file), mistake_in, lambda: labels_of_sites(*where), lambda: labels_of_tokens(*where))
    directory = labels_dir(*where) if desired.has_labels or selection.labels else selection.ca_dir
    async with declaring(replace(cluster, ca_dir=directory)) as job:
        sent = SentDocuments(await job.fleet.gateway.history())
        chosen = selection.sites, selection.groups, selection.labels
        names = desired.choose([*job.fleet.sites, *sent.pending], *chosen)
        scope = desired.scope(names, *chosen)
        documents = {name: desired.document(name, **trial) for name in names}
        declared = desired.declaration(scope, id=job.next_id(), channel=job.channel, **trial)
        plan = ConfigurationPlan(job, sent, declared, documents)
        await plan.ask()
        yield plan


async def roll_back(
    cluster: Cluster, sites: Sequence[str], wait_s: float | None, on_event: OnEvent, *, may_stop_readings: bool = False
) -> list[ConfigurationResult]:
    """Undo the last `config apply`, or the last one of each named site. Raises `TidegateError`."""
    async with declaring(cluster) as job:
        if job.stand_in is not None:
            hint = "run `tidegate config apply` with the previous file"
            raise RefusedError(f"the previous settings are not known, because {NO_STREAMS}", hint=hint)
        if strangers := set(sites) - job.fleet.sites.keys():
            raise ConfigError(f"--site: {min(strangers)} has never reported", hint="`tidegate site list` has the names")
        history = History(job.state, job.progress)
        if not (declarations := history.undoing(sites, job.fleet.sites, job.next_id())):
            return []
        if not may_stop_readings and history.may_change_forward(sites, declarations):
            declarations = [replace(one, may_stop_readings=False) for one in declarations]
        counting = {
            site: one
            for one in reversed(declarations)
            for site in job.fleet.sites
            if one.scope.has(site, history.labels(site))
        }
        documents = {site: one.document(site, history.labels(site), 0) for site, one in counting.items()}
        plan = ConfigurationPlan(job, SentDocuments(await job.fleet.gateway.history()), declarations[0], documents)
        wait_s = declarations[0].trial_s + ROLLBACK_S if wait_s is None else wait_s
        return await plan.declare(declarations, {site: one.id for site, one in counting.items()}, wait_s, on_event)


async def keep_sent_document(job: Declaring, site: str) -> None:
    """Declare the document that a program has lately sent to a site, if that is later than all the gateway has."""
    sent = SentDocuments(await job.fleet.gateway.history(site))
    if (document := sent.accepted.get(site)) is None:
        return
    track = job.progress[site].settings if site in job.progress else None
    declared = job.state.declarations.get(track.declaration) if track else None
    known = [one.version for one in (track and track.given,) if one]
    if document.version > max([*known, declared.revision if isinstance(declared, DeclaredSettings) else 0]):
        declaration = DeclaredSettings.of_documents(job.next_id(), document.version, {site: document})
        await job.declare(replace(declaration, channel=job.channel))


class ConfigurationPlan:
    """The documents of the selected sites, beside what each site has."""

    def __init__(
        self, job: Declaring, sent: SentDocuments, declared: DeclaredSettings, desired: Mapping[str, Document]
    ) -> None:
        self._job, self._sent, self._declared, self._desired = job, sent, declared, desired
        self._has = {name: self._document_at(name) for name in desired}

    async def ask(self) -> None:
        """Ask the online edges whose configuration the gateway does not know."""
        names = [name for name, document in self._has.items() if document is None]
        self._has |= await self._answers(names, SETTINGS_HANDLER, Document.decode)

    async def diff(self) -> list[ConfigurationResult]:
        """Compare each site with the file. Online sites are also asked about their devices."""
        results = [self._compare(name) for name in self._desired]
        settled = (one.site for one in results if one.status is not Status.NO_ANSWER)
        names = [name for name in settled if (has := self._has[name]) and has.devices]
        devices = await self._answers(names, DEVICES_HANDLER, DeviceResults.decode)
        return [replace(one, devices=devices.get(one.site), notes=self._overrides(one.site)) for one in results]

    async def apply(
        self, pace: Pace, on_event: OnEvent, *, may_stop_readings: bool = False
    ) -> list[ConfigurationResult]:
        """Declare the file, and return each site's result. `on_event` gets them as they happen."""
        wave_s = pace.wait_s if pace.at_once else max(pace.wait_s, self._declared.trial_s + ROLLBACK_S)
        waves = Waves(pace.at_once or ALL_AT_ONCE, wave_s, starts_with_one=True)
        declared = replace(self._declared, waves=waves, may_stop_readings=may_stop_readings)
        declared = History(self._job.state, self._job.progress).recorded(declared, self._has)
        return await self.declare([declared], dict.fromkeys(self._desired, declared.id), pace.wait_s, on_event)

    async def declare(
        self, declarations: Sequence[DeclaredSettings], targets: Mapping[str, str], wait_s: float, on_event: OnEvent
    ) -> list[ConfigurationResult]:
        """Store the declarations, the latest first, and wait for the sites. `targets` has the id for each site."""
        results: list[ConfigurationResult] = []

        def take(event: FollowingEvent) -> None:
            if isinstance(event, SiteOutcome):
                results.append(self._result(event, revision))
                on_event(results[-1])
            elif isinstance(event, WaveSent):
                on_event(event)

        def queued(site: str) -> list[bytes]:
            is_meant = declarations[0].may_stop_readings
            return [replace(self._desired[site], version=revision, may_stop_readings=is_meant or None).encode()]

        revision = self._next_revision()
        for declared in declarations:
            await self._job.declare(replace(declared, revision=revision))
        await self._job.follow(Goal(Subject.SETTINGS, targets, wait_s, declarations[0]), take, queued)
        return results

    def _overrides(self, name: str) -> list[str]:
        report = self._job.fleet.site(name).report
        return [overrides_in_words(report.overridden_settings)] if report and report.overridden_settings else []

    def _next_revision(self) -> int:
        """It is fleet-wide, so all sites of one rollout get the same version."""
        job = self._job
        tracks = (one.settings for one in job.progress.values() if one.settings)
        versions = [document.version for one in tracks for document in (one.given, one.offered, one.found) if document]
        versions += [site.report.settings_version for site in job.fleet.sites.values() if site.report]
        versions += [job.state.revision, self._sent.version_max]
        return 1 + max(version for version in versions if version < VERSION_MAX // 2)  # a site may report any

    def _track(self, name: str) -> SettingsTrack | None:
        return self._job.progress[name].settings if name in self._job.progress else None

    def _reported(self, name: str) -> int | None:
        report = self._job.fleet.site(name).report  # a last will has no version
        return report.settings_version if report and report.online else None

    def _document_at(self, name: str) -> Document | None:
        """Return the document with which a site runs, if that is known."""
        track, answered, version = self._track(name), self._sent.answered.get(name), self._reported(name)
        last = [one for one in (track and (track.found or track.given), answered) if one]
        # Until the gateway has seen the report that follows an answer, it keeps the attempt.
        if version is None or (track and track.state is State.IN_SYNC and track.attempt):
            return max(last, key=lambda one: one.version, default=None)
        return answered if answered and answered.version == version else document_at(track, version)

    async def _answers[T](self, names: Iterable[str], handler: str, decode: Callable[[bytes], T]) -> dict[str, T]:
        """Query the edges, and return the answers that arrive in time."""
        answers: dict[str, T] = {}
        request = SiteRequest(handler, {name: [b""] for name in names}, expires_s=ASK_TIMEOUT_S)
        with suppress(RefusedError):  # an operator who may only read can still compare
            for outcome in await Rollout(self._job.fleet, request, Pace(ASK_TIMEOUT_S)).run():
                with suppress(UplinkMessageError):
                    if outcome.answers:
                        answers[outcome.site] = decode(outcome.answers[0])
        return answers

    def _base(self, name: str, status: Status, reason: str = "") -> ConfigurationResult:
        has = self._has[name]
        version, changes = (
            has.version if has else self._reported(name),
            differences(has or Document(), self._desired[name]),
        )
        return ConfigurationResult(site=name, status=status, version=version, changes=changes, reason=reason)

    def _result(self, outcome: SiteOutcome, revision: int) -> ConfigurationResult:
        result = self._base(outcome.site, _RELEASED_STATUSES.get(outcome.status, outcome.status), outcome.reason)
        if outcome.status in (Status.ANSWERED, Status.IN_SYNC):
            track = self._track(outcome.site) or SettingsTrack()
            result = replace(result, version=track.given.version if track.given else 0)
            if outcome.status is Status.IN_SYNC:
                return replace(result, changes=[], notes=self._overrides(outcome.site))
            return replace(result, notes=track.notes)
        if outcome.status in (Status.QUEUED, Status.NO_ANSWER, Status.REVOKED):
            return replace(result, reason=_pending(revision, outcome.reason))
        return result

    def _compare(self, name: str) -> ConfigurationResult:
        track, has, site = self._track(name), self._has[name], self._job.fleet.site(name)
        if (pending := self._pending_at(name)) is None:
            if has is not None and not differences(has, self._desired[name]):
                return self._base(name, Status.IN_SYNC)
            return self._base(name, Status.UNKNOWN if has is None else Status.DIFFERS, track.reason if track else "")
        if changes := differences(pending, self._desired[name]):
            reason = f"from version {pending.version}, which is pending"
            return replace(self._base(name, Status.DIFFERS, reason), changes=changes)
        if site.online:
            return self._base(
                name, Status.NO_ANSWER, _pending(pending.version, "the site is online, and has not answered yet")
            )
        if why := self._job.fleet.why_revoked(name):
            return self._base(name, Status.REVOKED, _pending(pending.version, why))
        return self._base(name, Status.QUEUED, _pending(pending.version, why_not_online(site)))

    def _pending_at(self, name: str) -> Document | None:
        """Return the document that the site is still to get."""
        state, track, has = self._job.state, self._track(name), self._has[name]
        labels = state.labels[name].labels if name in state.labels else {}
        declared = state.declarations.get(track.declaration) if track else state.latest(DeclaredSettings, name, labels)
        if not isinstance(declared, DeclaredSettings) or (track and track.state not in _PENDING):
            return self._sent.pending.get(name)
        with suppress(UplinkMessageError):
            document = declared.document(name, labels, declared.revision)
            return document if has is None or differences(has, document) else None
        return None


def _pending(version: int, why: str) -> str:
    return f"version {version} is pending; {why}"
