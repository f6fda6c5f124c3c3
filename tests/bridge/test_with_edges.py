"""Real edges, bridges and a core in one event loop: watches, limits that change, and the mistakes of operators."""

# ruff: noqa: F811 # a test's argument has the name of an imported fixture

import asyncio
import contextlib
import json
import re
import shutil
import sqlite3
import time
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from tests.bridge.batches import cut
from tests.bridge.conftest import stop
from tests.bridge.fake_edge import FakeEdge
from tests.bridge.real_site import (
    EDGE,
    TIMEOUT_S,
    mosquitto,
    site,  # noqa: F401 # a fixture
)
from tests.support.certificates import Authority, identity_settings
from tests.support.relay import Relay
from tests.support.waiting import until
from tidegate_bridge.errors import refused
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.status import edge_reports
from tidegate_bridge.uplink.endpoint_transport import EndpointTransport
from tidegate_bridge.uplink.handshake import Handshakes
from tidegate_broker.password_file import PasswordHash
from tidegate_devtools.local.amqtt_broker import amqtt_broker
from tidegate_edge.metrics import uplink_details
from tidegate_edge.uplink import broker_client, connector, health, link, reconnects, reports, uplink, window
from tidegate_runtime.address import Address
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.mqtt.packets import ProtocolVersion
from tidegate_wire.uplink.event import BATCHES_STREAM, EDGES_STREAM, LOSS_STREAM
from tidegate_wire.uplink.messages import Welcome
from tidegate_wire.uplink.status_report import WATCHES_STREAM, StatusReport, Watch


async def test_an_edge_reports_often_only_while_it_is_watched_and_counts_its_bytes(site):
    await site.bridge()
    with Relay(site.port) as relay:
        async with site.edge(relay.port) as edge:
            quiet = await site.report(lambda report: report.watched is False)
            assert quiet.interval_ms == 6 * 3_600_000
            now_s = time.time()
            assert await site.metric("edge_last_online_timestamp_seconds", edge=EDGE) >= now_s
            assert await site.metric("edge_disk_size_bytes", edge=EDGE) == quiet.disk_total_bytes
            await site.write(WATCHES_STREAM, "a monitor", b"not a watch")
            await site.write(WATCHES_STREAM, "a monitor", Watch(edges=(EDGE,), for_ms=600_000).encode())
            await site.until_read(EDGES_STREAM, lambda values: len(values) > 5)
            watched = await site.report(lambda report: report.link_sent_bytes_day)
            assert (watched.watched, watched.interval_ms) == (True, 200)
            carried = relay.bytes_up
            await until(lambda: edge.uplink.condition.sent.total_bytes > carried)
            assert edge.uplink.condition.sent.total_bytes < 2 * relay.bytes_up


async def test_a_consumers_request_gets_a_brief_report_and_starts_no_watch(site):
    await site.bridge()
    async with site.edge():
        await site.report(lambda report: report.watched is False)

        async def ask():
            await site.write(WATCHES_STREAM, "tracker", Watch(edges=(EDGE, "unknown"), brief=True).encode())
            return list(map(StatusReport.decode, await site.values(EDGES_STREAM)))

        def has_brief(reports):  # a full report that is due answers too, so the request is repeated
            return any(report.brief and report.complete_ms for report in reports)

        seen = await until(ask, "a brief report arrives", TIMEOUT_S, every_s=0.2, holds=has_brief)
        assert not any(one.watched for one in seen)


async def test_a_will_that_another_bridge_writes_late_does_not_stay_the_last_word(site):
    await site.bridge()
    async with site.edge():
        await site.report(lambda report: report.online)
        await site.write(EDGES_STREAM, EDGE, StatusReport(edge=EDGE, online=False, session="an earlier one").encode())
        await site.report(lambda report: report.online)


@pytest.mark.slow
@pytest.mark.parametrize("is_stored", [False, True], ids=["batch lost", "ack lost"])
@pytest.mark.parametrize("restarts", [False, True], ids=["running", "restarted"])
async def test_a_bridges_limit_is_lowered_under_a_batch_on_its_way(site, is_stored, restarts):
    bridge = await site.bridge()
    with Relay(site.port) as relay:
        async with contextlib.AsyncExitStack() as running:
            edge = await running.enter_async_context(site.edge(relay.port))
            await site.publish(edge, 1)
            await site.all_arrive(edge)
            relay.swallow(up=not is_stored, down=True)
            await site.publish(edge, 15)
            await until(lambda: edge.uplink.forwarder.in_flight[0])
            await site.until_read("events", lambda values: len(values) == (16 if is_stored else 1))
            relay.cut()
            await stop(bridge)
            if restarts:
                await running.aclose()
                edge = await running.enter_async_context(site.edge(relay.port))
            await site.publish(edge, 50)
            await site.bridge(batch_bytes_max=2_000)
            relay.mend()
            await site.all_arrive(edge)
    assert "batch_bytes_max" in site.said("uplink.batches_smaller")[0]["reason"]


