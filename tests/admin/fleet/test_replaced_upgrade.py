"""Tests what a rollout reports about a site that rolls back, or for which a later rollout counts."""

import pytest

from tidegate import SiteState, SiteStatus
from tidegate_admin.fleet.desired.following import Following, Goal
from tidegate_admin.fleet.rollout.engine import Fleet
from tidegate_runtime.desired.declarations import DeclaredVersion, id_at
from tidegate_runtime.desired.progress import SiteProgress, State, VersionTrack
from tidegate_runtime.desired.records import Subject
from tidegate_runtime.desired.scope import EVERY_SITE
from tidegate_runtime.desired.state import DesiredState

REPLACED = "a rollout of 3 has replaced this one"


@pytest.mark.parametrize(
    ("before", "had", "version", "now", "expected"),
    [
        ("on trial", "2", "3", "downloading", ("answered", "a rollout of 3 follows")),
        ("downloading", "1", "3", "downloading", ("cancelled", f"{REPLACED}; its last reported step is downloading")),
        ("rolling back", "1", "3", "downloading", ("cancelled", f"{REPLACED}; its last reported step is rolling back")),
        ("on trial", "1", "3", "on trial", None),
        ("on trial", "1", "2", "on trial", None),
        ("on trial", "1", "2", "rolled back", ("rolled back", "")),
    ],
)
def test_a_site_that_goes_on_with_the_version_is_not_reported_as_cancelled(before, had, version, now, expected):
    state = DesiredState()
    own, later = (DeclaredVersion(id=id_at(at), scope=EVERY_SITE, version=one) for at, one in ((1, "2"), (2, version)))
    state.declarations[later.id] = later
    fleet = Fleet(None, {"a": SiteStatus(name="a", state=SiteState.ONLINE)})
    following = Following(Goal(Subject.VERSION, {"a": own.id}, 60, own), fleet, 0)

    def look(target, step, **fields):
        standing = {"state": State.ROLLED_BACK} if step == "rolled back" else {"state": State.WORKING, "step": step}
        track = VersionTrack(target=target, declaration=target, **standing, **fields)
        list(following.look({"a": SiteProgress(version=track)}, state, 0))
        outcome = following.outcomes.get("a")
        return outcome and (outcome.status, outcome.reason)

    assert look(id_at(0), "rolled back") is None
    assert look(own.id, before, delivered=own.id) is None
    assert (look(later.id, now, had=had) or look(later.id, now, had=had)) == expected


def test_the_cause_of_a_rollback_is_reported_once():
    own = DeclaredVersion(id=id_at(1), scope=EVERY_SITE, version="2")
    fleet = Fleet(None, {"a": SiteStatus(name="a", state=SiteState.ONLINE)})
    following, events = Following(Goal(Subject.VERSION, {"a": own.id}, 60, own), fleet, 0), []
    for step, reason in (("on trial", ""), ("on trial", "why"), ("rolling back", "why"), ("", "why")):
        track = VersionTrack(
            target=own.id, state=State.WORKING if step else State.ROLLED_BACK, step=step, reason=reason
        )
        events += following.look({"a": SiteProgress(version=track)}, DesiredState(), 0)
    assert [event.reason for event in events] == ["", "", "why"]
