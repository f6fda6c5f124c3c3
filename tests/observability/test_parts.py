"""Tests the three components of a running gateway, as Prometheus and a supervisor see them."""

import subprocess
import sys
from pathlib import Path

import pytest
from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient

from tests.observability.conftest import EVENTS_AT_LEAST, ObservedGateway
from tests.observability.scrape import get, metrics_in, readiness, scrape, value_of, values_in
from tests.support.gateway import Gateway
from tests.support.ports import free_port
from tests.support.processes import TidegatePart
from tests.support.waiting import wait_until

PARTS = ("core", "bridge", "edge")


@pytest.mark.parametrize("part", PARTS)
def test_a_part_is_healthy_and_ready(observed: ObservedGateway, part: str) -> None:
    health = get(observed.metrics[part], "/healthz")
    status, fields = readiness(observed.metrics[part])
    assert (health.status, health.text) == (200, "ok\n")
    assert (status, fields["ready"], fields["missing"]) == (200, True, [])


@pytest.mark.parametrize("part", PARTS)
def test_a_part_says_what_it_is(observed: ObservedGateway, part: str) -> None:
    text = scrape(observed.metrics[part])
    assert value_of(text, "tidegate_build_info", part=part) == 1
    assert value_of(text, "process_resident_memory_bytes") > 1e6
    assert value_of(text, "python_info") == 1


@pytest.mark.parametrize("part", PARTS)
def test_both_formats_say_the_same(observed: ObservedGateway, part: str) -> None:
    address = observed.metrics[part]
    plain = get(address, "/metrics")
    openmetrics = get(address, "/metrics", accept="application/openmetrics-text;version=1.0.0,text/plain;q=0.5")
    assert plain.headers["content-type"].startswith("text/plain; version=0.0.4")
    assert openmetrics.headers["content-type"].startswith("application/openmetrics-text; version=1.0.0")
    assert openmetrics.text.endswith("# EOF\n")
    samples = [
        {line.rpartition(" ")[0] for line in text.splitlines() if line.startswith("tidegate_")}
        for text in (plain.text, openmetrics.text)
    ]
    assert samples[0] == samples[1]


@pytest.mark.parametrize("part", PARTS)
def test_counters_do_not_fall_between_two_scrapes(observed: ObservedGateway, part: str) -> None:
    first, second = (values_in(scrape(observed.metrics[part])) for _ in range(2))
    for (name, labels), value in first.items():
        if name.endswith(("_total", "_count", "_sum", "_bucket")):
            assert second[name, labels] >= value, name


def test_no_label_names_a_device(observed: ObservedGateway) -> None:
    for part, text in observed.scrapes().items():
        for name, metric in metrics_in(text).items():
            assert not metric.labels & {"device", "client_id", "client", "topic_filter"}, (part, name)
        assert "d-0" not in text


def test_an_event_is_counted_the_same_at_every_hop(observed: ObservedGateway) -> None:
    published = observed.gateway.published()
    edge, bridge, core = (scrape(observed.metrics[part]) for part in ("edge", "bridge", "core"))
    assert published >= EVENTS_AT_LEAST
    assert value_of(edge, "tidegate_edge_received_messages_total") == published
    assert value_of(edge, "tidegate_edge_device_acks_total") == published
    assert value_of(edge, "tidegate_edge_stored_events_total", stream="events") == published
    assert value_of(edge, "tidegate_edge_freed_events_total") == published
    assert value_of(edge, "tidegate_edge_backlog_events") == 0
    assert value_of(edge, "tidegate_edge_backlog_oldest_age_seconds") == 0
    assert value_of(edge, "tidegate_edge_lost_events_total") == 0
    assert value_of(edge, "tidegate_edge_commit_events_sum") == published
    assert value_of(edge, "tidegate_edge_uplink_up") == 1
    assert value_of(edge, "tidegate_edge_uplink_rtt_seconds") > 0
    assert value_of(bridge, "tidegate_bridge_stored_events_total") == published
    assert value_of(bridge, "tidegate_bridge_in_flight_batches") == 0
    assert value_of(core, "tidegate_core_partition_high_watermark", topic="events") == published
    assert value_of(core, "tidegate_core_group_committed_offset", group="readers", topic="events") == published
    assert value_of(core, "tidegate_core_groups") == 1


