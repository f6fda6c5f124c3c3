"""Decides whether a group waits for a short pause after the previous commit. No I/O.

A commit costs nearly the same CPU time and disk wear whatever it holds. When independent devices publish some
milliseconds apart, a pause lets their messages share one. But a client that publishes as soon as it has its PUBACK
would be limited to one message for each pause, so its messages must not wait.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from tidegate_broker.connections.intake import Group

REACTION_S: Final = 0.003
"""A message that arrives this soon after a commit may have waited for it, even if it is from another client."""

MESSAGES_ENOUGH: Final = 3
"""This many messages end the pause. Waiting for more would save little, and delay most messages."""

FUTILE_PAUSES_MAX: Final = 4
SUSPENSION_S: Final = 5.0
"""If that many pauses in a row add no second message, there are none for this long.

The site is then too quiet to gain anything, or one program takes turns with many clients and waits for each PUBACK.
"""


class CommitPause:
    """The pause after each commit. Times are monotonic seconds."""

    def __init__(self, pause_s: float) -> None:
        self._pause_s = pause_s
        self._commits: deque[tuple[float, frozenset[str]]] = deque()
        """The time and the clients of each commit that is at most one pause older than the last."""
        self._is_delaying = False
        self._futile_pauses = 0
        self._suspended_until_s = 0.0

    def committed(self, group: Group, now_s: float) -> None:
        """Note that a group was stored and acknowledged."""
        if self._is_delaying:
            self._is_delaying = False
            self._futile_pauses = self._futile_pauses + 1 if len(group.messages) == 1 else 0
            if self._futile_pauses == FUTILE_PAUSES_MAX:
                self._futile_pauses, self._suspended_until_s = 0, now_s + SUSPENSION_S
        if self._pause_s:
            self._commits.append((now_s, frozenset(group.client_ids)))
            while self._commits[0][0] < now_s - self._pause_s:
                self._commits.popleft()

    def ends_s(self, group: Group, since_s: float) -> float:
        """Return the earliest time to commit a group whose first message arrived at `since_s`."""
        if not self._commits or len(group.messages) >= MESSAGES_ENOUGH or since_s < self._suspended_until_s:
            return since_s
        committed_s = self._commits[-1][0]
        if not REACTION_S < since_s - committed_s < self._pause_s:
            return since_s
        for time_s, client_ids in self._commits:
            if since_s - time_s < self._pause_s and not client_ids.isdisjoint(group.client_ids):
                return since_s
        self._is_delaying = True
        return committed_s + self._pause_s
