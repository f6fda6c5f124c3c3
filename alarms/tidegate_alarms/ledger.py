"""Knows which alarms are open and which are over, so that a replay writes no record twice. It does no I/O."""

from typing import Final

from tidegate.alarms import Alarm

_CLEARED_MAX: Final = 500_000


class Ledger:
    """The outcome of the records so far."""

    def __init__(self) -> None:
        self.open: dict[str, Alarm] = {}
        self.cleared: dict[str, None] = {}
        """The ids of the alarms that are over, oldest first."""

    def apply(self, alarm: Alarm) -> bool:
        """Take a record, and return whether it is new."""
        if alarm.state == "raised":
            return alarm.id not in self.cleared and self.open.setdefault(alarm.id, alarm) is alarm
        if len(self.cleared) >= _CLEARED_MAX:
            self.cleared = dict.fromkeys(list(self.cleared)[_CLEARED_MAX // 2 :])
        self.cleared[alarm.id] = None
        return self.open.pop(alarm.id, None) is not None
