"""Decides what a machine gets that asks for a site's name with a reusable token. No I/O.

A bridge writes the record that `claim` returns, reads the site list again, and asks again. The stream gives all bridges
one order, so they agree on which machine got a name, or a token's last use.
"""

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Final

from tidegate_bridge.status.spent_tokens import TokenSpentError
from tidegate_runtime.enrolment.errors import RENAME_HINT, NameRefusedError, TokenUnusableError
from tidegate_runtime.enrolment.site_list import SiteList, SiteRecord
from tidegate_runtime.enrolment.tokens import is_claimable, nonce_of, token_id
from tidegate_wire import fleet_size
from tidegate_wire.errors import RefusedError

CONTESTED_S: Final = 600.0
"""A refused machine asks again within five minutes."""

_NEW_TOKEN: Final = "make a new one with `tidegate site token`, and put it on this machine"


class NameTakenError(NameRefusedError):
    """The name belongs to a site that exists, or that was revoked."""


class ContestedNames:
    """The taken names that machines have asked for lately. Nobody at such a machine may see the refusal."""

    def __init__(self) -> None:
        self._asked_s: dict[str, float] = {}

    def note(self, name: str, now_s: float) -> None:
        """Record a refusal. The names are those of sites, which bounds their number."""
        self._asked_s[name] = now_s

    def settle(self, name: str) -> None:
        """Forget a name, because a machine has got it."""
        self._asked_s.pop(name.casefold(), None)

    def current(self, now_s: float) -> list[str]:
        """Return the names whose machines still ask."""
        return [name for name, asked_s in self._asked_s.items() if now_s - asked_s < CONTESTED_S]


def claim(
    listed: SiteList, secret: str, site: str, key: str, *, now_s: float, has_reported: Callable[[str], bool]
) -> SiteRecord:
    """Return the record that gives this key a site, or with which it waits for approval.

    The record is in the list already if the machine has asked before.

    Raises:
        RefusedError: the token can't be used, or not for this name.
    """
    token = listed.tokens.get(nonce_of(secret))
    if token is None:
        raise RefusedError(
            "the site list has no such token", hint=f"run `tidegate site sync`; if that does not help, {_NEW_TOKEN}"
        )
    if earlier := listed.claims.get(key):  # the answer was lost, or the machine waits for approval
        if listed.revoked.has(earlier.name, earlier.statement.starts_s):
            raise _revoked(earlier.name)
        if not listed.is_rejected(earlier):
            return earlier
    if (application := listed.applications.get(key)) and not listed.is_rejected(application):
        return _after_application(listed, application)
    what = f"the token {token_id(token.statement)}"
    if listed.is_token_revoked(token.statement):
        raise TokenUnusableError(f"{what} is revoked", hint=_NEW_TOKEN)
    if token.statement.expires_s < now_s:
        expired = datetime.fromtimestamp(token.statement.expires_s, UTC)
        raise TokenSpentError(f"{what} expired at {expired:%Y-%m-%d %H:%M} UTC", hint=_NEW_TOKEN)
    if replacement := listed.open_replacement(site, now_s):
        return _replacing(listed, replacement, token, key)
    if not is_claimable(site):
        raise NameRefusedError(f"a site can't be named {site[:80]!r}", hint=RENAME_HINT)
    if listed.has_name(site) or has_reported(site):
        raise NameTakenError(
            f"the name {site} belongs to a site that exists or was revoked, or to a reader",
            hint=f"if this machine replaces that site, run `tidegate site replace {site}` on the server; "
            f"otherwise {RENAME_HINT}",
        )
    if listed.uses[token.statement.nonce] >= token.statement.uses:
        raise TokenSpentError(f"{what} is used up: {token.statement.uses:,} machines have used it", hint=_NEW_TOKEN)
    check_room(listed, site)
    return token._replace(key=key, site=site)


def _replacing(listed: SiteList, replacement: SiteRecord, token: SiteRecord, key: str) -> SiteRecord:
    """Another reusable token may be another customer's, and whoever gets the site also gets its device accounts."""
    site, own = replacement.name, listed.token_of(replacement.name)
    if own is None or own.statement.nonce != token.statement.nonce:
        raise NameTakenError(
            f"the site {site} is being replaced, but its last edge has not joined with this token",
            hint=f"if this machine replaces that site, give it the token that `tidegate site replace {site}` prints; "
            f"otherwise {RENAME_HINT}",
        )
    check_room(listed, site)
    if not token.statement.approve:
        return replacement._replace(key=key)
    _check_first(listed, site, key)
    return token._replace(key=key, site=site, replaces_s=replacement.statement.starts_s)


def _after_application(listed: SiteList, application: SiteRecord) -> SiteRecord:
    replacement = listed.open_replacement(application.site, 0)
    if replacement is None or replacement.statement.starts_s != application.replaces_s:
        raise _revoked(application.site)
    _check_first(listed, application.site, application.key)
    return replacement._replace(key=application.key) if listed.is_approved(application) else application


def _check_first(listed: SiteList, site: str, key: str | None) -> None:
    if (first := listed.applicants().get(site)) and first.key != key:
        raise NameTakenError(
            f"another machine has asked to replace {site}",
            hint=f"if that machine is not yours, run `tidegate site replace {site}` again; otherwise {RENAME_HINT}",
        )


def _revoked(site: str) -> TokenUnusableError:
    return TokenUnusableError(
        f"this machine was revoked as {site}",
        hint=f"give it a fresh image or the token that `tidegate site replace {site}` prints",
    )


def check_room(listed: SiteList, site: str) -> None:
    """Raise `RefusedError` if the site is new, and the gateway has as many sites as it can have."""
    if not listed.is_counted(site) and (count := listed.site_count) >= fleet_size.SITES_MAX:
        raise RefusedError(fleet_size.describe_full(f"{site} can't join", count), hint=fleet_size.SITES_MAX_HINT)


def lost_claim(listed: SiteList, site: str, starts_s: float) -> SiteRecord | None:
    """Return the record, without its key, of a site that has a certificate, if a restored site list lacks it.

    The certificate has the start time of the reusable token, or of the replacement, with which the site has joined.
    """
    if (replacement := listed.open_replacement(site, 0)) and replacement.statement.starts_s == starts_s:
        return replacement
    if site.casefold() in listed.claimed or not is_claimable(site):
        return None
    for token in listed.valid_tokens(0):
        if token.starts_s == starts_s and listed.uses[token.nonce] < token.uses:
            return listed.tokens[token.nonce]._replace(site=site)
    return None
