"""The core loses events that it has acknowledged, and the sites send them again or report them (ADR 0054)."""

import os
import shutil
import time
from functools import partial

import pytest

from tests.cli.commands.tidegate import tidegate
from tests.e2e.server_with_sites import PATIENCE_S, Server, wait_for_value
from tests.support.apache_kafka import ApacheKafka
from tests.support.cluster import Cluster
from tests.support.commits import V0_3_0, parts_of
from tests.support.gateway import Wiring
from tests.support.postgres import Postgres, query
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

BY_DEVICE = 'streams = [{ name = "meters", topics = ["meters"], partition_by = "device" }]'
KEEPS_NOTHING = 'streams = [{ name = "events", topics = ["#"], keep_delivered_s = 0 }]'
KILOBYTE = partial(os.urandom, 1_000)
"""Padding that does not compress."""


@pytest.fixture
def server(tmp_path):
    with Server(tmp_path) as server:
        yield server


def problems(server):
    """What `status` reports about the sites."""
    return {one["kind"]: one for one in server.status()["attention"] if one["subject"].startswith("edge:")}


def summary(server):
    """What `status` reports about the repair: the events that came back and that are lost, and whether all is well."""
    resend = server.status()["resend"]
    return resend and (resend["returned"], resend["lost"], resend["nothing_missing"])


def test_a_snapshot_is_rolled_back_under_a_running_bridge_and_connected_edges(server, tmp_path):
    busy, idle, hub = server.site("plant-busy"), server.site("plant-idle"), server.site("plant-hub", BY_DEVICE)
    data_dir = server.data_dir("core")

    def deliver(number):
        busy.deliver(number)
        idle.deliver(number)
        hub.deliver(number, "meters", devices=12)

    deliver(5)
    server.kill("core")
    # Only a copy's marker reveals it to the node. A real snapshot looks like a restart.
    shutil.copytree(data_dir, tmp_path / "snapshot", ignore=shutil.ignore_patterns("seal"))
    server.start("core")
    deliver(7)
    deliver(13)
    server.read("events", "meters")  # to compare the ids later
    server.kill("core")
    shutil.rmtree(data_dir)
    (tmp_path / "snapshot").rename(data_dir)
    busy.publish(50)  # these must not overtake the lost ones
    server.start("core")

    busy.assert_stream_has()
    idle.assert_stream_has()
    hub.assert_stream_has(stream="meters")
    wait_for_value(busy.resends, {"events": (20, 0, 0, 0)})
    wait_for_value(idle.resends, {"events": (20, 0, 0, 0)})
    wait_for_value(hub.resends, {"meters": (12 * 20, 0, 0, 0)})
    deliver(1)
    for site, stream in ((busy, "events"), (idle, "events"), (hub, "meters")):
        site.assert_stream_has(stream=stream)
        assert site.losses() == []
    wait_for_value(lambda: summary(server), (14 * 20, 0, True))
    assert problems(server) == {}


def test_one_backup_is_restored_twice_and_the_second_time_during_the_resend(server):
    site = server.site("plant")
    site.deliver(10)
    server.back_up()
    for _ in range(10):
        site.deliver(50, padding=KILOBYTE)
    site.relay.up_bytes_per_s = 20_000
    server.lose_and_restore()
    site.publish(10)
    wait_until(lambda: len(site.stored()) > 10, PATIENCE_S, "the resend has begun")
    site.relay.cut()
    assert len(site.stored()) < 510
    server.lose_and_restore()
    site.relay.up_bytes_per_s = None
    site.relay.mend()
    site.deliver(10)
    site.assert_stream_has()
    assert site.losses() == []
    wait_for_value(site.resends, {"events": (500, 0, 0, 0)})


