"""Tests what the next instance of the alarm service makes of the journal, on a real core."""

import asyncio

import pytest

from tests.alarms.receivers import webhook
from tests.support.gateway import Gateway
from tests.support.waiting import until
from tidegate.alarms import ALARMS_STREAM, Alarm
from tidegate_admin.cluster.stream_append import append_records
from tidegate_admin.settings.reader_settings import ReaderSettings
from tidegate_alarms.cluster import Cluster
from tidegate_alarms.journal import Journal, create_streams, list_alarms
from tidegate_alarms.notifier import Notifier
from tidegate_alarms.settings import Notify

pytestmark = pytest.mark.slow


def alarm(name, state):
    return Alarm(id=name, state=state, rule="warm", text="celsius is above -15", began_ms=1, raised_ms=2)


async def stay_active():
    pass


@pytest.fixture
def settings(tmp_path):
    with Gateway(tmp_path) as gateway:
        gateway.start("core")
        yield ReaderSettings(core=(gateway.address("core"),))


@pytest.fixture
async def cluster(settings):
    cluster = Cluster(settings)
    async with cluster.admin as admin:
        await create_streams(admin)
        yield cluster


async def next_instance(cluster):
    journal = Journal(cluster, stay_active)
    await journal.load()
    return journal


async def test_the_list_of_open_alarms_is_repaired_after_a_crash_between_two_writes(cluster, settings):
    await Journal(cluster, stay_active).publish([alarm("ended", "raised"), alarm("lasting", "raised")])
    unlisted = [alarm("ended", "cleared"), alarm("new", "raised")]
    await append_records(cluster.admin, ALARMS_STREAM, [(one.id, one.encode()) for one in unlisted])
    await next_instance(cluster)
    listed, _ = await list_alarms(settings, None)
    assert sorted(one.id for one in listed) == ["lasting", "new"]


async def test_a_replay_does_not_raise_an_alarm_that_has_ended(cluster):
    records = [alarm("ended", "raised"), alarm("ended", "cleared"), alarm("new", "raised")]
    await Journal(cluster, stay_active).publish(records[:2])
    await (await next_instance(cluster)).publish(records)
    async with cluster.consumer(ALARMS_STREAM, until_end=True) as history:
        written = [Alarm.decode(event.payload) async for event in history]
    assert [(one.id, one.state) for one in written] == [(one.id, one.state) for one in records]


async def test_the_next_instance_sends_what_was_unconfirmed_at_a_crash(cluster):
    async def notify_until(condition, new):
        journal = await next_instance(cluster)
        await journal.publish([alarm(new, "raised")])
        async with asyncio.TaskGroup() as group:
            notifying = group.create_task(Notifier(1, Notify(url=hook.url)).run(cluster, journal, []))
            await until(condition)
            notifying.cancel()

    def received():
        return [record["id"] for record in hook.records()]

    with webhook() as hook:
        hook.status = 503
        await notify_until(lambda: hook.paths, "unconfirmed")
        hook.status = 200
        await notify_until(lambda: "later" in received(), "later")
    assert received() == ["unconfirmed", "later"]
