"""Chooses the offline session to drop when subscriptions, their memory or QoS 2 exchanges run out. It does no I/O.

MQTT can't tell a client that a part of its session is gone. So the whole session ends, and CONNACK reports that.
"""

from collections import OrderedDict
from itertools import count
from typing import Final

from tidegate_broker.sessions.session import Session

_PROTECTED_DIVISOR: Final = 8
"""Offline sessions keep this part of a pool, so a greedy connected client can't end all sleeping devices' sessions."""


class _Group:
    """Sessions in classes of amounts that differ by less than a factor of two, each in the order of leaving."""

    def __init__(self) -> None:
        self.total = 0
        self.classes: dict[int, OrderedDict[Session, int]] = {}


class OfflineHolders:
    """What offline sessions hold of one pool, in all and for each user that has a share of its own."""

    def __init__(self) -> None:
        self._amounts: dict[Session, int] = {}
        self._groups: dict[str | None, _Group] = {}
        self._order = count()

    def add(self, session: Session, amount: int) -> None:
        """Note what a session holds as it goes offline."""
        if amount:
            self._amounts[session] = amount
            for key in _keys(session):
                group = self._groups.setdefault(key, _Group())
                group.total += amount
                group.classes.setdefault(amount.bit_length(), OrderedDict())[session] = next(self._order)

    def remove(self, session: Session) -> None:
        """Note that a session is connected, or has ended."""
        if amount := self._amounts.pop(session, 0):
            for key in _keys(session):
                group = self._groups[key]
                group.total -= amount
                del group.classes[amount.bit_length()][session]
                if not group.total:
                    del self._groups[key]

    def victim(self, capacity: int, identity: str | None = None) -> Session | None:
        """Return the session that has been offline longest, among those that hold about the average or more.

        With `identity`, only that user's sessions count, and `capacity` is its share.
        """
        group = self._groups.get(identity)
        if group is None or group.total <= capacity // _PROTECTED_DIVISOR:
            return None
        average = group.total // sum(map(len, group.classes.values()))
        large = (sessions for bits, sessions in group.classes.items() if sessions and bits >= average.bit_length())
        return min((next(iter(sessions.items())) for sessions in large), key=lambda oldest: oldest[1])[0]


def _keys(session: Session) -> tuple[str | None, ...]:
    return (None,) if session.identity == session.client_id else (None, session.identity)