def test_the_bridge_shows_its_edge(observed: ObservedGateway) -> None:
    def text() -> str:
        return scrape(observed.metrics["bridge"])

    wait_until(lambda: value_of(text(), "tidegate_bridge_edge_backlog_events", edge="edge-1") == 0, 10, "a presence")
    assert value_of(text(), "tidegate_bridge_edge_online", edge="edge-1") == 1
    assert value_of(text(), "tidegate_bridge_edges_online") == 1
    assert value_of(text(), "tidegate_bridge_produce_seconds_count") > 0
    assert value_of(text(), "tidegate_bridge_core_connections") >= 1


def test_the_core_counts_requests_once_each(observed: ObservedGateway) -> None:
    core, bridge = scrape(observed.metrics["core"]), scrape(observed.metrics["bridge"])
    produced = value_of(core, "tidegate_core_request_seconds_count", api="Produce")
    assert produced >= value_of(bridge, "tidegate_bridge_produce_seconds_count")
    assert value_of(core, "tidegate_core_request_bytes_total", api="Produce") > 0
    assert value_of(core, "tidegate_core_response_bytes_total", api="Fetch") > 0
    assert value_of(core, "tidegate_core_sync_seconds_count") > 0
    assert value_of(core, "tidegate_core_leaderless_partitions") == 0
    assert value_of(core, "tidegate_core_replicas", role="leader") > 0


def test_an_error_of_the_core_is_counted_by_its_name(observed: ObservedGateway) -> None:
    admin = AdminClient({"bootstrap.servers": observed.gateway.address("core")})
    future = next(iter(admin.delete_topics(["never-made"]).values()))
    with pytest.raises(KafkaException):
        future.result(10)
    core = scrape(observed.metrics["core"])
    labels = {"api": "DeleteTopics", "error": "unknown_topic_or_partition"}
    assert value_of(core, "tidegate_core_request_errors_total", **labels) >= 1


@pytest.mark.parametrize("part", PARTS)
def test_a_path_that_is_not_there_and_a_method_that_is_not_answered_are_told_apart(
    observed: ObservedGateway, part: str
) -> None:
    address = observed.metrics[part]
    missing, posted = get(address, "/secrets"), get(address, "/metrics", method="POST")
    assert missing.status == 404
    assert "/readyz" in missing.text
    assert (posted.status, posted.headers["allow"]) == (405, "GET, HEAD")
    head = get(address, "/healthz", method="HEAD")
    assert (head.status, head.body, head.headers["content-length"]) == (200, b"", "3")


@pytest.mark.slow
def test_a_bridge_without_a_core_is_alive_and_not_ready(tmp_path: Path) -> None:
    at = f"127.0.0.1:{free_port()}"
    arguments = ["bridge", "--listen", "127.0.0.1:0", "--core", f"127.0.0.1:{free_port()}", "--metrics-listen", at]
    with TidegatePart(arguments, tmp_path) as bridge:
        bridge.wait_ready()
        status, fields = readiness(at)
        assert get(at, "/healthz").status == 200
        assert (status, fields["ready"]) == (503, False)
        assert fields["missing"][0].startswith("the core does not answer: ")


def test_a_bridge_without_its_broker_says_that_there_is_no_way_in(observed: ObservedGateway, tmp_path: Path) -> None:
    at = f"127.0.0.1:{free_port()}"
    arguments = ["bridge", "--broker", f"mqtt://127.0.0.1:{free_port()}", "--core", observed.gateway.address("core")]
    with TidegatePart([*arguments, "--metrics-listen", at], tmp_path) as bridge:
        bridge.wait_for_log("metrics_served", 20)
        status, fields = readiness(at)
        (missing,) = fields["missing"]
        assert status == 503
        assert missing.startswith("edges can't reach the bridge")
        assert value_of(scrape(at), "tidegate_bridge_transport_up") == 0