@pytest.mark.peer("mosquitto")
@pytest.mark.parametrize(
    ("setting", "version"),
    [
        ("max_packet_size", ProtocolVersion.V5),
        ("max_packet_size", ProtocolVersion.V311),
        ("message_size_limit", ProtocolVersion.V5),
    ],
)
async def test_through_a_broker_with_small_packets_only_an_event_that_is_larger_is_lost(
    site, monkeypatch, setting, version
):
    connect = connector.Connector._connect
    monkeypatch.setattr(connector.Connector, "_connect", lambda self, at, _, will: connect(self, at, version, will))
    with mosquitto(site, f"{setting} 10000") as broker:
        await site.bridge(broker)
        async with site.edge(broker) as edge:
            await site.publish(edge, 300)
            await site.all_arrive(edge)
            await site.publish(edge, 1, 20_000)
            site.published.pop()
            await site.publish(edge, 20)
            await site.all_arrive(edge)
            (loss,) = await site.values(LOSS_STREAM)
            assert b"maximum packet size" in loss


@pytest.mark.slow
async def test_through_a_broker_without_mqtt_5(site, monkeypatch):
    monkeypatch.setattr("tidegate_edge.uplink.broker_client.GREETING_TIMEOUT_S", 2)
    monkeypatch.setattr("tidegate_bridge.uplink.broker_transport.HANDSHAKE_TIMEOUT_S", 2)
    async with amqtt_broker(rejects_mqtt_5=False) as broker:
        bridge = await site.bridge(broker, shared_subscription=False)
        async with site.edge(broker) as edge:
            await site.publish(edge, 10)
            await site.all_arrive(edge)
        await stop(bridge)


@pytest.mark.peer("mosquitto")
async def test_an_idle_edge_says_when_the_bridge_behind_its_broker_is_gone_and_back(site, monkeypatch):
    monkeypatch.setattr(window, "UNANSWERED_MS", 500)
    monkeypatch.setattr(uplink, "ROLL_CALL_SPREAD_MS", 10)
    with mosquitto(site) as broker, Relay(broker) as relay:
        await site.bridge(relay.port)
        async with site.edge(broker) as edge:
            await site.publish(edge, 1)
            await site.all_arrive(edge)
            relay.cut()
            await until(lambda: edge.uplink.hears_no_bridge)
            assert "no bridge answers" in uplink_details(edge.uplink)["uplink_trouble"]
            assert site.said("uplink.no_bridge")
            relay.mend()
            await until(lambda: edge.uplink.is_up)


@pytest.mark.peer("mosquitto")
@pytest.mark.parametrize("shared", [False, True])
async def test_what_a_broker_retains_tells_of_a_missed_will_but_brings_no_removed_edge_back(site, shared):
    with mosquitto(site) as broker:
        bridge = await site.bridge(broker, shared_subscription=shared)
        async with FakeEdge("removed", broker) as removed:
            removed.be_present(online=False)
            await site.report(lambda report: report.edge == "removed")
        async with site.edge(broker):
            await site.report(lambda report: report.online)
            await stop(bridge)
        await site.write(EDGES_STREAM, "removed", None)
        await site.bridge(broker, shared_subscription=shared)
        values = await site.until_read(EDGES_STREAM, lambda values: values[-1])
        since = [StatusReport.decode(value) for value in values[values.index(None) + 1 :]]
        assert [(report.edge, report.online) for report in since] == [(EDGE, False)]
        assert await site.metric("edge_removed", edge="removed") == 1


async def test_retransmissions_are_neither_counted_nor_traced_again(site):
    await site.bridge()
    async with FakeEdge(EDGE, site.port) as edge:
        producer_id = (await edge.say_hello("telemetry")).producer_id
        batches = [cut(producer_id, 2 * index, [b"one", b"two"], edge=EDGE) for index in range(9)]
        for batch in batches[:8] * 2:  # while the first transmission may still be queued
            edge.send(batch)
        await edge.wait_for_acks(16)
        for batch in batches:
            assert (await edge.send_and_wait(batch)).error is None
    totals = [await site.metric(f"{name}_total") for name in ("batches", "stored_batches", "stored_events")]
    assert totals == [25, 9, 18]
    traces = await site.until_read(BATCHES_STREAM, lambda values: len(values) >= 9)
    assert [json.loads(one)["base_offset"] for one in traces] == list(range(0, 18, 2))


