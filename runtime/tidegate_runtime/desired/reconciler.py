"""Brings every site to its desired state. The caller passes in records, reports, outcomes and the time.

Only a site whose report, desired state or timer has changed is judged again, so an idle fleet costs nothing.
"""

import heapq
import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import Any, Final, NamedTuple

from tidegate_runtime.desired import attempts
from tidegate_runtime.desired.accounts import AccountsJudge
from tidegate_runtime.desired.declarations import Declaration, DeclaredVersion, Waves
from tidegate_runtime.desired.judgement import REPORT_LAG_MS, Judge, Judgement, Pages, Reported, Site
from tidegate_runtime.desired.progress import Attempt, SiteProgress, State, Track
from tidegate_runtime.desired.records import Subject
from tidegate_runtime.desired.scope import Labels
from tidegate_runtime.desired.settings import SettingsJudge
from tidegate_runtime.desired.state import DesiredState
from tidegate_runtime.desired.version import VersionJudge
from tidegate_runtime.desired.waves import Role, Rollout
from tidegate_wire.fleet_size import SITES_TRACKED_MAX
from tidegate_wire.uplink.commands import Command, Outcome
from tidegate_wire.uplink.status_report import StatusReport

SENDER: Final = "desired state"
DEMO_PREFIX: Final = "tidegate-demo-"
"""The sites of `tidegate demo` belong to no fleet. They would write to its streams, and vouch for its rollouts."""
SITES_MAX: Final = SITES_TRACKED_MAX
"""`status` reports a fleet that is larger."""
SITES_AT_ONCE: Final = 50
"""The most sites that one step judges, because events wait for the event loop meanwhile."""

JUDGES: Final[Mapping[Subject, Judge[Any]]] = {
    Subject.ACCOUNTS: AccountsJudge(),
    Subject.SETTINGS: SettingsJudge(),
    Subject.VERSION: VersionJudge(),
}
"""An edge runs its commands in order. Accounts go first, because devices wait for them and a trial takes minutes."""
_OUTCOMES_PER_COMMAND_MAX: Final = 4
_PAGES_MAX: Final = 2_100
"""A site's accounts have at most 16 MiB, and two consecutive pages more than 16 KiB."""


class Sending(NamedTuple):
    """The commands of one attempt."""

    site: str
    channel: str
    handler: str
    attempt: Attempt
    payloads: Sequence[bytes] | Pages

    def commands(self, payloads: Sequence[bytes]) -> list[Command]:
        """Return the commands. The caller reads the payloads, if they are `Pages`."""
        expires_s = (self.attempt.expires_ms - self.attempt.sent_ms) / 1000
        first = Command(edge=self.site, device="", id="0", topic=self.handler, expires_s=expires_s, sender=SENDER)
        return [replace(first, id=f"{self.attempt.id}.{at}", payload=one) for at, one in enumerate(payloads)]


@dataclass(slots=True)
class Output:
    """What a step has decided. The caller stores the progress before it sends the commands."""

    progress: dict[str, SiteProgress | None] = field(default_factory=dict)
    sendings: list[Sending] = field(default_factory=list)


class _Heard(NamedTuple):
    report: Reported
    reported_ms: int
    """When its last full report was written."""
    connected_ms: int


