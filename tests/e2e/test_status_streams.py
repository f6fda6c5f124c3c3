"""Tests the status reports of edges and bridges in the gateway's own streams, as any Kafka client reads them."""

import json
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer, TopicPartition

from tests.support.gateway import Gateway
from tests.support.waiting import wait_until
from tidegate_wire.uplink.event import BATCHES_STREAM, BRIDGES_STREAM, EDGES_STREAM

DEVICES = 3
OPTIONS: dict[Any, list[str]] = {
    "edge": ["--presence-interval-s", "0.3", "--reconnect-delay-s-max", "0.5"],
    "bridge": ["--bridge-id", "bridge-a"],
}


def read(gateway: Gateway, stream: str) -> list[tuple[str, dict[str, Any]]]:
    """Key and fields of every record that the stream has now; none if it is not there or not led yet."""
    consumer = Consumer(
        {"bootstrap.servers": gateway.address("core"), "group.id": "reader", "enable.auto.commit": False}
    )
    records: list[tuple[str, dict[str, Any]]] = []
    try:
        metadata = consumer.list_topics(stream, timeout=10).topics[stream]
        if metadata.error is not None or metadata.partitions[0].leader < 0:
            return []
        assert len(metadata.partitions) == 1, "one partition keeps the order of all keys"
        partition = TopicPartition(stream, 0, 0)
        _, end = consumer.get_watermark_offsets(partition, timeout=10)
        consumer.assign([partition])
        offset = 0
        while offset < end:
            message = consumer.poll(10)
            assert message is not None
            assert message.error() is None, message.error()
            key, value, at = message.key(), message.value(), message.offset()
            assert isinstance(key, bytes)
            assert isinstance(value, bytes)
            assert at is not None
            records.append((key.decode(), json.loads(value)))
            offset = at + 1
    finally:
        consumer.close()
    return records


def last(gateway: Gateway, stream: str, key: str) -> dict[str, Any]:
    """What stands under `key` now; empty: nothing yet."""
    return dict(read(gateway, stream)).get(key, {})


def stored(status: dict[str, Any], stream: str = "events") -> tuple[int, int]:
    """Events that a presence says are stored, and freed."""
    for fields in status.get("streams", []):
        if fields["name"] == stream:
            return fields["stored"], fields["freed"]
    return 0, 0


def publish(gateway: Gateway, name: str) -> int:
    """Run a fleet to its end; how many events it had acknowledged, which is all of them."""
    with gateway.start_fleet(devices=DEVICES, rate_hz=20, seconds=2, name=name) as fleet:
        assert fleet.wait(60) == 0, fleet.output()
    assert gateway.acknowledged(name) == gateway.published(name) > 0
    return gateway.published(name)


def wait_told(gateway: Gateway, events: int) -> dict[str, Any]:
    """The edge's presence once it says that all events are with the core."""
    wait_until(
        lambda: stored(last(gateway, EDGES_STREAM, "edge-1")) == (events, events),
        20,
        "the presence says that everything is with the core",
    )
    return last(gateway, EDGES_STREAM, "edge-1")


@pytest.mark.slow
def test_the_gateways_own_streams_say_what_was_published_over_an_edges_death(tmp_path: Path) -> None:
    with Gateway(tmp_path, options=OPTIONS) as gateway:
        gateway.start("core", "bridge", "edge")
        first = publish(gateway, "pump")
        alive = wait_told(gateway, first)
        assert alive["online"] is True
        assert (alive["received_events"], alive["repeats"], alive["lost_events"]) == (first, 0, 0)
        assert (alive["backlog_events"], alive["oldest_event_time_ms"]) == (0, None)
        assert alive["interval_ms"] == 300
        assert 0 < alive["started_ms"] <= alive["time_ms"]
        assert 0 < alive["disk_free_bytes"] <= alive["disk_total_bytes"]
        assert alive["devices_known"] == len(alive["devices"]) == DEVICES
        assert sum(device["events"] for device in alive["devices"]) == first
        assert all(alive["started_ms"] <= device["last_event_time_ms"] for device in alive["devices"])

        check_traces(gateway, first)

        gateway.site.wait_drained()
        gateway.kill("edge")
        wait_until(lambda: not last(gateway, EDGES_STREAM, "edge-1")["online"], 20, "its last will is written")
        will = last(gateway, EDGES_STREAM, "edge-1")
        assert (will["time_ms"], will["streams"], will["session"]) == (0, [], alive["session"])

        gateway.start("edge")
        second = publish(gateway, "fan")
        again = wait_told(gateway, first + second)
        assert again["online"] is True
        assert again["session"] != alive["session"]
        assert again["started_ms"] > alive["started_ms"]
        assert again["received_events"] == sum(device["events"] for device in again["devices"]) == second
        assert {(device["name"][:3], device["events"] > 0) for device in again["devices"]} == {
            ("fan", True),
            ("pum", False),
        }

        gateway.stop("edge")
        wait_until(lambda: not last(gateway, EDGES_STREAM, "edge-1")["online"], 20, "its goodbye is written")
        goodbye = last(gateway, EDGES_STREAM, "edge-1")
        assert goodbye["time_ms"] > again["started_ms"], "the edge itself says it"
        assert stored(goodbye) == (first + second, first + second)

        check_traces(gateway, first + second)
        report = check_reports(gateway, first + second)
        gateway.stop("bridge")
        # The bridge waits only a second for the core to commit its last report.
        wait_until(lambda: not last(gateway, BRIDGES_STREAM, "bridge-a")["online"], 20, "its last report is written")
        last_report = last(gateway, BRIDGES_STREAM, "bridge-a")
        assert last_report["online"] is False
        assert last_report["events"] == report["events"]


def check_traces(gateway: Gateway, events: int) -> None:
    """Every event is in the journey of one batch, and the hops come one after another."""

    def traces() -> list[dict[str, Any]]:
        return [fields for _, fields in read(gateway, BATCHES_STREAM) if fields["stream"] == "events"]

    wait_until(lambda: sum(fields["count"] for fields in traces()) >= events, 20, "the journeys are written")
    next_offset: dict[int, int] = {}
    for fields in traces():
        assert (fields["edge"], fields["bridge"], fields["sampled"]) == ("edge-1", "bridge-a", False)
        assert fields["base_offset"] == next_offset.get(fields["partition"], 0)
        next_offset[fields["partition"]] = fields["base_offset"] + fields["count"]
        assert fields["sent_ms"] > 0
        assert 0 < fields["received_ms"] <= fields["produced_ms"] <= fields["acked_ms"]
    assert sum(next_offset.values()) == events


def check_reports(gateway: Gateway, events: int) -> dict[str, Any]:
    """The bridge counts what it carried."""
    wait_until(
        lambda: last(gateway, BRIDGES_STREAM, "bridge-a").get("events") == events, 20, "the bridge reports everything"
    )
    reports = [fields for key, fields in read(gateway, BRIDGES_STREAM) if key == "bridge-a"]
    report = reports[-1]
    assert report["online"] is True
    assert (report["refused_batches"], report["batches_in_flight"]) == (0, 0)
    assert 0 < report["batches"] <= events
    assert report["size_bytes"] > 0
    assert [fields["events"] for fields in reports] == sorted(fields["events"] for fields in reports)
    busy = [fields for fields in reports if fields["produce_p50_ms"] is not None]
    assert busy, "percentiles of the time in which something was produced"
    assert all(0 < fields["produce_p50_ms"] <= fields["produce_p99_ms"] for fields in busy)
    return report
