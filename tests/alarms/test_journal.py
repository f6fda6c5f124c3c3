"""Tests what the next instance of the alarm service makes of the journal, on a real core."""

import asyncio
import hashlib
import re
from contextlib import asynccontextmanager, nullcontext

import pytest

from tests.alarms.receivers import cleared, raised, webhook
from tests.support.gateway import Gateway
from tests.support.waiting import until
from tidegate.alarms import ALARMS_STREAM, Alarm
from tidegate_admin.cluster.stream_append import append_records
from tidegate_admin.settings.reader_settings import ReaderSettings
from tidegate_alarms.cluster import Cluster, wall_ms
from tidegate_alarms.journal import Journal, create_streams, list_alarms
from tidegate_alarms.mutes import Mute, MuteTable
from tidegate_alarms.notifier import notifiers_of, resumed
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


async def test_advice_for_an_open_alarm_is_listed_and_is_no_new_record(cluster, settings):
    journal, advice = Journal(cluster, stay_active), {"text": "celsius is above -15. Join them.", "hint": "Join them."}
    await journal.publish([alarm("open", "raised")])
    await journal.refresh(dict.fromkeys(("open", "unknown"), advice))
    await next_instance(cluster)
    listed, _ = await list_alarms(settings, None)
    assert [(one.id, one.text, one.hint) for one in listed] == [("open", *advice.values())]
    async with cluster.consumer(ALARMS_STREAM, until_end=True) as history:
        assert len([event async for event in history]) == 1


async def test_the_latest_values_of_many_open_alarms_are_listed_in_turns(cluster, settings):
    journal, counts = Journal(cluster, stay_active), []
    await journal.publish(alarm(str(number), "raised") for number in range(50))
    for turn in range(3):
        await journal.refresh({key: {"latest_value": turn} for key in journal.open})
        counts.append(sum(one.latest_value is not None for one in (await list_alarms(settings, None))[0]))
    assert counts == [20, 40, 50]


async def test_a_replay_does_not_raise_an_alarm_that_has_ended(cluster):
    records = [alarm("ended", "raised"), alarm("ended", "cleared"), alarm("new", "raised")]
    await Journal(cluster, stay_active).publish(records[:2])
    await (await next_instance(cluster)).publish(records)
    async with cluster.consumer(ALARMS_STREAM, until_end=True) as history:
        written = [Alarm.decode(event.payload) async for event in history]
    assert [(one.id, one.state) for one in written] == [(one.id, one.state) for one in records]


@asynccontextmanager
async def notifying(cluster, *urls):
    journal, notifiers = await next_instance(cluster), notifiers_of([Notify(url=url) for url in urls])
    async with asyncio.TaskGroup() as group:

        async def run():
            async with asyncio.TaskGroup() as tasks:
                for work in await resumed(notifiers, cluster, journal):
                    tasks.create_task(work)
                started.set()

        started, running = asyncio.Event(), group.create_task(run())
        await started.wait()
        yield journal, notifiers
        running.cancel()


def excursion(name):
    return [alarm(name, "raised"), alarm(name, "cleared")]


def received(hook):
    return [record["id"] for record in hook.records()]


def stored_entries(journal):
    """The alarms that a recipient has open, or has yet to confirm."""
    return [key.split("/")[2] for key in journal.state if key.startswith("outbox/") and key.count("/") == 2]


def released_key(url):
    return "sent/" + hashlib.pbkdf2_hmac("sha256", url.encode(), b"tidegate-alarms", 100_000, 8).hex()


@pytest.mark.parametrize("repair", ["", "?token=corrected"])
async def test_the_next_instance_sends_what_was_unconfirmed_at_a_crash(cluster, repair):
    with webhook() as hook:
        async with notifying(cluster, hook.url) as (journal, (notifier,)):
            await journal.publish([alarm("open", "raised"), *excursion("sent")])
            await until(lambda: len(received(hook)) == 3)
            hook.status = 401
            await journal.publish(excursion("unconfirmed"))
            await until(lambda: notifier.failure)
        await journal.publish(excursion("unread"))
        with webhook() if repair else nullcontext(hook) as repaired:
            repaired.status, repaired.posts = 200, []
            async with notifying(cluster, repaired.url + repair) as (journal, _):
                await journal.publish([alarm("open", "cleared"), alarm("later", "raised")])
                await until(lambda: "later" in received(repaired))
    assert received(repaired) == ["unconfirmed", "unconfirmed", "unread", "unread", "open", "later"]


