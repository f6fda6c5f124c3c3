"""Implements `tidegate edge join --rename-from`. Stored events have the old name, so they are sent under it first."""

import asyncio
import os
from collections.abc import Callable, Mapping
from typing import cast

from tidegate_admin.install.copied_card import NEXT_TLS
from tidegate_admin.install.edge import join_site, site_of, stop_edge
from tidegate_admin.install.installation import Installation
from tidegate_admin.install.preflight import UNCHANGED
from tidegate_admin.notices import Notice
from tidegate_edge.last_backlog import send_backlog
from tidegate_edge.settings import EdgeSettings
from tidegate_runtime.enrolment.tokens import SiteToken
from tidegate_wire.errors import ConfigError


def rename_site(
    installation: Installation, old: str, token: str, given: Mapping[str, str], notify: Callable[[Notice], None]
) -> str:
    """Do what `join_site` does, on the machine of the site `old`. After a failure, its edge runs as before.

    Raises:
        TidegateError, OSError: the site is not renamed; this may be repeated with the same token.
    """
    site, new = site_of(installation), SiteToken.parse(token).statement.name
    if new in ("", old) or installation.is_image:
        raise ConfigError(
            f"--rename-from needs the site's running machine, and a token for the new name; {UNCHANGED}",
            hint=f"run the line that `tidegate site rename {old} NEW` prints",
        )
    is_interrupted = site is None and (installation.state / NEXT_TLS / "site.crt").exists()
    if site == new or is_interrupted:
        return join_site(installation, token, given, is_renamed=is_interrupted, notify=notify)
    if site != old:
        raise ConfigError(f"this machine is {site or 'no site'}, not {old}; {UNCHANGED}", hint=f"run the line at {old}")
    installation.settings_with(given, {})
    stop_edge(installation)
    try:
        _send_backlog(cast("EdgeSettings", installation.settings()))
        return join_site(installation, token, given, is_renamed=True, notify=notify)
    except BaseException:
        if installation.has_systemd and site_of(installation) == old:
            installation.start()
        raise


def _send_backlog(settings: EdgeSettings) -> None:
    before = set(settings.data_dir.glob("*"))
    try:
        asyncio.run(send_backlog(settings))
    finally:
        if os.geteuid() == 0:  # the service could not open the files that root has created
            owner = settings.data_dir.stat()
            for path in {*settings.data_dir.glob("*")} - before | {*settings.data_dir.glob("event-log.*")}:
                os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)
