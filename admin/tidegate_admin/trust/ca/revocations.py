"""Reads from the CA's folder when sites joined and were revoked.

The monitor needs no extra `pki`. Without it, a revoked site is only reported as offline.
"""

import time
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_wire.errors import ConfigError
lazy from tidegate_admin.trust.ca.authority import CLOCK_SLACK
lazy from tidegate_runtime.enrolment.site_list import REVOCATIONS, SiteRecord, StoredSiteList, read_revocations
lazy from tidegate_runtime.tls.identity import read_certificate

REVOCATION_MS: Final = 30_000
"""A site that was still online this long after its revocation has joined again."""


def revoked_ms(directory: Path, *, only_locked_out: bool = False) -> dict[str, int]:
    """Return when each name was last revoked. Raises `ConfigError` if the site list can't be read."""
    try:
        until_s = read_revocations(file := CaFolder(directory).site_list).until_s
    except ModuleNotFoundError:
        return {}
    listed = StoredSiteList(file) if only_locked_out and until_s else None
    slack_s = round(CLOCK_SLACK.total_seconds())  # revocations are backdated, like certificates
    return {
        name: 1000 * (time_s + slack_s)
        for name, time_s in until_s.items()
        if listed is None or (listed.is_revoked(name) and not listed.open_replacement(name, time.time()))
    }


def locked_out_ms(directory: Path) -> dict[str, int]:
    """As `revoked_ms`, without the sites that have joined again or expect a new edge. Empty if it can't be read."""
    with suppress(ConfigError):
        return revoked_ms(directory, only_locked_out=True)
    return {}


class Membership(NamedTuple):
    """When a site could deliver events, in ms since the Unix epoch."""

    joined_ms: int
    """When the token of its first join was made, or 0 if no join is listed."""
    revoked_ms: tuple[int, ...] = ()
    """The first revocation after each join, oldest first, rounded up to a second."""
    locked_out_ms: int = 0
    """The last of those, or 0 if the site has joined since."""

    def revoked_after(self, time_ms: int) -> int | None:
        """Return the first revocation after a time."""
        return next((one for one in self.revoked_ms if one > time_ms), None)


def memberships(directory: Path) -> dict[str, Membership]:
    """Return the sites that have joined or were revoked. Raises `ConfigError` if the site list can't be read."""
    folder = CaFolder(directory)
    try:
        listed = StoredSiteList(folder.site_list)
    except ModuleNotFoundError:
        return {}
    slack_s = round(CLOCK_SLACK.total_seconds())

    def is_site(name: str) -> bool:
        if name in listed.joined or name in listed.removed or folder.has_site(name):
            return True
        by_hand = folder.issued(name).certificate
        return by_hand.exists() and read_certificate(by_hand).role == "edge"

    changes = [(starts_s, False, name) for name, starts_s in listed.joins]
    revocations = (SiteRecord.decode(one, None) for key, one in listed.records.items() if key.startswith(REVOCATIONS))
    changes += [(one.statement.starts_s, True, one.name) for one in revocations]
    sites: dict[str, Membership] = {}
    for time_s, is_revocation, name in sorted(changes):
        if "/" in name or not is_site(name):
            continue
        time_ms = 1000 * (time_s + slack_s + is_revocation)
        site = sites.setdefault(name, Membership(0 if is_revocation else time_ms))
        if not is_revocation:
            sites[name] = site._replace(locked_out_ms=0)
        elif not site.locked_out_ms:
            sites[name] = Membership(site.joined_ms, (*site.revoked_ms, time_ms), time_ms)
    return sites
