"""Tests what a rollout reports about a site that takes a later rollout's request."""

from types import SimpleNamespace

import pytest

from tidegate_admin.sites import upgrades
from tidegate_wire.uplink.upgrade import UpgradeReport, UpgradeRequest

REPLACED = "a rollout of 3 has replaced this one"


def site(runs, **report):
    return SimpleNamespace(
        name="a", software=f"tidegate {runs}", report=SimpleNamespace(upgrade=UpgradeReport(**report))
    )


@pytest.mark.parametrize(
    ("before", "runs", "version", "state", "expected"),
    [
        ("on trial", "2", "3", "downloading", ("upgraded", "a rollout of 3 follows")),
        ("downloading", "1", "3", "downloading", ("cancelled", f"{REPLACED}; its last reported step is downloading")),
        ("rolling back", "1", "3", "downloading", ("cancelled", f"{REPLACED}; its last reported step is rolling back")),
        ("on trial", "2", "2", "on trial", None),
        ("on trial", "1", "2", "rolled back", ("rolled back", "")),
    ],
)
def test_a_site_that_goes_on_with_the_version_is_not_reported_as_cancelled(before, runs, version, state, expected):
    follower = upgrades._Follower(None, UpgradeRequest(version="2", rollout="own"), ["a"], [], lambda _step: None)
    assert follower._look(site("1", version="2", rollout="earlier", state="failed"), 0) is None
    assert follower._look(site(runs, version="2", rollout="own", state=before), 0) is None
    outcome = follower._look(site(runs, version=version, rollout="later", state=state), 0)
    assert (outcome and (outcome.status, outcome.reason)) == expected
