"""Defines the records of `tidegate.convergence`: where each site stands, and what the gateway has tried there."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Final, Self

from tidegate_runtime.desired.records import Subject
from tidegate_wire.uplink.desired_config import Document
from tidegate_wire.uplink.device_accounts import AccountReport

LEASE_KEY: Final = "/lease"
"""Every other key is a site's name."""
_FAILURES_KEPT: Final = 4


class State(StrEnum):
    """How a site stands towards its desired settings, accounts or version."""

    IN_SYNC = "in sync"
    OFFLINE = "offline"
    """It differs, and gets the change when it returns."""
    WAITING = "waiting"
    """It differs, and its turn has not come."""
    WORKING = "working"
    OVERDUE = "overdue"
    """It has had the change for longer than its wave may take."""
    STOPPED = "stopped"
    """It differs, and too many other sites have failed."""
    REFUSED = "refused"
    """It has not tried the change, and is asked again now and then."""
    FAILED = "failed"
    ROLLED_BACK = "rolled back"
    CANCELLED = "cancelled"
    """These three are not tried again until the operator declares something anew."""
    NEWER = "newer"
    """What it has may be newer than what the gateway knows, so it is left alone."""
    UNABLE = "unable"
    """It can't take the change."""
    LEFT_OUT = "left out"
    """The declaration spares it."""


UNDER_WAY: Final = frozenset({State.OFFLINE, State.WAITING, State.WORKING})
"""The states from which the gateway brings a site in line by itself."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Attempt:
    """The last request to a site. Its commands have the ids `ID.0`, `ID.1` and so on."""

    id: str
    target: str
    is_question: bool = False
    is_aside: bool = False
    """Whether it is a repair or a cancellation, and not the desired state itself."""
    commands: int = 1
    session: str = ""
    """The site's connection at the time."""
    repeats: int = 0
    """How many attempts for this target came before it."""
    sent_ms: int
    expires_ms: int
    """The site does not begin it after this time."""
    work_ms: int = 0
    """How long the site may take once it has begun."""
    is_fetched: bool = False
    ended_ms: int = 0
    is_answered: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Failure:
    """A change that a site has refused or rolled back."""

    target: str
    state: State
    reason: str
    time_ms: int
    started_ms: int = 0
    """When the edge that refused had started."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Track:
    """One subject at one site."""

    state: State = State.IN_SYNC
    step: str = ""
    reason: str = ""
    target: str = ""
    """Identifies the desired state to which `state` refers."""
    declaration: str = ""
    attempt: Attempt | None = None
    delivered: str = ""
    """The target of the last change that the site has accepted."""
    is_tested: bool = False
    """Whether devices have used the site during the trial of that change."""
    unpaced: str = ""
    """The declaration that the site got after its waves had ended. A failure of that stops no other site."""
    failures: tuple[Failure, ...] = ()
    """The last few, the latest last."""

    def failure_at(self, target: str) -> Failure | None:
        """Return the failure that keeps a target from being tried."""
        return next((one for one in self.failures if one.target == target), None)

    def with_failure(self, failure: Failure) -> Self:
        """Return the track after a failure."""
        others = [one for one in self.failures if one.target != failure.target]
        return replace(self, failures=(*others, failure)[-_FAILURES_KEPT:])


@dataclass(frozen=True, slots=True, kw_only=True)
class SettingsTrack(Track):
    """A site's desired configuration."""

    given: Document | None = None
    """The last declared document that the site has run with. An edge that has lost it gets it back."""
    offered: Document | None = None
    """The last document that was sent, until the site is known to have it."""
    found: Document | None = None
    """Another document that the site has shown. A site is not trusted, so this is never sent."""
    notes: tuple[str, ...] = ()
    """What the edge has remarked about the last change."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AccountsSeen:
    """An edge's answer about its accounts."""

    digest: str
    count: int
    changed_ms: int
    is_timed: bool = False
    started_ms: int

    @classmethod
    def of(cls, report: AccountReport, started_ms: int = 0) -> Self:
        """Return what is kept of an answer."""
        facts = {"count": report.count, "changed_ms": report.changed_ms, "started_ms": started_ms}
        return cls(digest=report.digest[:64], is_timed=report.is_timed, **facts)


@dataclass(frozen=True, slots=True, kw_only=True)
class AccountsTrack(Track):
    """A site's device accounts."""

    found: AccountsSeen | None = None
    left: AccountsSeen | None = None
    """The site's last answer to a change that sent it towards `aim`."""
    aim: tuple[str, int] | None = None
    """The digest of the accounts that were last sent or confirmed, and since when the CA's folder had them."""
    confirmed_ms: int = 0
    overwritten_ms: int = 0
    notes: tuple[str, ...] = ()
    """What the edge has remarked about the last change."""


@dataclass(frozen=True, slots=True, kw_only=True)
class VersionTrack(Track):
    """A site's version."""

    had: str = ""
    """The last declared version that the site has run. A new SD card with an earlier one is brought back to it."""
    requested_ms: int = 0
    """When the gateway last asked the site for a version."""
    cancelled: str = ""
    """The rollout, as the site names it, that the gateway has last told it to give up."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SiteProgress:
    """One site. A subject for which nothing was ever declared is None."""

    settings: SettingsTrack | None = None
    accounts: AccountsTrack | None = None
    version: VersionTrack | None = None
    failed_in: Mapping[str, State] = field(default_factory=dict)
    """The rollouts at which the site has failed for good. They stay stopped if the site leaves them, or is removed."""

    def of(self, subject: Subject) -> Track | None:
        """Return one subject's track."""
        track: Track | None = getattr(self, subject)
        return track

    def differences(self) -> Iterator[tuple[Subject, Track]]:
        """Yield the subjects in which the site is not in its desired state."""
        for subject in Subject:
            if (track := self.of(subject)) and track.state is not State.IN_SYNC:
                yield subject, track
