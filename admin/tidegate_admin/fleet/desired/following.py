"""Turns the progress of sites into the outcomes that a waiting command prints. It does no I/O."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final, NamedTuple

from tidegate_admin.fleet.rollout.engine import Fleet, why_not_online
from tidegate_admin.fleet.rollout.outcomes import FAILURES, SiteOutcome, Status, WaveSent
from tidegate_runtime.desired.declarations import Declaration, DeclaredVersion, Waves
from tidegate_runtime.desired.progress import SiteProgress, State, Track, VersionTrack
from tidegate_runtime.desired.records import Subject
from tidegate_runtime.desired.state import DesiredState
from tidegate_wire.uplink.upgrade import UpgradeState

JUDGEMENT_S_MAX: Final = 3.0
"""How long a command waits for the gateway to compare a site for which it does not wait otherwise."""
OFFLINE_S_MAX: Final = 120.0
"""How long a command waits for a site that has gone offline before it began the change."""

_STATUSES: Final = {
    State.STOPPED: Status.SKIPPED,
    State.REFUSED: Status.REFUSED,
    State.UNABLE: Status.REFUSED,
    State.FAILED: Status.FAILED,
    State.ROLLED_BACK: Status.ROLLED_BACK,
    State.CANCELLED: Status.CANCELLED,
    State.NEWER: Status.DIFFERS,
    State.LEFT_OUT: Status.LEFT_OUT,
}
_INSTALLING: Final = (UpgradeState.INSTALLING, UpgradeState.ON_TRIAL, UpgradeState.ROLLING_BACK)


class Step(NamedTuple):
    """A site has reported a step that is not its last."""

    site: str
    state: str
    reason: str


type FollowingEvent = WaveSent | SiteOutcome | Step


@dataclass(frozen=True, slots=True)
class Goal:
    """What a command waits for."""

    subject: Subject
    targets: Mapping[str, str]
    """By site, how the `target` of its track begins once the gateway has compared it with what the command wrote."""
    wait_s: float
    declaration: Declaration | None = None

    @property
    def waves(self) -> Waves | None:
        """The waves of the rollout."""
        return self.declaration.waves if self.declaration else None


class Following:
    """One command's wait. A site that has got its change has the outcome `ANSWERED`."""

    def __init__(self, goal: Goal, fleet: Fleet, now_s: float) -> None:
        self.fleet = fleet
        self.outcomes: dict[str, SiteOutcome] = {}
        self.reached: set[str] = set()
        """The sites to which the change was sent."""
        self._goal, self._targets = goal, dict(sorted(goal.targets.items()))
        self._online_s = {site: now_s for site in self._targets if fleet.site(site).online}
        self._began_s = self._moved_s = now_s
        self._steps: dict[str, Step] = {}
        self._failed: list[str] = []

    @property
    def is_done(self) -> bool:
        """Whether every site has an outcome."""
        return not self._targets

    def look(self, progress: Mapping[str, SiteProgress], state: DesiredState, now_s: float) -> Iterator[FollowingEvent]:
        """Yield what has happened since the last call."""
        tracks = {site: progress[site].of(self._goal.subject) if site in progress else None for site in self._targets}
        if sent := [site for site, track in tracks.items() if site not in self.reached and self._is_sent(site, track)]:
            self.reached.update(sent)
            self._moved_s = now_s if self._goal.waves else self._moved_s
            yield WaveSent(sent, len(self._targets.keys() - self.reached))
        for site, track in tracks.items():
            if track is None:
                continue
            step = Step(site, track.step, track.reason)
            if track.step and self._is_current(site, track) and self._steps.get(site) != step:
                last, self._steps[site] = self._steps.get(site), step
                if step.state not in _INSTALLING:
                    yield step
                elif last is None or last.state != step.state:  # the outcome gives the cause
                    yield step._replace(reason="")
            if outcome := self._settled(site, track, state, now_s):
                may_stop = track.state is not State.UNABLE and not (
                    track.unpaced and track.unpaced == track.declaration
                )
                self._failed += [site] if outcome.status in FAILURES and may_stop else []
                yield self._finish(outcome)
        is_late = now_s - self._began_s >= JUDGEMENT_S_MAX
        judgement_s = JUDGEMENT_S_MAX if self._goal.waves and self._goal.wait_s else 0
        is_over = now_s - self._moved_s >= self._goal.wait_s + judgement_s
        is_awaited = not is_over and any(site in self._online_s for site in self._targets)
        is_judged = all(self._is_current(one, tracks[one]) or one not in self.fleet.sites for one in self._targets)
        if not is_awaited and (is_late or is_judged):
            for site in list(self._targets):
                yield self._finish(self._unfinished(site))

    def _is_current(self, site: str, track: Track | None) -> bool:
        return track is not None and track.target.startswith(self._targets[site])

    def _is_sent(self, site: str, track: Track | None) -> bool:
        if track is None:
            return False
        attempt = track.attempt.target if track.attempt and not track.attempt.is_question else ""
        return any(one.startswith(self._targets[site]) for one in (attempt, track.delivered))

    def _settled(self, site: str, track: Track, state: DesiredState, now_s: float) -> SiteOutcome | None:
        own = self._goal.declaration
        if not self._is_current(site, track):
            if own is None:  # a later change of accounts includes this one
                if (entry := state.accounts.get(site)) and entry.target == track.target:
                    self._targets[site] = entry.target
                return None
            later = state.declarations.get(track.declaration) if track.declaration > own.id else None
            return self._replaced(site, track, later) if later else None
        if track.state is State.IN_SYNC:
            return SiteOutcome(site, Status.ANSWERED if site in self.reached else Status.IN_SYNC, track.reason)
        if status := _STATUSES.get(track.state):
            return SiteOutcome(site, status, track.reason)
        if track.state is State.OVERDUE:
            return self._unanswered(site)
        if track.state is not State.OFFLINE:
            if site in self._online_s or self.fleet.site(site).online:
                self._online_s[site] = now_s
        elif now_s - self._online_s.get(site, now_s) > OFFLINE_S_MAX:
            del self._online_s[site]
        return None

    def _replaced(self, site: str, track: Track, later: Declaration) -> SiteOutcome | None:
        """Return the outcome of a site for which a later declaration counts. An installation is finished first."""
        own, why = self._goal.declaration, "a later command has replaced this one"
        if isinstance(own, DeclaredVersion) and isinstance(later, DeclaredVersion) and isinstance(track, VersionTrack):
            if later.version == own.version:
                self._targets[site] = later.id
                return None
            if site in self.reached and track.had == own.version:
                return SiteOutcome(site, Status.ANSWERED, later.version and f"a rollout of {later.version} follows")
            if site in self.reached and track.step in _INSTALLING:
                return None
            why = (
                f"a rollout of {later.version} has replaced this one" if later.version else "the rollout was cancelled"
            )
            if site in self.reached:
                return SiteOutcome(site, Status.CANCELLED, later.version and f"{why}; {self._last_step(site)}")
        return SiteOutcome(site, Status.CANCELLED if site in self.reached else Status.SKIPPED, why)

    def _unfinished(self, site: str) -> SiteOutcome:
        waves, known = self._goal.waves, self.fleet.site(site)
        if waves and len(self._failed) > waves.failures_max and site not in self.reached:
            return SiteOutcome(site, Status.SKIPPED, f"the rollout stopped at {min(self._failed)}")
        if site in self._online_s:
            return self._unanswered(site)
        if why := self.fleet.why_revoked(site):
            return SiteOutcome(site, Status.REVOKED, why)
        return SiteOutcome(site, Status.QUEUED, why_not_online(known))

    def _unanswered(self, site: str) -> SiteOutcome:
        wait_s, known = self._goal.wait_s, self.fleet.site(site)
        if not wait_s:
            return SiteOutcome(site, Status.NO_ANSWER, "the site is online, and has not answered yet")
        facts = [f"it has not finished within {wait_s:g} s, and goes on"]
        facts += [self._last_step(site)] if self._goal.subject is Subject.VERSION else []
        facts += [] if known.online else [why_not_online(known)]
        return SiteOutcome(site, Status.NO_ANSWER, "; ".join(facts))

    def _last_step(self, site: str) -> str:
        last = self._steps.get(site)
        return f"its last reported step is {'none' if last is None else ': '.join(filter(None, last[1:]))}"

    def _finish(self, outcome: SiteOutcome) -> SiteOutcome:
        del self._targets[outcome.site]
        self.outcomes[outcome.site] = outcome
        return outcome
