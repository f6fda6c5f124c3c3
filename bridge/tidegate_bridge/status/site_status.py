"""Knows which sites can't deliver events, and why, for the bridge's status report and its metrics."""

import time
from collections.abc import Callable, Container, Iterable
from itertools import islice

from tidegate_bridge.errors import CoreUnreachable
from tidegate_bridge.status.edge_reports import EdgeReports
from tidegate_bridge.status.refusals import Refusals
from tidegate_bridge.status.spent_tokens import SpentTokens
from tidegate_wire.uplink.bridge_report import UNREPORTED_SITES_MAX


class SiteStatus:
    """Combines the site list with the status reports. Where sites enrol, the enrolment sets the site list's parts."""

    def __init__(self, edge_reports: EdgeReports) -> None:
        self.shut_out: Container[str] = ()
        """The sites that were removed. A broker may still accept their connections."""
        self.joined: Callable[[], Iterable[str]] = tuple
        """Returns the sites that have joined with a token, and are not revoked."""
        self.closed_because: Callable[[], str] = str
        """Returns why no edge can deliver events, or an empty string."""
        self.closed_code: Callable[[], str] = str
        self.refusals, self.spent_tokens = Refusals(), SpentTokens()
        self.waiting: Callable[[], Iterable[str]] = tuple
        """Returns the sites that wait for approval."""
        self.contested: Callable[[], Iterable[str]] = tuple
        """Returns the names of sites that a new machine has asked for lately."""
        self._edge_reports = edge_reports
        self._roster = edge_reports.roster

    def refused_edges(self) -> dict[str, str]:
        """Return the reason for each edge whose connection or events are being refused."""
        removed = set(self._roster.removed)
        refused = self.refusals.current(time.monotonic())
        return {edge: reason for edge, reason in refused.items() if edge not in self.shut_out and edge not in removed}

    def has_reported(self, edge: str) -> bool:
        """Return whether an edge has reported to any bridge. Raises `CoreUnreachable` if that is not known yet."""
        if not self._edge_reports.has_read:
            raise CoreUnreachable("the bridge has not read the sites' status reports from the core yet")
        return self._roster.has_reported(edge)

    def unreported_sites(self) -> list[str]:
        """Return the first sites that have joined, and have never reported."""
        sites = self.joined() if self._edge_reports.has_read else ()
        return list(islice(self._roster.without_report(sites), UNREPORTED_SITES_MAX))