@pytest.mark.peer("postgres")
def test_what_an_edge_has_not_kept_is_a_gap_in_status_and_in_sql(server):
    keeping, forgetful = server.site("plant-1"), server.site("plant-2", KEEPS_NOTHING)
    with Postgres() as postgres:
        for site in (keeping, forgetful):
            site.deliver(10)
        server.back_up()
        for site in (keeping, forgetful):
            site.deliver(30)
        received_ms = [one.receive_time_ms for one in server.read("events") if one.edge == "plant-2"][10:]
        server.lose_and_restore()
        for site in (keeping, forgetful):
            site.deliver(5)

        keeping.assert_stream_has()
        forgetful.assert_stream_has(forgetful.acknowledged["events"][:10] + forgetful.acknowledged["events"][40:])
        wait_for_value(forgetful.resends, {"events": (0, 0, 0, 30)})
        wait_for_value(lambda: [(one["cause"], one["count"]) for one in forgetful.losses()], [("rolled_back", 30)])
        wait_for_value(lambda: summary(server), (30, 30, False))
        assert "30 events of site plant-2 in stream events, sequences 11 to 40" in str(problems(server))

        options = ("--core", server.address("core"), "--dsn", dsn := postgres.dsn(), "--until-end")
        done = tidegate("sink", "postgres", *options, timeout_s=PATIENCE_S)
        assert done.returncode == 0, done.stderr
        rows = dict(query(dsn, "SELECT edge, count(*) FROM readings GROUP BY 1"))
        assert rows == {"plant-1": 45, "plant-2": 15}
        covers = (
            "tstzrange(from_time, to_time, '[]') @> tstzrange(to_timestamp(%s / 1e3), to_timestamp(%s / 1e3), '[]')"
        )
        gaps = query(dsn, f"SELECT edge, count, {covers} FROM readings_gaps", received_ms[0], received_ms[-1])
        assert gaps == [("plant-2", 30, True)]


def test_a_deleted_stream_comes_back_only_at_the_operators_command(server):
    site = server.site("plant")
    site.deliver(40)
    server.read("events")
    server.must("stream", "delete", "events", "--yes")
    server.must("stream", "create", "events", "--if-not-exists")  # the bridge may be first
    site.deliver(5)
    deleted, live = site.acknowledged["events"][:40], site.acknowledged["events"][40:]
    wait_for_value(site.resends, {"events": (0, 0, 40, 0)})
    site.assert_stream_has(live)
    wait_for_value(lambda: [(one["cause"], one["count"], one["kept"]) for one in site.losses()], [("deleted", 40, 40)])
    assert "`tidegate site resend plant`" in problems(server)["withheld"]["hint"]

    server.must("stream", "alter", "events", "--set=cleanup.policy=compact", "--yes")
    with pytest.raises(AssertionError, match="events of compacted streams are still withheld"):
        server.must("site", "resend", "plant")
    assert site.resends() == {"events": (0, 0, 40, 0)}
    server.must("site", "resend", "plant", "--replace-newer")
    site.assert_stream_has(live + deleted)
    wait_for_value(lambda: [one.get("recovered") for one in site.losses()], [None, 40])
    wait_for_value(lambda: summary(server), (40, 0, True))
    assert problems(server) == {}
    server.must("site", "resend", "plant")
    site.deliver(1)
    site.assert_stream_has(live + deleted + site.acknowledged["events"][-1:])


@pytest.mark.long
def test_a_metered_link_resends_little_by_itself_and_much_only_at_a_command(server):
    metered = "metered = true\nuplink_linger_ms = 0\nresend_bytes_max = 100000"
    little, much = server.site("plant-1", metered), server.site("plant-2", metered)
    for site in (little, much):
        site.deliver(10)
    server.back_up()
    little.deliver(20, padding=KILOBYTE)
    much.deliver(500, padding=KILOBYTE)
    sent_bytes = much.relay.bytes_up
    server.lose_and_restore()
    for site in (little, much):
        site.deliver(5)

    little.assert_stream_has()
    events = much.acknowledged["events"]
    much.assert_stream_has(events[:10] + events[510:])
    wait_for_value(much.resends, {"events": (0, 0, 500, 0)})
    assert much.relay.bytes_up - sent_bytes < 100_000
    much.edge.kill()  # the events stay withheld, and kept
    much.launch()
    much.deliver(1)
    much.assert_stream_has(events[:10] + events[510:])
    server.must("site", "resend", "plant-2")
    much.assert_stream_has(events[:10] + events[510:] + events[10:510])
    wait_for_value(lambda: summary(server), (520, 0, True))