async def test_two_edges_with_one_id_are_named_everywhere_and_a_restart_is_not(site, monkeypatch):
    async def welcome_slowly(self, hello, welcome=Handshakes._welcome):
        await asyncio.sleep(0.3)
        return await welcome(self, hello)

    monkeypatch.setattr(Handshakes, "_welcome", welcome_slowly)
    await site.bridge()
    for _ in range(2):
        async with site.edge() as edge:
            await until(lambda edge=edge: edge.uplink.is_up)
    assert site.said("edge_twin") == []
    # Each edge disconnects the other, so a handshake ends only once the backoff has grown beyond its duration.
    async with site.edge(reconnect_delay_s_max=10), site.edge(card="copy", reconnect_delay_s_max=10):
        await until(lambda: len(site.said("uplink.twin")) == 2)
        await site.until_read(EDGES_STREAM, lambda values: any(StatusReport.decode(v).twin_address for v in values))
    (said,) = site.said("edge_twin")
    assert re.fullmatch(r"another edge has this id: .*127.0.0.1:\d+.* and .*127.0.0.1:\d+.*", said["reason"])
    assert all(line["address"] != line["twin_address"] for line in site.said("uplink.twin"))


@pytest.mark.parametrize("offset_ms", [-3_600_000, 0, 3_600_000])
def test_a_clock_that_is_off_is_said_once_and_a_slow_answer_is_not_taken_for_one(offset_ms):
    state = health.Condition(Address("bridge", 1884))
    fields = {"producer_id": None, "producer_epoch": 0, "streams": (), "batch_bytes_max": 1, "window_batches_max": 1}
    welcome = Welcome(session="", time_ms=int(time.time() * 1000) - 30_000 - offset_ms, **fields)
    now_ms = time.monotonic() * 1000
    state.welcomed(welcome, now_ms - 60_000, now_ms)
    with capture_logs() as logs:
        state.check_clock()
        state.check_clock()
    assert state.clock_offset_ms == pytest.approx(offset_ms, rel=0.02)
    assert [line["event"] for line in logs] == ["uplink.clock_off"] * bool(offset_ms)


@pytest.mark.parametrize("sign", ["somebody waits", "a monitor looks", "the route is gone"])
async def test_an_idle_edge_finds_a_cut_before_its_keep_alive(site, monkeypatch, sign):
    def shows():
        if sign == "somebody waits":
            edge.uplink.fast_pings.asked(time.monotonic())
        return edge.uplink.condition.trouble == health.STALLED

    monkeypatch.setattr(link, "STALL_S", 0.1)
    monkeypatch.setattr(broker_client, "QUICK_PING_S", 0.1)
    monkeypatch.setattr(broker_client, "LOOK_INTERVAL_S", 0.05)
    monkeypatch.setattr(reports.ReportSchedule, "is_due", lambda schedule, *_: schedule._last_s < 0)  # the first
    await site.bridge()
    with Relay(site.port) as relay:
        async with site.edge(relay.port, keepalive_s=240) as edge:
            await site.report(lambda report: report.online)
            await until(lambda: edge.uplink.is_up)
            if sign == "a monitor looks":
                await site.write(WATCHES_STREAM, "a monitor", Watch(edges=(EDGE,), for_ms=600_000).encode())
                await until(lambda: edge.uplink.fast_pings.take_ping(time.monotonic()))
            relay.swallow(up=True, down=True)
            if sign == "the route is gone":
                monkeypatch.setattr(broker_client, "_source_address", lambda _: "")
            await until(shows)
            relay.cut()


async def test_each_new_reason_why_the_uplink_is_down_is_said(site, monkeypatch):
    monkeypatch.setattr(link, "STALL_S", 0.5)
    await site.bridge()
    async with contextlib.AsyncExitStack() as running:
        with Relay(site.port) as relay:
            edge = await running.enter_async_context(site.edge(relay.port))
            await until(lambda: edge.uplink.is_up)
            relay.swallow(up=True, down=True)
            await site.publish(edge, 1)
            await until(lambda: edge.uplink.condition.trouble == health.STALLED)
            relay.cut()
            await until(lambda: site.said("uplink.unreachable"))
        await until(lambda: edge.uplink.condition.trouble == "Connection refused")
    reasons = [line["reason"] for line in site.said("uplink.unreachable")]
    assert len(set(reasons)) == len(reasons) >= 2


@pytest.mark.peer("mosquitto")
async def test_tls_with_a_login_only_and_the_mistakes_on_the_way_there(site, tmp_path):
    server = Authority(tmp_path / "pki").identity("broker")
    (tmp_path / "passwords").write_text(f"edge:{PasswordHash.of(b'secret', bytes(12), 101)}\n")
    config = f"certfile {server.certificate}\nkeyfile {server.key}\nuser root\npassword_file {tmp_path}/passwords"
    with mosquitto(site, config, allow_anonymous=False) as port:
        for login, authorities, words in [
            ("mqtt://edge:secret", None, "it speaks TLS: set uplink to mqtts://"),
            ("mqtts://edge:secret", None, "tls_authorities"),
            ("mqtts://edge:wrong", server.authorities, "refused the connection: Not authorized"),
            ("mqtts://edge:secret", server.authorities, "connected, "),
        ]:
            async with site.edge(uplink=f"{login}@localhost:{port}", tls_authorities=authorities) as edge:
                await until(lambda edge=edge, words=words: words in edge.uplink.condition.trouble)


