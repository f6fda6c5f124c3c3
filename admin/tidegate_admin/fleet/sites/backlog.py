"""Finds out whether removing a site or replacing its edge would give up events that a site has not sent."""

import asyncio
import time
from contextlib import suppress
from functools import partial
from typing import Final

from tidegate import Consumer
from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_errors import MissingRightError
from tidegate.site_state import LastReports, SiteStatus
from tidegate.watches import write_watch
from tidegate_runtime.kafka_client.login import Login
from tidegate_wire.uplink.event import BRIDGES_STREAM, EDGES_STREAM
from tidegate_wire.uplink.status_report import Watch

ANSWER_S: Final = 15.0
"""How long an online site has for a fresh status report."""


def backlog_at_risk(site: SiteStatus | None, *, is_fresh: bool, has_edge: bool) -> str:
    """Describe the backlog that a revocation may give up, or return an empty string if there is certainly none.

    Only a fresh report shows that a backlog is empty. An edge takes events while its uplink is down, also after a
    restart that the gateway has not seen, and an idle edge's last report can be hours old.
    """
    if site is None or site.report is None:
        return "its backlog is unknown, because it has never reported" if has_edge else ""
    events = site.report.backlog_events
    if (is_fresh and site.online) or site.report.is_retired:
        return f"events that it has not sent: {events:,}" if events else ""
    why = "it does not answer" if site.online else f"it is {site.state}"
    return f"its backlog is unknown, because {why}" + (
        f"; unsent events at its last report: {events:,}" if events else ""
    )


async def ask_backlog(
    admin: KafkaAdmin, name: str, *, core: str, login: Login | None, has_edge: bool, may_be_dead: bool = False
) -> str:
    """Ask a site for a status report, and return `backlog_at_risk`.

    With `may_be_dead`, only a backlog that an online edge has reported counts.

    Raises:
        TidegateError: the cluster does not answer, or the status reports may not be read.
    """
    reports, ends = LastReports(), dict[int, int]()
    read = partial(Consumer, core=core, until_end=True, wait_for_streams=True, login=login)
    async with read(EDGES_STREAM) as edges:
        async for event in edges:
            ends[event.partition] = event.offset + 1
            if event.device == name:
                reports.add_edge(event)
    with suppress(MissingRightError):  # a sender of commands may lack it, and the site's own report then decides
        async with read(BRIDGES_STREAM) as bridges:
            async for event in bridges:
                reports.add_bridge(event)
    sites = partial(reports.sites, time.time_ns() // 1_000_000, has_read_bridges=bool(reports.bridges()))
    site, is_fresh = sites().get(name), False
    if may_be_dead and not (site and site.online and site.report and site.report.backlog_events):
        return ""
    if site and site.online:
        await write_watch(admin, Watch(edges=(name,)), "command")
        with suppress(TimeoutError):
            async with asyncio.timeout(ANSWER_S), Consumer(EDGES_STREAM, core=core, start=ends, login=login) as later:
                async for event in later:
                    if event.device == name:
                        reports.add_edge(event)
                        site, is_fresh = sites().get(name), True
                        if not backlog_at_risk(site, is_fresh=True, has_edge=has_edge):
                            break  # otherwise a later report may show that the events were only in flight
    return backlog_at_risk(site, is_fresh=is_fresh, has_edge=has_edge)
