"""An edge as the gateway sees it: what it keeps, what it reports, and how it answers commands."""

from collections import deque
from dataclasses import dataclass, field, replace

from tidegate_wire.uplink.commands import RefusalCode, Status
from tidegate_wire.uplink.desired_config import Document
from tidegate_wire.uplink.device_accounts import AccountReport, AccountUpdate, digest_of
from tidegate_wire.uplink.status_report import StatusReport
from tidegate_wire.uplink.upgrade import UpgradeReport, UpgradeRequest

IMAGE_VERSION = "1.0"
BAD_SETTING, BAD_SUFFIX = "cuts_the_uplink", ".13"
TRIAL_MS, DOWNLOAD_MS = 60_000, 90_000


@dataclass(frozen=True)
class Card:
    """What survives a restart, and what a backup of the edge holds."""

    document: Document = field(default_factory=Document)
    refusal: str = ""
    accounts: dict = field(default_factory=dict)
    accounts_changed_ms: int = 0
    requires_login: bool = False
    version: str = IMAGE_VERSION
    upgrade: UpgradeReport = field(default_factory=lambda: UpgradeReport(state="idle"))


class ModelEdge:
    def __init__(self, name, now_ms, *, metered=False, reports_change_time=True, has_readings=False):
        self.has_readings = has_readings
        self.name, self.metered, self.reports_change_time = name, metered, reports_change_time
        self.card, self.online, self.started_ms, self.sessions = Card(), True, now_ms, 1
        self.mailbox, self.outcomes, self.seen = deque(), [], set()
        self.trial_ends_ms = self.upgrade_step_ms = None
        self.trials = []
        """Every document and version that it has tried."""

    def restart(self, now_ms, card=None):
        """With another card, the commands that the edge had accepted are gone."""
        if card is not None:
            self.card, self.mailbox, self.outcomes, self.seen = card, deque(), [], set()
            self.trial_ends_ms, self.upgrade_step_ms = None, now_ms
        self.started_ms, self.sessions = now_ms, self.sessions + 1

    def report(self):
        card = self.card
        return StatusReport(
            edge=self.name,
            online=True,
            session=str(self.sessions),
            started_ms=self.started_ms,
            software=f"tidegate {card.version}",
            linger_ms=0,
            received_events=int(self.has_readings),
            metered=self.metered,
            settings_version=card.document.version,
            settings_trouble=card.refusal,
            accounts="present" if card.accounts or card.requires_login else "none",
            accounts_digest=digest_of(card.accounts),
            upgrade=card.upgrade,
        )

    def fetch(self, command, now_ms):
        if command.id not in self.seen:
            self.seen.add(command.id)
            self.mailbox.append(command)
            self.outcomes.append(command.outcome(Status.ACCEPTED, now_ms))

    @property
    def is_installing(self):
        return self.card.upgrade.state == "on trial"

    @property
    def is_idle(self):
        return not (self.mailbox or self.card.upgrade.is_running or (self.online and self.outcomes))

    def run(self, now_ms):
        self._upgrade(now_ms)
        while self.mailbox:
            command = self.mailbox[0]
            if self.trial_ends_ms is None and command.expires_ms <= now_ms:
                end = command.outcome(Status.EXPIRED, now_ms)
            elif self.is_installing or (end := getattr(self, f"_take_{command.topic}")(command, now_ms)) is None:
                return
            self.outcomes.append(end)
            self.mailbox.popleft()

    def _take_settings(self, command, now_ms):
        kept = self.card.document
        document = Document.decode(command.payload) if command.payload else kept
        if document != kept and document.version <= kept.version:
            return self._refuse(command, now_ms, f"version {document.version} is not above {kept.version}")
        if document.settings != kept.settings:
            if self.trial_ends_ms is None:
                self.trial_ends_ms = now_ms + TRIAL_MS
                self.trials.append(document)
                self.restart(now_ms)
            if now_ms < self.trial_ends_ms:
                return None
            self.trial_ends_ms = None
            if BAD_SETTING in document.settings:
                self.restart(now_ms)
                return self._refuse(command, now_ms, "no steady uplink", RefusalCode.ROLLED_BACK)
        if document != kept:
            self.card = replace(self.card, document=document, refusal="")
        answer = replace(document, is_tested=self.has_readings)
        return command.outcome(Status.ANSWERED, now_ms, answer=answer.encode())

    def _refuse(self, command, now_ms, reason, code=""):
        self.card = replace(self.card, refusal=reason)
        return command.outcome(Status.REFUSED, now_ms, reason=reason, code=code)

    def _take_accounts(self, command, now_ms):
        accounts = AccountUpdate.decode(command.payload or b"{}").applied_to(self.card.accounts)
        if accounts != self.card.accounts:
            self.card = replace(self.card, accounts=accounts, accounts_changed_ms=command.time_ms)
        changed_ms = self.card.accounts_changed_ms if self.reports_change_time else 0
        answer = AccountReport(digest=digest_of(accounts), count=len(accounts), changed_ms=changed_ms)
        payload = answer.encode() if self.reports_change_time else answer.encode().replace(b',"changed_ms":0', b"")
        return command.outcome(Status.ANSWERED, now_ms, answer=payload)

    def _take_upgrade(self, command, now_ms):
        request, last = UpgradeRequest.decode(command.payload), self.card.upgrade
        if not request.version:
            new = last if last.state in ("idle", "upgraded") else replace(last, state="cancelled", reason="")
        elif request.version == last.version and last.is_running:
            new = replace(last, rollout=request.rollout)
        else:
            state = "upgraded" if request.version == self.card.version else "downloading"
            new, self.upgrade_step_ms = (
                UpgradeReport(state=state, version=request.version, rollout=request.rollout),
                now_ms,
            )
        self.card = replace(self.card, upgrade=new)
        return command.outcome(Status.ANSWERED, now_ms, answer=new.encode())

    def _upgrade(self, now_ms):
        upgrade = self.card.upgrade
        if upgrade.state == "downloading" and (not self.online or self.trial_ends_ms is not None):
            self.upgrade_step_ms = now_ms
        elif upgrade.state == "downloading" and now_ms >= self.upgrade_step_ms + DOWNLOAD_MS:
            self.card, self.upgrade_step_ms = replace(self.card, upgrade=replace(upgrade, state="on trial")), now_ms
            self.trials.append(upgrade)
            self.restart(now_ms)
        elif upgrade.state == "on trial" and now_ms >= self.upgrade_step_ms + TRIAL_MS:
            if upgrade.version.endswith(BAD_SUFFIX):
                self.card = replace(self.card, upgrade=replace(upgrade, state="rolled back", reason="it crashed"))
            else:
                self.card = replace(self.card, version=upgrade.version, upgrade=replace(upgrade, state="upgraded"))
