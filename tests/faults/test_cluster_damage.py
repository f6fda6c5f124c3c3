"""Nodes as processes, in whose logs a bit flips."""

from contextlib import closing

import confluent_kafka
from confluent_kafka import Producer, TopicPartition

from tests.admin.observe.looking import see, watching
from tests.faults.damage import flip
from tests.support.cluster import Cluster
from tests.support.waiting import wait_until
from tidegate import Consumer


async def test_a_damaged_majority_is_named_in_the_monitor_and_comes_back_as_the_manual_says(tmp_path):
    payloads, damaged = [b"first", b"second", b"third"], (1, 3)
    with Cluster(tmp_path) as cluster:
        cluster.start()
        cluster.create_topic("readings", 1)
        producer = Producer({"bootstrap.servers": cluster.bootstrap, "enable.idempotence": True, "log_level": 0})
        for payload in payloads:
            producer.produce("readings", payload)
            assert producer.flush(60) == 0
        cluster.wait_in_sync("readings", 1)
        cluster.kill(*cluster.node_ids)
        for node in damaged:
            flip(cluster.plans[node].data_dir / "readings-0", b"second")
        cluster.start()
        named = {f"readings[0] on node {node} is damaged and not repaired" for node in damaged}
        async with watching(cluster.bootstrap) as feed:
            await see(feed, lambda picture: named <= {alert.text.partition(":")[0] for alert in picture.alerts})
        cluster.stop(*damaged)
        for node in damaged:
            (cluster.plans[node].data_dir / "readings-0").rename(tmp_path / f"aside-{node}")
        cluster.start(*damaged)
        cluster.wait_in_sync("readings", 1)
        async with Consumer("readings", core=cluster.bootstrap, timeout_s=60) as consumer:
            assert [(await anext(consumer)).payload for _ in payloads] == payloads


def test_a_plain_reader_misses_nothing_of_a_running_leader_with_a_flipped_bit(tmp_path):
    payloads, replicas = [b"first", b"second", b"third"], {"two": 2, "three": 3}
    with Cluster(tmp_path, options=["--scrub-bytes-per-s", "0"]) as cluster:
        cluster.start()
        core = {"bootstrap.servers": cluster.bootstrap, "log_level": 0}
        producer = Producer(core | {"enable.idempotence": True})
        for topic, count in replicas.items():
            cluster.create_topic(topic, 1, count)
            for payload in payloads:
                producer.produce(topic, payload)
                assert producer.flush(60) == 0
        for topic in replicas:
            cluster.wait_preferred(topic)
        hit = [cluster.plans[cluster.leader(topic, 0)].data_dir / f"{topic}-0" for topic in replicas]
        for directory in hit:
            flip(directory, b"second")
        with closing(confluent_kafka.Consumer(core | {"group.id": "g", "enable.auto.commit": False})) as reader:
            reader.assign([TopicPartition(topic, 0, 0) for topic in replicas])
            read = reader.consume(6, 60)
        for topic in replicas:
            assert [one.value() for one in read if one.topic() == topic] == payloads
        wait_until(lambda: all(holds(directory, b"second") for directory in hit), 60, "the copies are whole again")


def holds(directory, payload):
    try:
        return any(payload in path.read_bytes() for path in directory.glob("*.log"))
    except FileNotFoundError:  # it is set aside just now
        return False
