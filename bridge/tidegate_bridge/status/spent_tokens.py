"""Remembers the machines that can't join because of their token. It does no I/O, and its times are monotonic."""

from typing import Final

from tidegate_runtime.enrolment.errors import TokenUnusableError
from tidegate_wire.uplink.bridge_report import UNREPORTED_SITES_MAX, Refusal

KEPT_S: Final = 600.0
"""A refused machine asks again within five minutes."""
_NAME_LENGTH_MAX: Final = 80


class TokenSpentError(TokenUnusableError):
    """The token is genuine, but it is used up or has expired."""


class SpentTokens:
    """Holds the latest refusal for each name. Nobody at such a machine may see the refusal, so `status` reports it."""

    def __init__(self) -> None:
        self._refused: dict[str, tuple[str, float]] = {}

    def note(self, name: str, reason: str, now_s: float) -> None:
        """Record a refusal. The machine chooses the name, so only the latest names are kept."""
        self.settle(name)
        self._refused[_key(name)] = reason, now_s
        if len(self._refused) > UNREPORTED_SITES_MAX:
            del self._refused[next(iter(self._refused))]

    def settle(self, name: str) -> None:
        """Forget a name, because its machine has got further."""
        self._refused.pop(_key(name), None)

    def current(self, now_s: float) -> tuple[Refusal, ...]:
        """Return the machines that still ask."""
        return tuple(Refusal(name, why) for name, (why, at_s) in self._refused.items() if now_s - at_s < KEPT_S)


def _key(name: str) -> str:
    return name.casefold()[:_NAME_LENGTH_MAX].encode(errors="replace").decode()
