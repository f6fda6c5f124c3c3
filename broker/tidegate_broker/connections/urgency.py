"""Keeps the account that lets urgent messages move commits forward without adding to their number. No I/O.

A commit that starts after a quarter of its usual pause borrows three quarters of a commit. Longer pauses repay that.
Without credit, an urgent message waits like any other. A reserve is kept for topics that were quiet, so that a busy
sensor does not take the credit that a door needs.
"""

import math
from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from tidegate_runtime.token_bucket import TokenBucket

BURST_COMMITS: Final = 25
"""The credit that any urgent topic may use."""
RESERVE_COMMITS: Final = 10
QUIET_S: Final = 10.0
"""A topic that had no message for this long may use the reserve too."""
_THRIFT_COMMITS: Final = 5
"""The last few commits of credit go to the messages that come late in a pause, which borrow least."""
_TOPICS_REMEMBERED: Final = 4_096


class Urgency(NamedTuple):
    """Which messages are committed early, and what pays for that."""

    is_urgent: Callable[[str], bool]
    """Whether the messages of a topic are."""
    free_commits_per_s: float
    """The debt that is forgiven, and so the most commits that are added in the long run."""
    repay_s: float
    """How much longer a pause may be while there is a debt."""


class CommitCredit:
    """The account of one broker, in commits. Times are monotonic seconds."""

    def __init__(self, urgency: Urgency) -> None:
        self._urgency = urgency
        self._credit = TokenBucket(burst=BURST_COMMITS, rate=urgency.free_commits_per_s)
        self._seen_s: dict[int, float] = {}
        """When each urgent topic last had a message. The key is a hash, because a topic can be long."""
        self._saved_part = 0.0
        self._available: float | None = None
        """The credit that the urgent messages since the last `shift_s` may use, if there were any."""
        self._is_advanced = False
        self._usual_s = self._planned_s = math.inf
        """When the next commit would start without this account, and when it starts with it."""

    def arrived(self, topics: Iterable[str], now_s: float) -> None:
        """Note the topics of new messages."""
        for key in map(hash, filter(self._urgency.is_urgent, topics)):
            was_quiet = now_s - self._seen_s.get(key, -math.inf) >= QUIET_S
            if len(self._seen_s) >= _TOPICS_REMEMBERED:
                self._seen_s.clear()
            self._seen_s[key] = now_s
            credit = self._credit.tokens_at(now_s) + (RESERVE_COMMITS if was_quiet else 0)
            self._available = max(self._available or 0.0, credit)

    def shift_s(self, now_s: float, previous_s: float, usual_s: float) -> float:
        """Return what to add to the pause from `previous_s` to `usual_s`. Ending one that is over costs nothing."""
        if self._available is not None:
            needed = 1 + _THRIFT_COMMITS * (usual_s - now_s) / (usual_s - previous_s) if now_s < usual_s else 0.0
            self._is_advanced |= self._available >= needed
            self._available = None
        if self._is_advanced:
            return -math.inf
        return self._urgency.repay_s if self._credit.tokens < BURST_COMMITS else 0.0

    def planned(self, now_s: float, usual_s: float, shifted_s: float) -> None:
        """Note when the next commit is due, without and with `shift_s`."""
        self._usual_s = min(self._usual_s, max(now_s, usual_s))
        self._planned_s = min(self._planned_s, max(now_s, shifted_s))

    def started(self, now_s: float, previous_s: float) -> None:
        """Book a commit. A late timer or a full group that has moved it neither borrows nor repays.

        Only whole commits count as saved, within one run of shifted pauses: if the site falls idle after a longer
        pause, that pause has saved nothing.
        """
        usual_s = self._usual_s
        booked_s = min(self._planned_s, max(now_s, usual_s))
        if booked_s == usual_s or usual_s <= previous_s:
            self._saved_part = 0.0
        else:
            saved, self._saved_part = divmod(self._saved_part + (booked_s - usual_s) / (usual_s - previous_s), 1)
            self._credit.refill(now_s)
            self._credit.take(-saved)
        self._is_advanced = False
        self._usual_s = self._planned_s = math.inf