@pytest.mark.parametrize("repair", ["", "?token=corrected"])
async def test_a_position_of_release_0_4_0_is_taken_over_once(cluster, repair):
    await Journal(cluster, stay_active).publish([alarm("open", "raised"), alarm("ends", "raised"), *excursion("sent")])
    with webhook() as hook:
        journal = await next_instance(cluster)
        await journal.store({released_key(hook.url): journal.loaded_end.encode()})
        await journal.publish([alarm("ends", "cleared"), *excursion("waits")])
        async with notifying(cluster, hook.url + repair) as (journal, _):
            await until(lambda: received(hook) and stored_entries(journal) == ["open"])
        assert not [key for key in (await next_instance(cluster)).state if key.startswith("sent")]
        async with notifying(cluster, hook.url + repair) as (journal, _):
            await journal.publish([alarm("open", "cleared")])
            await until(lambda: "open" in received(hook))
    assert received(hook) == ["ends", "waits", "waits", "open"]


async def test_a_position_that_release_0_6_0_has_copied_is_deleted_and_repeats_nothing(cluster):
    with webhook() as hook:
        async with notifying(cluster, hook.url) as (journal, _):
            start = journal.loaded_end.encode()
            await journal.publish(excursion("sent"))
            await until(lambda: received(hook) and not stored_entries(journal))
        key = released_key(hook.url)
        await journal.store({key: start, key.replace("sent/", "sent-copy/"): start})
        async with notifying(cluster, hook.url) as (journal, _):
            await journal.publish([alarm("later", "raised")])
            await until(lambda: "later" in received(hook))
    assert received(hook) == ["sent", "sent", "later"]
    assert not [key for key in (await next_instance(cluster)).state if key.startswith("sent")]


async def test_an_added_recipient_gets_the_open_alarms_and_the_other_one_what_has_waited(cluster):
    def got(topic):
        return set(re.findall("freezers/([a-z]+)", str([one for one in hook.posts if one["topic"] == topic])))

    with webhook() as hook:
        async with notifying(cluster, f"ntfy://{hook.at}/old") as (journal, (notifier,)):
            await journal.publish([raised("open")])
            await until(lambda: b'"sent_ms":1' in journal.state.get(f"{notifier.slot.key}/open", b""))
        hook.posts.clear()
        await journal.publish([raised("waits"), cleared(raised("waits"))])
        async with notifying(cluster, f"ntfy://{hook.at}/added/old"):
            await until(lambda: got("old") and got("added"))
    assert (got("old"), got("added")) == ({"waits"}, {"open"})


async def test_a_muted_alarm_is_sent_by_the_instance_that_sees_the_mute_end(cluster):
    def alerts():
        return {alert["labels"]["alarm_id"] for post in hook.posts for alert in post}

    with webhook() as hook:
        async with notifying(cluster, f"alertmanager://{hook.at}") as (journal, _):
            await journal.store(MuteTable().mute(Mute(site="shop", from_ms=0, until_ms=2 * wall_ms())))
            await journal.publish([raised("muted"), raised("other", site="other")])
            await until(alerts)
        assert alerts() == {"other"}
        async with notifying(cluster, f"alertmanager://{hook.at}") as (journal, _):
            hook.posts.clear()
            await until(alerts)
            assert alerts() == {"other"}
            await journal.store(MuteTable().mute(Mute(site="shop", from_ms=0, until_ms=wall_ms())))
            await journal.publish([raised("next")])  # it reads the mutes again
            await until(lambda: "muted" in alerts())