@pytest.mark.slow
async def test_edges_go_on_when_the_core_is_put_back_to_an_older_state(site, tmp_path):
    await site.bridge()
    async with site.edge() as edge:
        await site.publish(edge, 10)
        await site.all_arrive(edge)
        await stop(site.core_task)
        shutil.copytree(tmp_path / "core", tmp_path / "copy")
        await site.start_core()
        await site.publish(edge, 10)
        await site.all_arrive(edge)
        await stop(site.core_task)
        shutil.rmtree(tmp_path / "core")
        shutil.move(tmp_path / "copy", tmp_path / "core")
        await site.start_core()
        await site.publish(edge, 300)
        await site.all_arrive(edge)
    assert len(site.said("uplink.core_lost_events")) == len(site.said("uplink.sequence_lost")) == 1


@pytest.mark.slow
async def test_an_upgraded_edge_inherits_receipts_and_reports_no_loss_before_them(site, tmp_path):
    await site.bridge()
    async with site.edge() as edge:
        await site.publish(edge, 10)
        await site.all_arrive(edge)
    with contextlib.closing(sqlite3.connect(site.stage.directory / "card" / "event-log.db")) as connection, connection:
        assert connection.execute("DELETE FROM meta WHERE key = 'receipts events'").rowcount
    await stop(site.core_task)
    shutil.copytree(tmp_path / "core", tmp_path / "copy")
    await site.start_core()
    async with site.edge() as edge:
        await site.publish(edge, 10)
        await site.all_arrive(edge)
        await stop(site.core_task)
        shutil.rmtree(tmp_path / "core")
        shutil.move(tmp_path / "copy", tmp_path / "core")
        await site.start_core()
        await site.publish(edge, 10)
        await site.all_arrive(edge)
        assert edge.log.stats.streams["tidegate.losses"].next_sequence == 1
    assert [(one["first_sequence"], one["events"]) for one in site.said("uplink.core_lost_events")] == [(11, 10)]
    assert not site.said("uplink.resumed")


async def test_the_pause_grows_after_connections_that_end_soon_after_their_welcome(site, monkeypatch):
    longest_s = []
    monkeypatch.setattr(reconnects, "STEADY_S", TIMEOUT_S)
    chance = SimpleNamespace(uniform=lambda _, most: longest_s.append(most) or 0, random=lambda: 0.5)
    monkeypatch.setattr(uplink, "random", chance)
    await site.bridge()
    async with site.edge(reconnect_delay_s_max=3) as edge:
        for count in range(1, 5):
            await until(lambda: edge.uplink.is_up)
            edge.uplink._lost("a test")
            await until(lambda count=count: len(longest_s) >= count)
    assert longest_s == [0.5, 1, 2, 3]


async def test_behind_a_bridge_that_may_not_read_watches_edges_report_often(site, monkeypatch):
    fetch = KafkaClient.fetch

    async def refuse_watches(self, stream, *place):
        if stream == WATCHES_STREAM:
            raise refused(stream, ErrorCode.topic_authorization_failed)
        return await fetch(self, stream, *place)

    monkeypatch.setattr(KafkaClient, "fetch", refuse_watches)
    monkeypatch.setattr(edge_reports, "WATCH_RENEWAL_MS", 10)
    await site.bridge()
    async with site.edge():
        await site.report(lambda report: report.watched)
    assert [line["log_level"] for line in site.said("watches_not_read")].count("warning") == 1


async def test_an_edge_with_the_certificate_of_another_says_so(site, tmp_path):
    authority = Authority(tmp_path / "pki")
    transport = EndpointTransport(batch_bytes_max=1_000, connections_max=10, tls=authority.identity("bridge-1"))
    address = await transport.start(None, Address("127.0.0.1", 0))
    try:
        async with site.edge(uplink=f"mqtts://{address}", **identity_settings(authority.identity("plant-8"))) as edge:
            await until(lambda: "its certificate names plant-8, and its id is plant-7" in edge.uplink.condition.trouble)
    finally:
        await transport.close()


async def test_a_bridge_without_tls_says_that_the_core_may_speak_it(stage, tmp_path):
    identity = Authority(tmp_path / "pki").identity("node-1")
    core = await stage.core(
        tls_certificate=identity.certificate, tls_key=identity.key, tls_authorities=identity.authorities
    )
    with capture_logs() as logs:
        await stage.bridge(core)
        await until(
            lambda: any(line["event"] == "core_unreachable" and "speaks TLS" in line["reason"] for line in logs)
        )
