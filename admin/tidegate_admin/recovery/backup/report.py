"""Describes the backups of the server on which `tidegate status` or the alarm service runs."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tidegate_admin.observe.state.finding import Finding
from tidegate_admin.observe.state.model import Alert
from tidegate_admin.recovery.backup.last import KeptChanges, LastBackup, Problem, ca_digest, has_timer
from tidegate_admin.trust.contexts.store import Context, ContextFile
from tidegate_admin.trust.readers.rights import ALARMS_READER
from tidegate_admin.units import age
from tidegate_runtime.causes import BACKUP
from tidegate_runtime.hints import backup_command, by_platform, the_log
from tidegate_runtime.kafka_client.login import Login
from tidegate_wire.errors import ConfigError

OVERDUE_MS: Final = 2 * 86_400_000
"""A daily backup is overdue when it has missed a night."""
_CLOCK_SLACK_MS: Final = 3_600_000
_STANDBY_MS_MAX: Final = 3_600_000
"""How long a restored server may wait for its first site before that needs attention."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BackupReport:
    """The last backup, and whether it needs attention."""

    last: LastBackup
    is_daily: bool
    has_other_ca: bool
    problems: Sequence[Problem] = ()

    def summary(self, now_ms: int) -> str:
        """Return the line for the status screen."""
        if not self.last.path:
            return f"none yet; run `{backup_command(daily=True)}`"
        last = self.last
        text = f"{age(last.time_ms, now_ms)} ago, in {Path(last.path).parent}"
        if self.is_daily and last.daily_path not in ("", last.path):
            return f"{text}; the daily one {age(last.daily_time_ms, now_ms)} ago, in {Path(last.daily_path).parent}"
        return f"{text}, daily" if self.is_daily else text

    def notes(self, now_ms: int) -> list[str]:
        """Return what the backups lack, as far as it is no alert. A database may have lost rows on purpose."""
        omissions = [f"{one.text}; {one.hint}" for one, is_alert in self._omissions(now_ms) if not is_alert]
        return omissions + [f"the last backup found that {text}" for text in self.last.losses]

    def _omissions(self, now_ms: int) -> Iterator[tuple[Problem, bool]]:
        for sink, coverage in self.last.databases.items():
            if coverage.reason:
                yield Problem(f"database of {sink}", *coverage.told(sink)), coverage.is_failure
        if standby := self.last.standby:
            yield Problem("standby", *standby.told()), abs(now_ms - standby.since_ms) > _STANDBY_MS_MAX

    def alerts(self, now_ms: int) -> list[Alert]:
        """Report what is wrong with the backups, and with the changes that are kept with them."""
        problems = [*self.problems, *(one for one, is_alert in self._omissions(now_ms) if is_alert)]
        found = [(kind, f"{_capital(text)}.", f"{_capital(hint)}.") for kind, text, hint in problems]
        return [
            Finding(BACKUP, "backup", text, hint, word=kind).as_alert(now_ms)
            for kind, text, hint in (*self._backup_problems(now_ms), *found)
        ]

    def _backup_problems(self, now_ms: int) -> list[Problem]:
        """Report a backup that has failed, predates a CA rotation, has no known age, or is overdue."""
        daily_ms = self.last.daily_time_ms or self.last.time_ms
        hint = f"Run `{backup_command()}`."
        daily_now = by_platform(
            packages="sudo systemctl start tidegate-backup", container="tidegate server backup /backups"
        )
        if self.is_daily:
            hint = f"See {the_log('backup')}, then run `{daily_now}`."
        if self.last.is_paused:
            kind, text = "failed", f"Backups are paused: {self.last.failure}"
            then = f"Run `{daily_now}`, or wait for the night." if self.is_daily else hint
            hint = f"That was at the last attempt. Free some space (`tidegate manual operate/disk-space`). {then}"
        elif self.last.failure:
            kind, text = "failed", f"The last backup failed: {self.last.failure}"
        elif self.has_other_ca:
            kind, text = (
                "outdated",
                "The last backup is from before the CA changed, so sites would not accept its restore",
            )
            hint = f"Run `{backup_command()}`."
        elif max(daily_ms if self.is_daily else 0, self.last.time_ms) > now_ms + _CLOCK_SLACK_MS:
            kind, text = "unknown", "The age of the last backup is not known, because its date is in the future"
            clock = by_platform(packages="the clock with `timedatectl`", container="the clock of the container's host")
            hint = f"Check {clock}, then run `{backup_command()}`."
        elif self.is_daily and not daily_ms:
            kind, text = "unknown", "The age of the daily backup is not known, because its record is missing or damaged"
        elif self.is_daily and now_ms - daily_ms > OVERDUE_MS:
            kind, text = "overdue", f"The daily backup has not run for {age(daily_ms, now_ms)}"
        else:
            return []
        return [Problem(kind, text, hint)]


def _capital(text: str) -> str:
    return text[:1].upper() + text[1:]


def backup_alerts(login: Login, now_ms: int) -> list[Alert]:
    """Return the backups' problems, if the login is that of the alarm service that is installed on the server."""
    with suppress(ConfigError):  # a damaged file of contexts must not stop the other alarms
        contexts = ContextFile.of_machine().read().contexts.values() if login.name() == ALARMS_READER else ()
        for report in filter(None, map(backup_report, contexts)):
            return report.alerts(now_ms)
    return []


def backup_report(context: Context | None) -> BackupReport | None:
    """Return None unless the context is this server's own, and the server has the CA or has ever been backed up."""
    own = ContextFile.of_machine().path
    if context is None or context.source != own:
        return None
    last = LastBackup.read(own.parent)
    if context.ca_dir is None and last == LastBackup():
        return None
    is_daily = has_timer(own.parent)
    kept = KeptChanges.read(own.parent)
    has_changes = kept.orders.get(last.path) == kept.order
    has_other_ca = not has_changes and last.ca_sha256 not in ("", ca_digest(own.parent))
    return BackupReport(last=last, is_daily=is_daily, has_other_ca=has_other_ca, problems=[*kept.problems.values()])
