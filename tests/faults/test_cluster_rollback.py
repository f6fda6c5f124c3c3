"""Tests a node whose disk was rolled back, so that it lacks records that it had acknowledged."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest
from confluent_kafka import Producer

from tests.support.cluster import SERVES_TIMEOUT_S, Cluster
from tests.support.load import QUICK, encode, read_log
from tests.support.waiting import wait_until
from tidegate_wire.records import BatchHeader, iter_batches

TOPIC = "events"
RECORDS = 100

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def write(cluster: Cluster, device: str) -> None:
    errors = []
    producer = Producer({"bootstrap.servers": cluster.addresses(cluster.running()), "enable.idempotence": True} | QUICK)
    for sequence in range(RECORDS):
        producer.produce(TOPIC, encode(device, sequence), on_delivery=lambda error, _: errors.append(error))
    producer.flush(2 * SERVES_TIMEOUT_S)
    assert errors == [None] * RECORDS


def assert_has(cluster: Cluster, *devices: str) -> None:
    log = read_log({"bootstrap.servers": cluster.bootstrap} | QUICK, TOPIC, {0: 0}, SERVES_TIMEOUT_S)
    assert [event[1:] for event in log[0]] == [(device, number) for device in devices for number in range(RECORDS)]


def wait_said(cluster: Cluster, node_id: int, event: str) -> None:
    wait_until(lambda: event in cluster.output(node_id), SERVES_TIMEOUT_S, f"node {node_id} logs {event}")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Nodes 1 and 2 have "new" behind "old", and node 3, which is down, has not; nor has the backup of node 2."""
    with Cluster(tmp_path) as cluster:
        cluster.start()
        cluster.create_topic(TOPIC, 1)
        write(cluster, "old")
        cluster.wait_in_sync(TOPIC, 1)
        cluster.stop(2)
        shutil.copytree(cluster.plans[2].data_dir, tmp_path / "backup")
        cluster.start(2)
        cluster.kill(3)
        write(cluster, "new")
        yield cluster


def put_back(cluster: Cluster) -> None:
    cluster.wipe(2)
    shutil.copytree(cluster.directory / "backup", cluster.plans[2].data_dir)


def test_a_node_from_a_backup_elects_nobody_who_lacks_what_it_had_confirmed(cluster: Cluster) -> None:
    cluster.kill(1, 2)
    put_back(cluster)
    said = len(cluster.output(3))
    cluster.launch(2)
    cluster.launch(3)
    wait_until(
        lambda: "node_cut_off" in cluster.output(3)[said:] or bool(cluster.leaders(TOPIC)),
        2 * SERVES_TIMEOUT_S,
        "the two elect a leader, or give up",
    )
    cluster.start(1)
    write(cluster, "later")
    assert_has(cluster, "old", "new", "later")
    assert "disk_from_the_past" in cluster.output(2)
    assert "disk_from_the_past" not in cluster.output(1) + cluster.output(3)


def test_what_is_lost_to_a_snapshot_that_nobody_could_notice_is_named_and_kept(cluster: Cluster) -> None:
    write(cluster, "newest")  # with these, a follower hears that those before are committed
    cluster.kill(2)
    cluster.stop(1)
    put_back(cluster)
    (cluster.plans[2].data_dir / "seal").unlink()  # a snapshot of the whole machine shows no sign of being one
    cluster.start(2, 3)
    write(cluster, "later")
    cluster.start(1)
    wait_said(cluster, 1, "committed_records_diverged")
    cluster.wait_in_sync(TOPIC, 1)
    kept = [batch for path in cluster.plans[1].data_dir.glob("*.diverged") for batch in iter_batches(path.read_bytes())]
    assert sum(BatchHeader.parse(batch).record_count for batch in kept if b"new" in bytes(batch)) == 2 * RECORDS
    assert_has(cluster, "old", "later")
