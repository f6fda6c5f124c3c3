"""Tests what is reported about a site that goes offline while its upgrade is on trial."""

from dataclasses import replace

from tests.tui.pictures import NOW_MS, edge
from tidegate import SiteState, SiteStatus
from tidegate_admin.sites.upgrades import _outcome_beforehand
from tidegate_admin.state.causes import of_edge
from tidegate_wire.uplink.status_report import StatusReport
from tidegate_wire.uplink.upgrade import UpgradeReport, UpgradeRequest


def test_the_alert_says_that_the_site_rolls_back_by_itself():
    site = replace(edge("plant", online=False), upgrade=UpgradeReport(state="on trial", version="2.0"))
    (finding,) = of_edge(site, NOW_MS)
    assert finding.text.endswith("It was upgrading to 2.0.")
    assert "rolls back by itself" in finding.hint
    assert "site remove" not in finding.hint


def test_the_last_will_of_a_version_on_trial_does_not_count_as_an_upgrade():
    will = StatusReport(edge="plant", online=False, software="tidegate-edge 2.0")
    site = SiteStatus(name="plant", state=SiteState.OFFLINE, software=will.software, report=will)
    assert _outcome_beforehand(site, UpgradeRequest(version="2.0"), asked={"plant"}) is None
    assert _outcome_beforehand(site, UpgradeRequest(version="2.0"), asked=set()).status == "in sync"