class Reconciler:
    """The state of all sites. `token_labels(site)` returns the labels of a site that the CA's folder does not know."""

    def __init__(self, token_labels: Callable[[str], Labels] = lambda _site: {}) -> None:
        self.desired = DesiredState()
        self.progress: dict[str, SiteProgress] = {}
        self._token_labels = token_labels
        self._heard: dict[str, _Heard] = {}
        self._removed: dict[str, None] = {}
        self._outcomes: dict[tuple[str, str], list[Outcome]] = {}
        """By site and subject, the outcomes of the latest attempt that has any."""
        self._rollouts: dict[str, Rollout] = {}
        self._placed: dict[str, list[str]] = {}
        self._due: dict[str, None] = {}
        self._turns: deque[tuple[str, str]] = deque()
        """The sites of the current waves that are still to be judged, each with its rollout."""
        self._wakes_ms: dict[str, float] = {}
        self._timers: list[tuple[float, str]] = []

    @property
    def has_work(self) -> bool:
        """Whether the next step has sites to judge."""
        return bool(self._due or self._turns)

    def start_over(self, progress: Mapping[str, SiteProgress]) -> None:
        """Continue from stored progress."""
        self.progress, self._rollouts, self._placed = dict(progress), {}, {}
        self._turns.clear()
        self.look_at([*self.progress, *self._heard])

    def look_at(self, sites: Iterable[str] | None) -> None:
        """Note that the desired state of these sites has changed, or with None that of any site."""
        self._due.update(dict.fromkeys(self._heard if sites is None else sites))

    def reported(self, site: str, report: StatusReport | None, time_ms: int) -> None:
        """Take a record of `tidegate.edges`. None means that the site was removed."""
        if site.startswith(DEMO_PREFIX):
            return
        if report is None:
            self._heard.pop(site, None)
            self._due[site] = self._removed[site] = None
            if len(self._removed) > SITES_MAX:
                del self._removed[next(iter(self._removed))]
            return
        if site in self._removed and not report.online:
            return  # the removal disconnects the site, so its last will may follow the tombstone
        self._removed.pop(site, None)
        if site not in self._heard and len(self._heard) >= SITES_MAX:
            return
        before = self._heard.get(site, _Heard(Reported(), 0, 0))
        now = before.report.after(report)
        is_same_connection = before.report.online and before.report.session == now.session
        reported_ms = time_ms if report.online else before.reported_ms
        self._heard[site] = _Heard(now, reported_ms, before.connected_ms if is_same_connection else time_ms)
        if now != before.report or not before.connected_ms:
            self._due[site] = None

    def reported_again(self, site: str, time_ms: int) -> None:
        """Take the time of a report in which an online site has the same state as in its last one."""
        if heard := self._heard.get(site):
            self._heard[site] = heard._replace(reported_ms=time_ms)

    def take_outcome(self, outcome: Outcome) -> None:
        """Take a record of `tidegate.outcomes`. It may come before the progress that explains it."""
        name, _, number = outcome.id.rpartition(".")
        subject = name.removeprefix(attempts.ID_PREFIX).partition("-")[0]
        if not name.startswith(attempts.ID_PREFIX) or subject not in JUDGES or not number.isdecimal():
            return
        known = self._outcomes.setdefault((outcome.edge, subject), [])
        if known and not known[0].id.startswith(f"{name}."):
            track = self.progress.get(outcome.edge, SiteProgress()).of(Subject(subject))
            if track and track.attempt and known[0].id.startswith(f"{track.attempt.id}."):
                return  # this one is from an attempt that was given up
            known.clear()
        if len(known) < _OUTCOMES_PER_COMMAND_MAX * (_PAGES_MAX if subject == Subject.ACCOUNTS else 1):
            known.append(outcome)
            self._due[outcome.edge] = None

    def step(self, now_ms: int) -> Output:
        """Judge some of the sites that need it. When all are judged, begin the next waves."""
        while self._timers and self._timers[0][0] <= now_ms:
            wake_ms, site = heapq.heappop(self._timers)
            if self._wakes_ms.get(site) == wake_ms:
                del self._wakes_ms[site]
                self._due[site] = None
        output = Output()
        for site in list(islice(self._due, SITES_AT_ONCE)):
            del self._due[site]
            self._judge_site(site, now_ms, output)
        if not self._due:
            self._take_turns(now_ms, output)
        if not self._due:
            for name, rollout in list(self._rollouts.items()):
                if not self._turns:
                    self._turns.extend((site, name) for site in rollout.next_wave(self._rank))
                    self._take_turns(now_ms, output)
                if not any(rollout.sites.values()):
                    del self._rollouts[name]
        return output

    def _take_turns(self, now_ms: int, output: Output) -> None:
        """A wave may have most sites of the fleet, so it can take many steps."""
        for _ in range(min(SITES_AT_ONCE, len(self._turns))):
            site, rollout = self._turns.popleft()
            self._judge_site(site, now_ms, output, turn=rollout)

    def _rank(self, site: str) -> tuple[bool, ...]:
        """The lower the rank, the more the site's trial is likely to show."""
        report = self._heard[site].report
        return not report.has_readings, not report.has_devices

    def _judge_site(self, name: str, now_ms: int, output: Output, turn: str = "") -> None:
        before, tracks, roles = self.progress.get(name, SiteProgress()), dict[str, Any](), dict[str, Role]()
        failed_in = dict(before.failed_in)
        for subject in JUDGES:
            old = before.of(subject)
            accounts = tracks.get(Subject.ACCOUNTS)
            is_held = accounts is not None and accounts.state is State.WORKING
            track, declaration, role = self._judge(name, subject, old, now_ms, output, turn=None if is_held else turn)
            tracks[subject] = track
            is_unpaced = track and declaration and track.unpaced == declaration.id
            roles |= (
                {declaration.id: Role.NONE if is_unpaced and role is not Role.TESTED else role} if declaration else {}
            )
            if track and declaration and not is_unpaced and track.state in (State.FAILED, State.ROLLED_BACK):
                failed_in[declaration.id] = track.state
            if old and old.state is State.OVERDUE and old.declaration != (declaration and declaration.id):
                failed_in[old.declaration] = State.FAILED
        failed_in = {one: state for one, state in failed_in.items() if self._waves_of(one)}
        roles |= {
            one: Role.ROLLED_BACK if state is State.ROLLED_BACK else Role.FAILED for one, state in failed_in.items()
        }
        self._place(name, roles)
        if (after := SiteProgress(**tracks, failed_in=failed_in)) == before:
            return
        if after == SiteProgress():
            output.progress[name] = None
            del self.progress[name]
        else:
            output.progress[name] = self.progress[name] = after

    def _judge(
        self, name: str, subject: Subject, track: Track | None, now_ms: int, output: Output, *, turn: str | None
    ) -> tuple[Track | None, Declaration | None, Role]:
        if (heard := self._heard.get(name)) is None:
            self._outcomes.pop((name, subject), None)
            return None, None, Role.NONE
        known = self.desired.labels.get(name)
        labels = self._token_labels(name) if known is None else known.labels
        site = Site(
            name=name,
            labels=labels,
            report=heard.report,
            now_ms=now_ms,
            desired=self.desired,
            rollout_of=self._rollout_of,
        )
        track = self._brought_up_to_date(site, subject, track, heard)
        connected_ms = heard.connected_ms if heard.report.online else None
        if attempts.trusts_answer(track, connected_ms=connected_ms, reported_ms=heard.reported_ms, now_ms=now_ms):
            assert track is not None
            assert track.attempt is not None
            site = replace(site, trusts_answer=True)
            self._wake(name, track.attempt.ended_ms + REPORT_LAG_MS, now_ms)
        if (verdict := JUDGES[subject].judge(site, track)) is None:
            return None, None, Role.NONE
        verdict = self._in_doubt(subject, track, verdict) or verdict
        track, role = self._act(site, subject, verdict, output, turn=turn)
        if track.state is State.IN_SYNC and track.declaration and track.delivered.startswith(track.declaration):
            role = Role.TESTED if track.is_tested else Role.UNTESTED
        # A refusal also counts while the site is being repaired.
        return track, verdict.declaration, Role.FAILED if track.failure_at(track.target) else role

    def _brought_up_to_date(self, site: Site, subject: Subject, track: Track | None, heard: _Heard) -> Track | None:
        """Apply the outcomes and the deadlines to a track."""
        key, now_ms = (site.name, subject), site.now_ms
        if track and track.attempt and not track.attempt.ended_ms:
            outcomes = [one for one in self._outcomes.get(key, ()) if one.id.startswith(f"{track.attempt.id}.")]
            connected_ms = heard.connected_ms if heard.report.online else None
            track = attempts.with_outcomes(JUDGES[subject], site, track, outcomes, is_void=False)
            if track.attempt and not track.attempt.ended_ms:
                if now_ms < (void_ms := attempts.void_at_ms(track.attempt, connected_ms)):
                    self._wake(site.name, void_ms, now_ms)
                    return track
                track = attempts.with_outcomes(JUDGES[subject], site, track, outcomes, is_void=True)
        self._outcomes.pop(key, None)
        if track is None or not track.failures:
            return track
        for failure in track.failures:
            self._wake(site.name, attempts.retry_at_ms(failure, site), now_ms)
        return replace(track, failures=tuple(one for one in track.failures if now_ms < attempts.retry_at_ms(one, site)))

    def _in_doubt(self, subject: Subject, before: Track | None, verdict: Judgement) -> Judgement | None:
        """Hold a site back if a later declaration than the one that was found may count for it."""
        if verdict.declaration is None or (verdict.track.state is State.IN_SYNC and verdict.request is None):
            return None
        found, had = verdict.declaration.id, before.declaration if before else ""
        is_known_lost = before is not None and before.state is State.NEWER and had not in self.desired.declarations
        if had > found and (had > self.desired.newest_id or is_known_lost):
            track = replace(verdict.track, state=State.NEWER, reason="the gateway has lost a later declaration for it")
            return Judgement(track=track)
        if any(one is subject and name > found for name, one in self.desired.unreadable.items()):
            reason = "a later declaration can't be read; repeat it for all sites"
            return Judgement(track=replace(verdict.track, state=State.UNABLE, reason=reason))
        return None

    def _act(
        self, site: Site, subject: Subject, verdict: Judgement, output: Output, *, turn: str | None
    ) -> tuple[Track, Role]:
        """Send the verdict's request if it is due, and otherwise record why not.

        `turn` is the rollout whose wave has come, if any. None holds every request back.
        """
        declaration, request, report = verdict.declaration, verdict.request, site.report
        track = replace(verdict.track, declaration=declaration.id) if declaration else verdict.track
        if request is None or (track.attempt and not track.attempt.ended_ms):
            return self._followed(site, track, declaration)
        if failure := track.failure_at(request.target or track.target):
            return self._followed(site, replace(track, state=failure.state, reason=failure.reason), declaration)
        rollout = self._rollout_of(declaration) if declaration else None
        was_refused = track.attempt and track.attempt.target == track.target and track.state is State.REFUSED
        # A bridge that has just started may not have judged the site that stopped the rollout yet.
        is_released = bool(rollout and rollout.is_unpaced) and track.state is not State.STOPPED
        is_unpaced = is_released or track.unpaced == track.declaration
        must_wait = bool(declaration and declaration.waves and request.is_paced and not (was_refused or is_unpaced))
        if must_wait and rollout and rollout.is_stopped:
            return replace(track, state=State.STOPPED, reason=f"the rollout stopped at {rollout.stopped_at}"), Role.NONE
        if not report.online:
            return replace(track, state=State.OFFLINE), Role.NONE
        if site.now_ms < (not_before_ms := attempts.not_before_ms(request, site)):
            self._wake(site.name, not_before_ms, site.now_ms)
            return replace(track, state=State.WAITING), Role.NONE
        if turn is None:
            return replace(track, state=State.WAITING), Role.NONE
        if must_wait and declaration and turn != declaration.id:
            return replace(track, state=State.WAITING), Role.DUE
        attempt = attempts.begun(request, site, subject)
        output.sendings.append(Sending(site.name, verdict.channel, JUDGES[subject].handler, attempt, request.payloads))
        self._wake(site.name, attempt.expires_ms, site.now_ms)
        sent = replace(request.after, declaration=track.declaration, reason=track.reason, attempt=attempt)
        return self._followed(site, replace(sent, unpaced=track.declaration if is_unpaced else ""), declaration)

    def _followed(self, site: Site, track: Track, declaration: Declaration | None) -> tuple[Track, Role]:
        """Return the state and the role of a site that is sent nothing now."""
        attempt, is_busy = track.attempt, track.state is State.WORKING
        is_own = attempt is None or (attempt.target == track.target and not attempt.is_question)
        if attempt and not attempt.ended_ms:
            # A site that has gone offline in a trial may be cut off by the very change.
            is_at_work = site.report.online or (attempt.is_fetched and attempt.work_ms > 0)
            track = replace(track, state=State.WORKING if is_at_work else State.OFFLINE)
            is_busy = attempt.is_fetched and is_at_work
            if not attempt.is_fetched and site.now_ms < attempt.expires_ms:
                is_busy = True
                self._wake(site.name, attempt.expires_ms, site.now_ms)
        elif attempt and track.state is State.IN_SYNC and not site.trusts_answer:
            track = replace(track, attempt=None)
        if attempt and is_own and is_busy and declaration and declaration.waves and track.unpaced != declaration.id:
            wait_s = declaration.waves.wait_s
            if site.now_ms >= (due_ms := attempt.sent_ms + round(1000 * wait_s)):
                return replace(track, state=State.OVERDUE), Role.FAILED
            self._wake(site.name, due_ms, site.now_ms)
        return track, Role.BUSY if is_busy and is_own else Role.NONE

    def _rollout_of(self, declaration: Declaration) -> Rollout | None:
        """A version that a later rollout has given up is not installed for an earlier one either."""
        if isinstance(declaration, DeclaredVersion):
            for name, rollout in self._rollouts.items():
                later = self.desired.declarations.get(name) if name > declaration.id and rollout.is_doomed else None
                if isinstance(later, DeclaredVersion) and later.version == declaration.version:
                    return rollout
        return self._rollouts.get(declaration.id)

    def _waves_of(self, declaration_id: str) -> Waves | None:
        declaration = self.desired.declarations.get(declaration_id)
        return declaration.waves if declaration else None

    def _place(self, site: str, roles: Mapping[str, Role]) -> None:
        """Give a site its role in each of these rollouts, and take it out of all others."""
        placed = [name for name in roles if self._waves_of(name)]
        for name in {*self._placed.pop(site, ()), *placed}:
            if name not in self._rollouts and (waves := self._waves_of(name)):
                self._rollouts[name] = Rollout(waves)
            if self._rollouts[name].place(site, roles[name] if name in placed else None):
                self.look_at(self._placed)
        self._placed |= {site: placed} if placed else {}

    def _wake(self, site: str, time_ms: float, now_ms: int) -> None:
        if now_ms < time_ms < self._wakes_ms.get(site, math.inf):
            self._wakes_ms[site] = time_ms
            heapq.heappush(self._timers, (time_ms, site))
