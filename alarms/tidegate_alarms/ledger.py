"""Knows which alarms are open and which are over, so that a replay writes no record twice. It does no I/O."""

from typing import Final

from tidegate.alarms import Alarm

_CLEARED_MAX: Final = 500_000


class Ledger:
    """The outcome of the records so far."""

    def __init__(self) -> None:
        self.open: dict[str, Alarm] = {}
        self.cleared: dict[str, int] = {}
        """The ids of the alarms that are over, oldest first. If one's end was seen, it has its clear's `written_ms`."""

    def apply(self, alarm: Alarm) -> bool:
        """Take a record, and return whether it is new."""
        if alarm.state == "raised":
            return alarm.id not in self.cleared and self.open.setdefault(alarm.id, alarm) is alarm
        if len(self.cleared) >= _CLEARED_MAX:
            self.cleared = dict(list(self.cleared.items())[_CLEARED_MAX // 2 :])
        self.cleared[alarm.id] = alarm.written_ms if alarm.ended_ms else 0
        return self.open.pop(alarm.id, None) is not None
