"""The core loses events that it has acknowledged, and the sites send them again or report them (ADR 0054)."""

import os
import shutil
import time
from functools import partial

import pytest

from tests.cli.commands.tidegate import in_process, tidegate
from tests.support.apache_kafka import ApacheKafka
from tests.support.cluster import Cluster
from tests.support.gateway import Gateway
from tests.support.postgres import Postgres, query
from tests.support.site import PATIENCE_S
from tests.support.waiting import wait_until
from tidegate_wire.uplink.event import LOSS_STREAM

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

BY_DEVICE = 'streams = [{ name = "meters", topics = ["meters"], partition_by = "device" }]'
KEEPS_NOTHING = 'streams = [{ name = "events", topics = ["#"], keep_delivered_s = 0 }]'
KILOBYTE = partial(os.urandom, 1_000)
"""Padding that does not compress."""


@pytest.fixture
def gateway(tmp_path):
    with Gateway(tmp_path) as gateway:
        gateway.start("core", "bridge")
        yield gateway


def on_backup(gateway, verb):
    words = "cluster", verb, gateway.directory / "backup", "--data-dir", gateway.data_dir("core")
    done = in_process(*map(str, words))
    assert done.exit_code == 0, done.output


def lose_and_restore(gateway):
    """Destroy the core and the bridge, and start both again on the backup."""
    gateway.kill("core")
    gateway.kill("bridge")
    shutil.rmtree(gateway.data_dir("core"))
    on_backup(gateway, "restore")
    gateway.start("core", "bridge")


def wait_for_value(read, expected):
    wait_until(read, PATIENCE_S, f"the value is {expected!r:.1500}", every_s=0.2, holds=lambda found: found == expected)


def by_device(events):
    return sorted(events, key=lambda event: event[0])


def assert_stream_has(site, expected=None, stream="events"):
    """Each device's events are stored once and in order. By default those are all that the edge has acknowledged."""
    assert by_device(site.stored(stream)) == by_device(site.acknowledged[stream] if expected is None else expected)


def resends(site):
    """For each stream under repair: the events that have returned, that wait, are withheld, and are lost."""
    return {one.stream: (one.returned, one.waiting, one.withheld, one.lost) for one in site.report().resends}


def losses(site):
    return [event.json() for event in site.gateway.read(LOSS_STREAM) if event.edge == site.id]


def problems(gateway):
    """What `status` reports about the sites."""
    return {one["kind"]: one for one in gateway.status()["attention"] if one["subject"].startswith("edge:")}


def summary(gateway):
    """What `status` reports about the repair: the events that came back and that are lost, and whether all is well."""
    resend = gateway.status()["resend"]
    return resend and (resend["returned"], resend["lost"], resend["nothing_missing"])


def test_a_snapshot_is_rolled_back_under_a_running_bridge_and_connected_edges(gateway, tmp_path):
    busy, idle, hub = (
        gateway.launch_site("plant-busy"),
        gateway.launch_site("plant-idle"),
        gateway.launch_site("plant-hub", BY_DEVICE),
    )
    data_dir, streams = gateway.data_dir("core"), {busy: "events", idle: "events", hub: "meters"}

    def deliver(number):
        busy.deliver(number)
        idle.deliver(number)
        hub.deliver(number, "meters", devices=12)

    deliver(5)
    gateway.kill("core")
    # Only a copy's marker reveals it to the node. A real snapshot looks like a restart.
    shutil.copytree(data_dir, tmp_path / "snapshot", ignore=shutil.ignore_patterns("seal"))
    gateway.start("core")
    deliver(7)
    deliver(13)
    for site, stream in streams.items():
        site.stored(stream)  # to compare the ids later
    gateway.kill("core")
    shutil.rmtree(data_dir)
    (tmp_path / "snapshot").rename(data_dir)
    busy.publish(50)  # these must not overtake the lost ones
    gateway.start("core")

    gateway.settled()
    assert_stream_has(busy)
    assert_stream_has(idle)
    assert_stream_has(hub, stream="meters")
    wait_for_value(lambda: resends(busy), {"events": (20, 0, 0, 0)})
    wait_for_value(lambda: resends(idle), {"events": (20, 0, 0, 0)})
    wait_for_value(lambda: resends(hub), {"meters": (12 * 20, 0, 0, 0)})
    deliver(1)
    for site, stream in streams.items():
        assert_stream_has(site, stream=stream)
        assert losses(site) == []
    wait_for_value(lambda: summary(gateway), (14 * 20, 0, True))
    assert problems(gateway) == {}


