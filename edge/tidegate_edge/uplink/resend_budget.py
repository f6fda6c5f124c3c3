"""Decides whether an edge resends lost events by itself, or withholds them until an operator's command. No I/O."""

from collections import deque
from typing import Final

from tidegate_edge.event_log.resend.repair_state import Missing, Repair
from tidegate_wire.uplink.receipts import Shortfall

DAY_S: Final = 86_400.0
RESENDS_A_DAY_MAX: Final = 20
"""How often a stream is resent in a day without a command. A faulty bridge could otherwise keep the link busy."""


class ResendBudget:
    """The last day's resends of all streams. Times are monotonic."""

    def __init__(self, bytes_max: int | None) -> None:
        self._bytes_max = bytes_max
        self._resends: deque[tuple[float, str, int]] = deque()
        """The time, stream and size of each."""

    def obstacle(self, now_s: float, stream: str, cause: str, missing: Missing, repair: Repair) -> str | None:
        """Return why a resend of any size is withheld. If there is no such reason, call `spend`."""
        if cause not in (Shortfall.ROLLED_BACK, Shortfall.OTHER_CLUSTER):
            return "the stream was deleted"
        if any(withheld.last >= missing.resend_from for withheld in repair.withheld):
            return repair.withheld_reason
        while self._resends and now_s - self._resends[0][0] >= DAY_S:
            self._resends.popleft()
        if sum(resent == stream for _, resent, _ in self._resends) >= RESENDS_A_DAY_MAX:
            return f"the stream was resent {RESENDS_A_DAY_MAX} times within a day"
        return None

    def spend(self, now_s: float, stream: str, size_bytes: int) -> str:
        """Count a resend, or return why it is too large."""
        if self._bytes_max is not None and size_bytes + sum(size for *_, size in self._resends) > self._bytes_max:
            return f"about {size_bytes:,} bytes would exceed the site's resend_bytes_max of {self._bytes_max:,} a day"
        self._resends.append((now_s, stream, size_bytes))
        return ""
