"""Makes, lists and revokes reusable tokens, and approves the machines that have used one."""

import secrets
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from tidegate_admin.fleet.sites.adoption import adopt
from tidegate_admin.fleet.sites.labels import LABELS_MAX, Labels, nearest, parse_labels
from tidegate_admin.fleet.sites.registry import REJECTED_HINT, SiteRegistry, describe_rejected
from tidegate_admin.fleet.sites.sync import starts_now_s
from tidegate_runtime.enrolment.signing import Statement
from tidegate_runtime.enrolment.tokens import REVOKED_TOKEN, SiteToken, nonce_of, token_id
from tidegate_wire.errors import ConfigError

_LABELS_CHARS_MAX: Final = 2_000
"""The token is in the record of each site that uses it."""


class TokenEntry(NamedTuple):
    """A reusable token, without its secret."""

    id: str
    state: str
    """One of valid, used up, expired and revoked."""
    used: int
    uses: int
    expires_s: int
    approve: bool
    labels: Labels
    sites: Sequence[str]


class ReusableTokens:
    """The reusable tokens of a gateway. All methods raise `TidegateError` with a hint, or `OSError`."""

    def __init__(self, registry: SiteRegistry, directory: Path) -> None:
        self._registry, self._directory, self._listed = registry, directory, registry.site_list.remembered

    def make(self, *, uses: int, valid_s: float, labels: Labels, approve: bool, by_serial: bool) -> str:
        """Return a new token. By then the bridges know it, and all names that it must not take."""
        pairs = [f"{key}={value}" for key, value in labels.items() if value]
        if len(pairs) > LABELS_MAX or len(ascii(pairs)) > _LABELS_CHARS_MAX:
            raise ConfigError("these labels don't fit in a token", hint="add some later, with `tidegate site label`")
        self._registry.compare()
        while any(one.statement.starts_s == starts_now_s() for one in self._listed.tokens.values()):
            time.sleep(0.05)  # a site's certificate identifies its token by the start time
        secret = secrets.token_hex(16)
        statement = Statement(
            kind="reusable",
            starts_s=starts_now_s(),
            expires_s=int(time.time() + valid_s),
            nonce=nonce_of(secret),
            uses=uses,
            labels=pairs,
            approve=approve,
            by_serial=by_serial,
        )
        record = self._registry.site_list.record(self._registry.addressed(statement))
        self._registry.sync()
        return f"{record.signed}.{secret}"

    def entries(self) -> list[TokenEntry]:
        """Return all tokens, oldest first."""
        self._registry.compare()
        return sorted((self._entry(one.statement) for one in self._listed.tokens.values()), key=self._made_s)

    def revoke(self, given: str) -> TokenEntry:
        """Revoke a token, given as its id or whole. Its sites keep working, and its waiting machines are rejected."""
        wanted = token_id(SiteToken.parse(given).statement) if "." in given else given.lower()
        if self._find(wanted) is None:
            self._registry.compare()
        if (token := self._find(wanted)) is None:
            raise ConfigError(f"there is no token {wanted[:40]}", hint="`tidegate site token list` shows the ids")
        self._registry.lock_out(REVOKED_TOKEN + wanted, remove=False)
        self._registry.note_rejected([site for site, one in self._listed.rejected().items() if one == wanted])
        return self._entry(token)

    def approve(self, names: Sequence[str] | None) -> list[str]:
        """Admit these waiting machines, or with None all, and return their names."""
        self._registry.compare()
        waiting, rejected = self._listed.waiting(), self._listed.rejected()
        if names is None:
            self._registry.note_rejected(rejected)
        elif refused := rejected.keys() & names:
            raise ConfigError(f"{describe_rejected(refused)}; no machine was approved", hint=REJECTED_HINT)
        for name in names or ():
            if name not in waiting and (name not in self._listed.joined or self._listed.is_revoked(name)):
                raise ConfigError(
                    f"no machine waits for approval as {name}{nearest(name, waiting)}",
                    hint="`tidegate site list` shows the waiting ones",
                )
        chosen = sorted(waiting if names is None else set(names))
        for name in filter(waiting.__contains__, chosen):
            self._registry.site_list.record(Statement(kind="approve", name=name, nonce=waiting[name], expires_s=1))
        self._registry.sync()
        adopt(self._directory, self._listed)
        return chosen

    def _find(self, wanted: str) -> Statement | None:
        return next((one.statement for one in self._listed.tokens.values() if token_id(one.statement) == wanted), None)

    def _made_s(self, entry: TokenEntry) -> int:
        return token.starts_s if (token := self._find(entry.id)) else 0

    def _entry(self, token: Statement) -> TokenEntry:
        used = self._listed.uses[token.nonce]
        claims = (one for one in self._listed.claims.values() if one.statement.nonce == token.nonce)
        state = "expired" if token.expires_s < time.time() else "used up" if used >= token.uses else "valid"
        return TokenEntry(
            id=token_id(token),
            state="revoked" if self._listed.is_token_revoked(token) else state,
            used=used,
            uses=token.uses,
            expires_s=token.expires_s,
            approve=token.approve,
            labels=parse_labels(token.labels),
            sites=sorted(one.site for one in claims if not self._listed.is_rejected(one)),
        )
