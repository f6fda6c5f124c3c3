"""Tests which status reports show that a site has no backlog."""

import pytest

from tidegate.site_state import SiteState, SiteStatus
from tidegate_admin.fleet.sites.backlog import backlog_at_risk
from tidegate_wire.uplink.status_report import StatusReport


@pytest.mark.parametrize(
    ("state", "is_fresh", "fields", "risk"),
    [
        ("online", True, {}, ""),
        ("online", True, {"backlog_events": 1200}, "events that it has not sent: 1,200"),
        ("online", False, {}, "its backlog is unknown, because it does not answer"),
        ("silent", False, {}, "its backlog is unknown, because it is silent"),
        ("offline", True, {}, "its backlog is unknown, because it is offline"),
        (
            "offline",
            False,
            {"backlog_events": 7},
            "its backlog is unknown, because it is offline; unsent events at its last report: 7",
        ),
        ("offline", False, {"is_retired": True}, ""),
        ("offline", False, {"is_retired": True, "backlog_events": 2}, "events that it has not sent: 2"),
    ],
)
def test_only_a_fresh_report_or_a_retired_edge_shows_an_empty_backlog(state, is_fresh, fields, risk):
    report = StatusReport.decode(StatusReport(edge="mill", online=state != "offline", **fields).encode())
    site = SiteStatus(name="mill", state=SiteState(state), report=report)
    assert backlog_at_risk(site, is_fresh=is_fresh, has_edge=True) == risk


@pytest.mark.parametrize("site", [None, SiteStatus(name="mill", state=SiteState.UNKNOWN)])
@pytest.mark.parametrize("has_edge", [True, False])
def test_a_site_that_has_never_reported_may_have_a_backlog_if_it_has_an_edge(site, has_edge):
    assert bool(backlog_at_risk(site, is_fresh=False, has_edge=has_edge)) == has_edge
