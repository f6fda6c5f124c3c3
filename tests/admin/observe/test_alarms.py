"""Tests what the monitor and `status` know of the open alarms, and of the alarm service."""

import asyncio
from dataclasses import replace

import pytest
from confluent_kafka import Producer

from tests.admin.observe.looking import see, watching
from tests.support.gateway import Gateway
from tests.tui import pictures
from tests.tui.pictures import NOW_MS, alarm
from tidegate import Consumer
from tidegate.alarms import ALARMS_GROUP, OPEN_ALARMS_STREAM
from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.streams import create_stream, delete_stream
from tidegate.sink_report import SinkReport
from tidegate_admin.observe.state import open_alarms
from tidegate_admin.observe.state.alarm_causes import why_alarms_are_unknown
from tidegate_admin.observe.state.alerts import AlertTracker
from tidegate_admin.observe.state.model import Freshness, Source
from tidegate_admin.observe.state.once import take_snapshot
from tidegate_admin.observe.state.poller import wall_ms
from tidegate_wire.uplink.certificate_expiry import CertificateExpiry


def with_service(members=1, time_ms=NOW_MS, **report):
    group = pictures.group(ALARMS_GROUP, lag=0, lag_s=0.0, members=members, rate=0.0)
    group = replace(group, sink_reports=(SinkReport(sink="alarms", time_ms=time_ms, **report),))
    return replace(pictures.with_alarms(pictures.healthy_picture()), groups=(group,))


@pytest.mark.parametrize(
    ("service", "state", "words"),
    [
        ({"members": 0}, "stopped", "no alarm is raised or sent"),
        ({"members": 0, "problem": "no ACL"}, "stopped", "Its last problem: no ACL."),
        ({"stuck_since_ms": 1, "problem": "the core refuses"}, "stuck", ": the core refuses."),
        ({"time_ms": NOW_MS - 180_000}, "stuck", "has not reported for 3 min"),
    ],
)
def test_a_service_that_does_not_work_is_one_alert_even_without_lag(service, state, words):
    snapshot = with_service(**service)
    (alert,) = AlertTracker().look(snapshot)
    assert alert.kind == f"alarm service {state}"
    assert words in alert.text
    assert "`journalctl -u tidegate-alarms`" in alert.hint
    assert why_alarms_are_unknown(snapshot) == f"the alarm service is {state}"


def test_a_working_service_is_no_alert():
    snapshot = with_service(time_ms=NOW_MS - 60_000)
    assert not AlertTracker().look(snapshot)
    assert not why_alarms_are_unknown(snapshot)


def test_an_expiring_certificate_names_a_group_once_for_all_its_partitions():
    snapshot = with_service(certificates=(CertificateExpiry("alarms", NOW_MS + 60_000, is_ca=False),))
    (service,) = snapshot.groups
    service = replace(service, sink_reports=service.sink_reports * 4)
    (alert,) = AlertTracker().look(replace(snapshot, groups=(service,)))
    assert alert.text.endswith(f"(group {ALARMS_GROUP}).")


def test_the_service_does_not_hide_that_a_sink_leaves_a_stream_out():
    snapshot = with_service()
    (service,) = snapshot.groups
    report = SinkReport(sink="postgres", time_ms=NOW_MS)
    sink = replace(service, name="sink", members=(), partitions=(), sink_reports=(report,))
    (alert,) = AlertTracker().look(replace(snapshot, groups=(service, sink)))
    assert "The postgres sink of group sink leaves out the streams alarms, events" in alert.text


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"streams": (), "groups": ()}, "has never run"),
        ({"streams": ()}, "may not read"),
        ({"groups": ()}, "has not reported"),
        ({"freshness": {Source.ALARMS: Freshness(read_at_ms=NOW_MS, error="no ACL")}}, "no ACL"),
        ({"freshness": {}}, "has not been read to its end"),
    ],
)
def test_what_cannot_be_seen_is_unknown_and_no_alert(changes, words):
    snapshot = replace(with_service(), **changes)
    assert words in why_alarms_are_unknown(snapshot)
    assert not AlertTracker().look(snapshot)


def test_unreadable_and_surplus_alarms_are_counted_until_they_are_cleared(monkeypatch):
    monkeypatch.setattr(open_alarms, "OPEN_MAX", 1)
    tracker = open_alarms.AlarmTracker()
    for key, payload in ("x", b"{"), ("1", alarm(1, value="v" * 9_999).encode()), ("2", alarm(2).encode()):
        tracker.take(key, payload)
    assert tracker.view("") == open_alarms.AlarmsView()
    tracker.has_caught_up = True
    assert "leaves out 2 alarms" in tracker.view("").unknown_because
    tracker.take("x", b"")
    tracker.take("2", b"")
    view = tracker.view("")
    assert (view.open, view.unknown_because) == ((alarm(1, value="v" * open_alarms.TEXT_LENGTH_MAX),), "")


@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_the_feed_follows_10_000_alarms_and_status_does_not_read_them(tmp_path):
    async def write(records):
        producer = Producer({"bootstrap.servers": core})
        for key, value in records:
            producer.produce(OPEN_ALARMS_STREAM, value, key)
        assert await asyncio.to_thread(producer.flush, 60) == 0

    with Gateway(tmp_path) as gateway:
        gateway.start("core")
        core = gateway.address("core")
        async with KafkaAdmin(core) as admin, watching(core) as feed:
            await see(feed, lambda seen: "has never run" in seen.alarms.unknown_because)
            compacted = {"cleanup.policy": "compact"}
            await create_stream(admin, OPEN_ALARMS_STREAM, partitions=1, replicas=1, settings=compacted)
            await write((one.id, one.encode()) for one in map(alarm, range(10_000)))
            async with Consumer(OPEN_ALARMS_STREAM, core=core, group=ALARMS_GROUP) as member:
                first = await anext(aiter(member))
                assert await member.annotate(SinkReport(sink="alarms", time_ms=wall_ms()).encode(), [first])
                await see(feed, lambda seen: len(seen.alarms.open) == 10_000 and not seen.alarms.unknown_because)
                await write((alarm(number).id, None) for number in range(1, 10_000))
                await see(feed, lambda seen: seen.alarms.open == (alarm(0),))
            stopped = await see(feed, lambda seen: "is stopped" in seen.alarms.unknown_because)
            assert stopped.alarms.open == (alarm(0),)

            status = await take_snapshot(admin, core=core)
            assert [one.kind for one in status.alerts if ALARMS_GROUP in one.subject] == ["alarm service stopped"]
            assert status.freshness[Source.ALARMS].read_at_ms is None

            await delete_stream(admin, OPEN_ALARMS_STREAM)
            await see(feed, lambda seen: not seen.alarms.open and bool(seen.alarms.unknown_because))
