"""Tells every recipient that the gateway was restored. It does no I/O.

If the service's machine was lost or rolled back too, nothing remembers the alarms that were sent after the backup. The
service can't know whether that is so, and therefore sends this notice after each restore. The notice is an alarm that
has lasted from the backup to the restore. Each outbox follows it with its recipient's open alarms.
"""

from collections.abc import Container, Iterable
from typing import Final

from tidegate.alarms import STATUS_RULE, Alarm
from tidegate_wire.kafka.offset_jumps import OffsetJump

_FIELD: Final = "gateway restored"
_TEXT: Final = (
    "The gateway was restored from a backup or a snapshot, so an earlier alarm may get no clear. "
    "Treat each one as closed, unless it is sent again with or after this message."
)
_WAIT_MS_MIN: Final = 30_000
_WAIT_MS_MAX: Final = 360_000
_ROLLBACK_MS_MAX: Final = 86_400_000
_AGE_MS_MAX: Final = 7 * 86_400_000
"""A service that first runs this long after a restore does not report it."""


class RestoreNotice:
    """Waits with the notice until the sites have had time to resend, and lasting problems to be raised."""

    def __init__(self, status_after_ms: int) -> None:
        self._wait_ms = min(max(status_after_ms * 6 // 5, _WAIT_MS_MIN), _WAIT_MS_MAX)
        self._seen_ms: int | None = None

    @property
    def is_waiting(self) -> bool:
        """Whether the core has just been restored."""
        return self._seen_ms is not None

    def update(self, jumps: Iterable[OffsetJump], cleared: Container[str], now_ms: int) -> list[Alarm]:
        """Take the core's offset jumps, and the ids of the cleared alarms. Return the records to publish."""
        jump = _last_loss(jumps)
        if jump is None or (key := f"restored-{jump.time_ms}") in cleared or now_ms - jump.time_ms > _AGE_MS_MAX:
            self._seen_ms = None
            return []
        self._seen_ms = self._seen_ms or now_ms
        if abs(now_ms - self._seen_ms) < self._wait_ms:
            return []
        began_ms = min(jump.backup_ms or jump.time_ms, jump.time_ms)
        notice = Alarm(
            id=key,
            state="raised",
            rule=STATUS_RULE,
            field=_FIELD,
            text=_TEXT,
            severity="warning",
            began_ms=began_ms,
            raised_ms=jump.time_ms,
        )
        return [notice, notice.model_copy(update={"state": "cleared", "ended_ms": jump.time_ms})]


def _last_loss(jumps: Iterable[OffsetJump]) -> OffsetJump | None:
    """After a rollback to a snapshot, each partition jumps only when a site misses events in it. The first counts."""
    last = None
    for jump in sorted(jumps, key=lambda one: one.time_ms):
        if last is None or last.backup_ms or jump.backup_ms or jump.time_ms - last.time_ms > _ROLLBACK_MS_MAX:
            last = jump
    return last


def is_restore_notice(alarm: Alarm) -> bool:
    """Whether a record is the notice's raise or clear."""
    return alarm.field == _FIELD and alarm.rule == STATUS_RULE and not alarm.topic


def with_open_count(notice: Alarm, count: int) -> Alarm:
    """Return the notice for a recipient that has this many open alarms."""
    how_many = {0: "No alarm is", 1: "1 alarm is"}.get(count, f"{count:,} alarms are")
    return notice.model_copy(update={"text": f"{_TEXT} {how_many} open now."})
