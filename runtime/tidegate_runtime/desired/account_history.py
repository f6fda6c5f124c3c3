"""Decides whether a site's accounts are older than those in the CA's folder, or may be newer. No I/O.

A restored or rolled-back server may lack changes that its sites have. Sending such a site all accounts would revive
a removed device, and lock out a new one. So the folder remembers the digests that a site's accounts have had, and
only a site that shows one of those is overwritten unasked.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, Self

from tidegate_wire.uplink.device_accounts import Account, digest_of
from tidegate_wire.uplink.json_fields import get, strings

NO_ACCOUNTS: Final = digest_of({})
_EARLIER_MAX: Final = 64
_REMOVED_MAX: Final = 1_000


@dataclass(frozen=True, slots=True, kw_only=True)
class AccountHistory:
    """What the CA's folder remembers of one site's accounts."""

    digest: str = NO_ACCOUNTS
    earlier: Mapping[str, int] = field(default_factory=dict)
    """The former digests, with the time at which each was replaced."""
    confirmed_ms: int = 0
    """The newest of those times when the site last answered with the folder's digest."""
    removed: tuple[str, ...] = ()
    """The accounts that have been removed since that answer."""

    @property
    def changed_ms(self) -> int:
        """When the accounts got their present digest, or 0 if they have never had another."""
        return max(self.earlier.values(), default=0)

    def followed_by(self, old: Mapping[str, Account], new: Mapping[str, Account], now_ms: int, had: str = "") -> Self:
        """Return the history after a change. It never forgets `had`, the digest that the site is known to have."""
        if (digest := digest_of(new)) == self.digest:
            return self
        earlier = sorted(self.earlier.items(), key=lambda one: (one[0] == had, one[1]))[-_EARLIER_MAX:]
        removed = [name for name in dict.fromkeys((*self.removed, *old)) if name not in new][-_REMOVED_MAX:]
        replaced = {self.digest: max(now_ms, self.changed_ms + 1)}
        return replace(self, digest=digest, earlier=dict(earlier) | replaced, removed=tuple(removed))

    def confirmed(self) -> Self:
        """Return the history after the site has answered with `digest`."""
        return replace(self, confirmed_ms=self.changed_ms, removed=())

    def is_older(self, digest: str, changed_ms: int = 0) -> bool:
        """Whether a site with this digest is known to lack changes of the folder, and to have none of its own.

        A removal can bring back an earlier digest. `changed_ms`, the time of the site's last change, tells that case
        from a restored edge. An edge of 0.3.0 does not report it, and is older only if it has not been in sync since.
        """
        if (replaced_ms := self.earlier.get(digest)) is None:
            return False
        return changed_ms < replaced_ms if changed_ms else replaced_ms > self.confirmed_ms

    def to_fields(self) -> dict[str, Any]:
        """Return all but the digest, for JSON."""
        return {"earlier": dict(self.earlier), "confirmed_ms": self.confirmed_ms, "removed": list(self.removed)}

    @classmethod
    def from_fields(cls, given: Any, accounts: Mapping[str, Account]) -> Self:
        """The reverse of `to_fields`. Raises `UplinkMessageError` if a field is malformed."""
        earlier = get(given, "earlier", dict, {})
        return cls(
            digest=digest_of(accounts),
            earlier={digest: get(earlier, digest, int) for digest in earlier},
            confirmed_ms=get(given, "confirmed_ms", int, 0),
            removed=tuple(strings(get(given, "removed", list, []), "removed")),
        )
