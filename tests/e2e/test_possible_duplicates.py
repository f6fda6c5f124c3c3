"""Tests that an edge reports the duplicates that a restore or a salvage may cause, also after a restart."""

import asyncio
import shutil

import pytest

from tests.support.gateway import Gateway
from tests.support.site import PATIENCE_S
from tests.support.waiting import until, wait_until
from tidegate_edge.event_log.recovery.backup import back_up, restore
from tidegate_edge.event_log.recovery.duplicates import REPORTED_MINUTES, PossibleDuplicates
from tidegate_edge.event_log.recovery.salvage import salvage

pytestmark = pytest.mark.timeout(600)


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    with Gateway(tmp_path_factory.mktemp("duplicates")) as gateway:
        gateway.start("core", "bridge")
        yield gateway


def with_backlog(gateway, name, config=""):
    """Return a site that has delivered one event, and has five more of which none is in a batch."""
    site = gateway.launch_site(name, config)
    site.deliver(1)
    site.relay.cut()
    site.edge.terminate()  # the next process gets no producer id, so it can't plan a batch
    site.start()
    site.publish(5)
    return site, gateway.directory / name


def reported_after_start(site):
    """Start the edge, and return the count in a report that follows its first delivery."""
    before = site.report().started_ms
    site.relay.mend()
    site.start()
    site.deliver(1)
    wait_until(
        site.report,
        PATIENCE_S,
        "the site reports its delivery",
        every_s=0.2,
        holds=lambda report: report.started_ms not in (before, None) and not report.backlog_events,
    )
    return site.report().possible_duplicates


@pytest.mark.slow
@pytest.mark.parametrize(("resend", "duplicates"), [(True, 5), pytest.param(False, 0, marks=pytest.mark.long)])
def test_a_restored_backlog_counts_unless_the_bridge_knows_it(gateway, tmp_path, resend, duplicates):
    site, data = with_backlog(gateway, f"restored-{duplicates}")
    back_up(data, tmp_path / "backup")
    site.relay.mend()
    site.deliver(1)
    site.edge.terminate()
    restore(tmp_path / "backup", data, replace=True, resend=resend)
    assert reported_after_start(site) == duplicates
    stored = [one.payload for one in gateway.read("events") if one.edge == site.name]  # they have new ids
    assert len(stored) - len(set(stored)) == duplicates
    site.edge.kill()
    assert reported_after_start(site) == duplicates


@pytest.mark.slow
@pytest.mark.long
@pytest.mark.parametrize(("way", "count"), [("salvaged", 5), ("killed", 0), ("new-card", 0)])
def test_only_a_backlog_that_was_rolled_back_counts(gateway, way, count):
    site, data = with_backlog(gateway, way)
    site.edge.kill()
    if way == "salvaged":
        salvage(data / "event-log.db", way, "a test")
    elif way == "new-card":
        shutil.rmtree(data)
        site.start()
        site.publish(3)
        site.edge.kill()
    assert reported_after_start(site) == count
    assert not PossibleDuplicates(data).is_rolled_back


@pytest.mark.slow
@pytest.mark.long
def test_a_held_event_in_a_backup_counts(gateway, tmp_path):
    site = gateway.launch_site("held", '[[streams]]\nname = "slow"\ntopics = ["slow"]\ninterval_s_min = 3600\n')
    site.deliver(2, "slow")
    back_up(gateway.directory / "held", tmp_path / "backup")
    site.edge.terminate()
    restore(tmp_path / "backup", gateway.directory / "held", replace=True)
    assert reported_after_start(site) >= 1


def test_the_count_ends_after_a_day_online(tmp_path):
    minutes = []

    def is_online():
        minutes.append(len(minutes) % 2 == 0)
        return minutes[-1]

    async def age():
        await PossibleDuplicates(tmp_path).add(3)
        aging = asyncio.create_task(PossibleDuplicates(tmp_path).keep_aging(is_online, minute_s=0))
        await until(lambda: not PossibleDuplicates(tmp_path).events)
        aging.cancel()

    asyncio.run(age())
    assert sum(minutes) == REPORTED_MINUTES