def assert_nothing_is_resent(site):
    """Deliver one event on a new connection. A resend would come before it."""
    connections = site.relay.connections
    site.relay.cut()
    site.relay.mend()
    wait_until(lambda: site.relay.connections > connections, PATIENCE_S, "the edge has reconnected")
    site.deliver(1)
    assert site.stored() == site.acknowledged["events"][-1:]
    wait_for_value(lambda: (site.report().has_receipts, site.report().checks), (True, {}))
    assert (site.resends(), site.losses()) == ({}, [])


@pytest.mark.long
def test_retention_and_a_planned_move_cause_no_resend(server, tmp_path):
    site = server.site("plant")
    site.deliver(30)
    server.must("stream", "alter", "events", "--retention", "1s", "--yes")
    wait_for_value(site.stored, [])
    server.must("stream", "alter", "events", "--retention", "7d", "--yes")
    server.kill("core")
    server.start("core")
    assert_nothing_is_resent(site)

    site.deliver(30)
    with Cluster(tmp_path, 1) as new:
        new.start()
        server.stop("bridge")
        server.must("cluster", "move", "--to-core", new.bootstrap)
        server.wiring.cluster = new.bootstrap
        server.start("bridge")
        assert_nothing_is_resent(site)


@pytest.mark.long
def test_an_alarm_overtakes_a_resend_that_keeps_to_the_rate_cap(server, tmp_path):
    cap_bytes_per_s = 40_000
    site = server.site("plant", 'streams = [{ name = "alarms", topics = ["alarms"], priority = 9 }]')
    site.deliver(1, "alarms")
    site.deliver(1)
    server.back_up()
    site.deliver(1_000, padding=KILOBYTE)
    assert site.edge.terminate() == 0
    settings = tmp_path / "plant.toml"
    settings.write_text(f"uplink_bytes_per_s_max = {cap_bytes_per_s}\n{settings.read_text()}")
    server.lose_and_restore()
    since_s, sent_bytes = time.monotonic(), site.relay.bytes_up
    site.launch()
    wait_until(lambda: len(site.stored()) > 1, PATIENCE_S, "the resend has begun")
    site.publish(1, "alarms")
    site.assert_stream_has(stream="alarms")
    assert len(site.stored()) < 1_001
    wait_for_value(lambda: any(waiting for _, waiting, _, _ in site.resends().values()), True)
    site.assert_stream_has()
    assert site.relay.bytes_up - sent_bytes < 1.1 * cap_bytes_per_s * (time.monotonic() - since_s)


@pytest.mark.long
def test_an_edge_of_0_3_0_keeps_delivering_beside_one_that_resends(server):
    with parts_of(V0_3_0.python_path()):
        old = server.site("plant-old")
    new = server.site("plant-new")
    for site in (old, new):
        site.deliver(10)
    server.back_up()
    for site in (old, new):
        site.deliver(20)
    server.lose_and_restore()
    for site in (old, new):
        site.deliver(5)
    new.assert_stream_has()
    old.assert_stream_has(old.acknowledged["events"][:10] + old.acknowledged["events"][30:])
    wait_for_value(lambda: (old.report().has_receipts, new.report().has_receipts), (False, True))

    assert old.edge.terminate() == 0
    old.launch()  # it is upgraded, and from now on it keeps what it delivers
    old.deliver(7)
    server.lose_and_restore()
    new.assert_stream_has()
    old.assert_stream_has(old.acknowledged["events"][:10] + old.acknowledged["events"][35:])


@pytest.mark.long
@pytest.mark.peer("java")
def test_apache_kafka_is_rolled_back_under_a_running_bridge(tmp_path):
    with ApacheKafka(tmp_path) as kafka, Server(tmp_path, Wiring(cluster=kafka.bootstrap)) as server:
        busy, idle, hub = server.site("plant-busy"), server.site("plant-idle"), server.site("plant-hub", BY_DEVICE)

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
        wait_for_value(idle.resends, {"events": (20, 0, 0, 0)})
        deliver(1)
        for site, stream in ((busy, "events"), (idle, "events"), (hub, "meters")):
            assert (sorted(site.stored(stream)), site.losses()) == (sorted(site.acknowledged[stream]), [])
