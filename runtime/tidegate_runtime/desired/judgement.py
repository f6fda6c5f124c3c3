"""Defines what the judges of settings, accounts and versions are given, and what they return."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

from tidegate_runtime.desired.declarations import Declaration, SiteAccounts
from tidegate_runtime.desired.progress import State, Track
from tidegate_runtime.desired.scope import Labels
from tidegate_runtime.desired.state import DesiredState
from tidegate_runtime.desired.waves import Rollout
from tidegate_wire.uplink.status_report import StatusReport
from tidegate_wire.uplink.upgrade import UpgradeReport

REPORT_LAG_MS: Final = 15_000
"""An edge reports a change within this time. Until then, its answer counts for more than its report."""
_TEXT_LENGTH_MAX: Final = 600


class Reported(NamedTuple):
    """The part of a site's status report that concerns its desired state."""

    online: bool = False
    is_known: bool = False
    """False if only a last will is left, which has none of the following but the version."""
    software: str = ""
    session: str = ""
    started_ms: int = 0
    metered: bool = False
    settings_version: int = 0
    settings_trouble: str = ""
    has_readings: bool = False
    has_devices: bool = False
    accounts: str = ""
    accounts_digest: str = ""
    upgrade: UpgradeReport | None = None

    @property
    def version(self) -> str:
        """The version that the edge runs."""
        return self.software.rpartition(" ")[2]

    def after(self, report: StatusReport) -> Reported:
        """Return what is known after a further report."""
        if not report.online:
            return self._replace(online=False, software=self.software or report.software[:80])
        return Reported(
            online=True,
            is_known=True,
            software=report.software[:80],
            session=report.session[:80],
            started_ms=report.started_ms or 0,
            metered=report.metered,
            settings_version=report.settings_version,
            settings_trouble=report.settings_trouble[:_TEXT_LENGTH_MAX],
            has_readings=report.received_events > 0,
            has_devices=report.devices_known + report.devices_connected > 0,
            accounts=report.accounts[:16],
            accounts_digest=report.accounts_digest[:64],
            upgrade=report.upgrade,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Site:
    """One site at one moment."""

    name: str
    labels: Labels
    report: Reported
    now_ms: int
    trusts_answer: bool = False
    """Whether the site's last answer on this subject may be later than its report."""
    desired: DesiredState
    rollout_of: Callable[[Declaration], Rollout | None]


@dataclass(frozen=True, slots=True)
class Pages:
    """Payloads that have to be read from `tidegate.desired.accounts`."""

    accounts: SiteAccounts
    of_change: bool

    def __len__(self) -> int:
        return self.accounts.change_pages if self.of_change else self.accounts.pages


@dataclass(frozen=True, slots=True, kw_only=True)
class Correction:
    """Commands that would bring a site nearer to its desired state."""

    payloads: Sequence[bytes] | Pages
    after: Track
    """The site's track once they are sent."""
    target: str = ""
    """What they achieve, if that is not the desired state itself."""
    is_question: bool = False
    is_paced: bool = False
    """Whether they wait for a wave. A repair or a cancellation does not."""
    work_s: float = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Judgement:
    """A judge's result. With a request, the reconciler decides the state."""

    track: Track
    declaration: Declaration | None = None
    channel: str = ""
    request: Correction | None = None


class Judge[T: Track](Protocol):
    """Compares one subject of a site with its desired state. It has no state of its own."""

    handler: str
    """The edge's handler of this subject's commands."""

    def judge(self, site: Site, track: T | None) -> Judgement | None:
        """Return where the site stands, or None if nothing is desired."""

    def answered(self, site: Site, track: T, answers: Sequence[bytes]) -> T:
        """Take the answers to the track's attempt, or to its first commands. Raises `UplinkMessageError`."""

    def refusal(self, code: str) -> State:
        """Return what it means that the site has refused a change with this `Outcome.code`."""
