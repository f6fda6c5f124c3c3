"""Reads from the CA's folder when sites were revoked."""

# ruff: noqa: PLC0415 # the monitor needs no extra `pki`; without it, a revoked site is only reported as offline
from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from tidegate_admin.ca.folder import CaFolder
from tidegate_wire.errors import ConfigError

REVOCATION_MS: Final = 30_000
"""A site that was still online this long after its revocation has joined again."""


def revoked_ms(directory: Path, *, only_locked_out: bool = False) -> dict[str, int]:
    """Return when each name was last revoked. Raises `ConfigError` if the site list can't be read."""
    try:
        from tidegate_admin.ca.authority import CLOCK_SLACK
        from tidegate_runtime.enrolment.site_list import StoredSiteList
    except ModuleNotFoundError:
        return {}
    listed = StoredSiteList(CaFolder(directory).site_list)
    slack_s = round(CLOCK_SLACK.total_seconds())  # revocations are backdated, like certificates
    return {
        name: 1000 * (time_s + slack_s)
        for name, time_s in listed.revoked.until_s.items()
        if not only_locked_out or (listed.is_revoked(name) and not listed.open_replacement(name, time.time()))
    }


def locked_out_ms(directory: Path) -> dict[str, int]:
    """As `revoked_ms`, without the sites that have joined again or expect a new edge. Empty if it can't be read."""
    with suppress(ConfigError):
        return revoked_ms(directory, only_locked_out=True)
    return {}
