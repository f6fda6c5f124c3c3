"""Tests what is reported about a site that goes offline while its upgrade is on trial."""

from dataclasses import replace

from tests.tui.pictures import NOW_MS, edge
from tidegate_admin.observe.state.causes import of_edge
from tidegate_wire.uplink.upgrade import UpgradeReport


def test_the_alert_says_that_the_site_rolls_back_by_itself():
    site = replace(edge("plant", online=False), upgrade=UpgradeReport(state="on trial", version="2.0"))
    (finding,) = of_edge(site, NOW_MS)
    assert finding.text.endswith("It was upgrading to 2.0.")
    assert "rolls back by itself" in finding.hint
    assert "site remove" not in finding.hint
