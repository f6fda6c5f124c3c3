"""Puts the settings with which a machine joins into its record in the site list, for `site replace`. No I/O.

They come only with the token, and never later, so whoever steals an edge can't choose its replacement's settings.
"""

from typing import Final

from tidegate_bridge.sites.claims import check_room
from tidegate_runtime.enrolment.site_list import SiteList, SiteRecord, settings_fit

CORRECTION_S: Final = 3_600
"""For this long, a machine may repeat `edge join` with other options. The token may stay in its shell's history."""


def with_settings(listed: SiteList, record: SiteRecord, sent: object) -> SiteRecord:
    """Return a join with the machine's settings, on top of those that it inherits. An empty value removes one."""
    if not isinstance(sent, dict):
        return record
    settings = {name: value for name, value in {**listed.settings_for(record.statement), **sent}.items() if value != ""}
    return record._replace(settings=settings if settings_fit(settings) else None)


def join_to_write(listed: SiteList, record: SiteRecord, sent: object, now_s: float) -> SiteRecord | None:
    """Return the record for the use of a one-time token, or None if the list needs none.

    Raises:
        RefusedError: the gateway has no room for a further site.
    """
    record = with_settings(listed, record, sent)
    if record.statement.nonce not in listed.keys:
        if record.statement.kind == "join":
            check_room(listed, record.name)
        return record._replace(used_s=0 if record.settings is None else int(now_s))
    if not listed.corrects_settings(record):
        return None
    used_s = listed.joins[record.name, record.statement.starts_s].used_s
    return record._replace(used_s=used_s) if now_s < used_s + CORRECTION_S else None