@pytest.mark.slow
def test_an_edge_without_an_uplink_is_ready_and_shows_it(tmp_path: Path) -> None:
    at = f"127.0.0.1:{free_port()}"
    uplink = f"mqtt://127.0.0.1:{free_port()}"
    arguments = ["edge", "--id", "e", "--listen", "127.0.0.1:0", "--uplink", uplink, "--data-dir", str(tmp_path / "e")]
    with TidegatePart([*arguments, "--metrics-listen", at], tmp_path) as edge:
        edge.wait_ready()
        status, fields = readiness(at)
        assert (status, fields["details"]["uplink_up"]) == (200, False)
        assert value_of(scrape(at), "tidegate_edge_uplink_up") == 0


@pytest.mark.slow
def test_a_full_edge_is_not_ready_and_says_which_limit(tmp_path: Path) -> None:
    at = f"127.0.0.1:{free_port()}"
    options = ["--metrics-listen", at, "--backlog-events-max", "20"]
    with Gateway(tmp_path, options={"edge": options}) as gateway:
        gateway.start("edge")
        with gateway.start_fleet(devices=2, rate_hz=50, seconds=30):
            wait_until(lambda: readiness(at)[0] == 503, 20, "the log is full")
            _, fields = readiness(at)
            assert "backlog_events_max" in fields["missing"][0]
            text = scrape(at)
            assert value_of(text, "tidegate_edge_takes_events") == 0
            assert value_of(text, "tidegate_edge_backlog_events", stream="events") >= 20
            assert value_of(text, "tidegate_edge_backlog_oldest_age_seconds") > 0


@pytest.mark.slow
def test_what_a_full_edge_drops_is_counted_by_reason(tmp_path: Path) -> None:
    at = f"127.0.0.1:{free_port()}"
    options = ["--metrics-listen", at, "--backlog-events-max", "50", "--when-full", "drop_oldest"]
    with Gateway(tmp_path, options={"edge": options}) as gateway:
        gateway.start("edge")
        with gateway.start_fleet(devices=2, rate_hz=50, seconds=30):
            wait_until(
                lambda: value_of(scrape(at), "tidegate_edge_lost_events_total", reason="backlog_full") > 0, 20, "a loss"
            )
            assert value_of(scrape(at), "tidegate_edge_lost_events_total", reason="refused") == 0


@pytest.mark.slow
def test_a_voter_without_its_majority_is_alive_and_not_ready(tmp_path: Path) -> None:
    at, own, other = f"127.0.0.1:{free_port()}", free_port(), free_port()
    voters = f"1@127.0.0.1:{own},2@127.0.0.1:{other}"
    arguments = ["core", "--node-id", "1", "--listen", f"127.0.0.1:{own}", "--data-dir", str(tmp_path / "core")]
    with TidegatePart([*arguments, "--voters", voters, "--metrics-listen", at], tmp_path) as core:
        core.wait_for_log("metrics_served", 20)
        status, fields = readiness(at)
        assert get(at, "/healthz").status == 200
        assert status == 503
        assert "majority of the voters" in fields["missing"][0]
        assert value_of(scrape(at), "tidegate_core_disk_free_bytes") > 0


@pytest.mark.slow
def test_an_address_that_is_taken_is_an_error_that_names_the_setting(observed: ObservedGateway, tmp_path: Path) -> None:
    arguments = ["bridge", "--listen", "127.0.0.1:0", "--core", observed.gateway.address("core")]
    with TidegatePart([*arguments, "--metrics-listen", observed.metrics["bridge"]], tmp_path, name="second") as bridge:
        assert bridge.wait(60) == 2
        assert "metrics_listen" in bridge.output()
        assert "--metrics-listen" in bridge.output()


@pytest.mark.slow
@pytest.mark.parametrize("part", PARTS)
def test_a_part_without_metrics_does_not_load_what_they_need(part: str) -> None:
    program = (
        f"import sys, tidegate_{part}.service, tidegate_wire.mqtt\n"
        "assert not {'h11', 'prometheus_client'} & set(sys.modules)"
    )
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)