def test_one_backup_is_restored_twice_and_the_second_time_during_the_resend(gateway):
    site = gateway.launch_site("plant")
    site.deliver(10)
    on_backup(gateway, "backup")
    for _ in range(10):
        site.deliver(50, padding=KILOBYTE)
    site.relay.up_bytes_per_s = 20_000
    lose_and_restore(gateway)
    site.publish(10)
    wait_until(lambda: len(site.stored()) > 10, PATIENCE_S, "the resend has begun")
    site.relay.cut()
    assert len(site.stored()) < 510
    lose_and_restore(gateway)
    site.relay.up_bytes_per_s = None
    site.relay.mend()
    site.deliver(10)
    gateway.settled()
    assert_stream_has(site)
    assert losses(site) == []
    wait_for_value(lambda: resends(site), {"events": (500, 0, 0, 0)})


@pytest.mark.peer("postgres")
def test_what_an_edge_has_not_kept_is_a_gap_in_status_and_in_sql(gateway):
    keeping, forgetful = gateway.launch_site("plant-1"), gateway.launch_site("plant-2", KEEPS_NOTHING)
    with Postgres() as postgres:
        for site in (keeping, forgetful):
            site.deliver(10)
        on_backup(gateway, "backup")
        for site in (keeping, forgetful):
            site.deliver(30)
        received_ms = [one.receive_time_ms for one in gateway.read("events") if one.edge == "plant-2"][10:]
        lose_and_restore(gateway)
        for site in (keeping, forgetful):
            site.deliver(5)

        gateway.settled()
        assert_stream_has(keeping)
        assert_stream_has(forgetful, forgetful.acknowledged["events"][:10] + forgetful.acknowledged["events"][40:])
        wait_for_value(lambda: resends(forgetful), {"events": (0, 0, 0, 30)})
        wait_for_value(lambda: [(one["cause"], one["count"]) for one in losses(forgetful)], [("rolled_back", 30)])
        wait_for_value(lambda: summary(gateway), (30, 30, False))
        assert "30 events of site plant-2 in stream events, sequences 11 to 40" in str(problems(gateway))

        options = ("--core", gateway.address("core"), "--dsn", dsn := postgres.dsn(), "--until-end")
        done = tidegate("sink", "postgres", *options, timeout_s=PATIENCE_S)
        assert done.returncode == 0, done.stderr
        rows = dict(query(dsn, "SELECT edge, count(*) FROM readings GROUP BY 1"))
        assert rows == {"plant-1": 45, "plant-2": 15}
        covers = (
            "tstzrange(from_time, to_time, '[]') @> tstzrange(to_timestamp(%s / 1e3), to_timestamp(%s / 1e3), '[]')"
        )
        gaps = query(dsn, f"SELECT edge, count, {covers} FROM readings_gaps", received_ms[0], received_ms[-1])
        assert gaps == [("plant-2", 30, True)]


def test_a_deleted_stream_comes_back_only_at_the_operators_command(gateway):
    site = gateway.launch_site("plant")
    site.deliver(40)
    site.stored()  # to compare the ids later
    gateway.must("stream", "delete", "events", "--yes")
    gateway.must("stream", "create", "events", "--if-not-exists")  # the bridge may be first
    site.deliver(5)
    deleted, live = site.acknowledged["events"][:40], site.acknowledged["events"][40:]
    wait_for_value(lambda: resends(site), {"events": (0, 0, 40, 0)})
    assert_stream_has(site, live)
    wait_for_value(lambda: [(one["cause"], one["count"], one["kept"]) for one in losses(site)], [("deleted", 40, 40)])
    assert "`tidegate site resend plant`" in problems(gateway)["withheld"]["hint"]

    gateway.must("stream", "alter", "events", "--set=cleanup.policy=compact", "--yes")
    with pytest.raises(AssertionError, match="events of compacted streams are still withheld"):
        gateway.must("site", "resend", "plant")
    assert resends(site) == {"events": (0, 0, 40, 0)}
    gateway.must("site", "resend", "plant", "--replace-newer")
    gateway.settled()
    assert_stream_has(site, live + deleted)
    wait_for_value(lambda: [one.get("recovered") for one in losses(site)], [None, 40])
    wait_for_value(lambda: summary(gateway), (40, 0, True))
    assert problems(gateway) == {}
    gateway.must("site", "resend", "plant")
    site.deliver(1)
    assert_stream_has(site, live + deleted + site.acknowledged["events"][-1:])


@pytest.mark.long
def test_a_metered_link_resends_little_by_itself_and_much_only_at_a_command(gateway):
    metered = "metered = true\nuplink_linger_ms = 0\nresend_bytes_max = 100000"
    little, much = gateway.launch_site("plant-1", metered), gateway.launch_site("plant-2", metered)
    for site in (little, much):
        site.deliver(10)
    on_backup(gateway, "backup")
    little.deliver(20, padding=KILOBYTE)
    much.deliver(500, padding=KILOBYTE)
    sent_bytes = much.relay.bytes_up
    lose_and_restore(gateway)
    for site in (little, much):
        site.deliver(5)

    gateway.settled()
    assert_stream_has(little)
    events = much.acknowledged["events"]
    assert_stream_has(much, events[:10] + events[510:])
    wait_for_value(lambda: resends(much), {"events": (0, 0, 500, 0)})
    assert much.relay.bytes_up - sent_bytes < 100_000
    much.edge.kill()  # the events stay withheld, and kept
    much.start()
    much.deliver(1)
    assert_stream_has(much, events[:10] + events[510:])
    gateway.must("site", "resend", "plant-2")
    gateway.settled()
    assert_stream_has(much, events[:10] + events[510:] + events[10:510])
    wait_for_value(lambda: summary(gateway), (520, 0, True))


def assert_nothing_is_resent(site):
    """Deliver one event on a new connection. A resend would come before it."""
    connections = site.relay.connections
    site.relay.cut()
    site.relay.mend()
    wait_until(lambda: site.relay.connections > connections, PATIENCE_S, "the edge has reconnected")
    site.deliver(1)
    assert site.stored() == site.acknowledged["events"][-1:]
    wait_for_value(lambda: (site.report().has_receipts, site.report().checks), (True, {}))
    assert (resends(site), losses(site)) == ({}, [])


@pytest.mark.long
def test_retention_and_a_planned_move_cause_no_resend(gateway, tmp_path):
    site = gateway.launch_site("plant")
    site.deliver(30)
    gateway.must("stream", "alter", "events", "--retention", "1s", "--yes")
    wait_for_value(site.stored, [])
    gateway.must("stream", "alter", "events", "--retention", "7d", "--yes")
    gateway.kill("core")
    gateway.start("core")
    assert_nothing_is_resent(site)

    site.deliver(30)
    with Cluster(tmp_path, 1) as new:
        new.start()
        gateway.stop("bridge")
        gateway.must("cluster", "move", "--to-core", new.bootstrap)
        gateway.cluster = new.bootstrap
        gateway.start("bridge")
        assert_nothing_is_resent(site)


@pytest.mark.long
def test_an_alarm_overtakes_a_resend_that_keeps_to_the_rate_cap(gateway, tmp_path):
    cap_bytes_per_s = 40_000
    site = gateway.launch_site("plant", 'streams = [{ name = "alarms", topics = ["alarms"], priority = 9 }]')
    site.deliver(1, "alarms")
    site.deliver(1)
    on_backup(gateway, "backup")
    site.deliver(1_000, padding=KILOBYTE)
    assert site.edge.terminate() == 0
    settings = tmp_path / "plant.toml"
    settings.write_text(f"uplink_bytes_per_s_max = {cap_bytes_per_s}\n{settings.read_text()}")
    lose_and_restore(gateway)
    since_s, sent_bytes = time.monotonic(), site.relay.bytes_up
    site.start()
    wait_until(lambda: len(site.stored()) > 1, PATIENCE_S, "the resend has begun")
    site.publish(1, "alarms")
    wait_for_value(lambda: site.stored("alarms"), site.acknowledged["alarms"])
    assert len(site.stored()) < 1_001
    wait_for_value(lambda: any(waiting for _, waiting, _, _ in resends(site).values()), True)
    gateway.settled()
    assert_stream_has(site)
    assert site.relay.bytes_up - sent_bytes < 1.1 * cap_bytes_per_s * (time.monotonic() - since_s)


@pytest.mark.long
@pytest.mark.peer("java")
def test_apache_kafka_is_rolled_back_under_a_running_bridge(tmp_path):
    with ApacheKafka(tmp_path) as kafka, Gateway(tmp_path, cluster=kafka.bootstrap) as gateway:
        gateway.start("bridge")
        busy, idle, hub = (
            gateway.launch_site("plant-busy"),
            gateway.launch_site("plant-idle"),
            gateway.launch_site("plant-hub", BY_DEVICE),
        )

        def deliver(number):
            busy.deliver(number)
            idle.deliver(number)
            hub.deliver(number, "meters", devices=12)

        deliver(5)
        deliver(5)
        kafka.kill()
        shutil.copytree(tmp_path / "kafka-1", tmp_path / "snapshot")
        kafka.start()
        deliver(7)
        deliver(13)
        kafka.kill()
        shutil.rmtree(tmp_path / "kafka-1")
        (tmp_path / "snapshot").rename(tmp_path / "kafka-1")
        busy.publish(50)
        kafka.start()

        for site, stream in ((busy, "events"), (idle, "events"), (hub, "meters")):  # Kafka does not keep their order
            wait_for_value(lambda: sorted(site.stored(stream)), sorted(site.acknowledged[stream]))  # noqa: B023
        wait_for_value(lambda: resends(idle), {"events": (20, 0, 0, 0)})
        deliver(1)
        for site, stream in ((busy, "events"), (idle, "events"), (hub, "meters")):
            assert (sorted(site.stored(stream)), losses(site)) == (sorted(site.acknowledged[stream]), [])
