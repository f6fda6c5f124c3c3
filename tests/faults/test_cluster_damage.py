"""Nodes as processes, of which two come back from a power cut with a flipped bit."""

from __future__ import annotations

from confluent_kafka import Producer

from tests.faults.test_damage_of_one_node import flip
from tests.support.cluster import Cluster
from tests.tui.feed.looking import see, watching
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
        cluster.wait_in_step("readings", 1)
        cluster.kill(*cluster.node_ids)
        for node in damaged:
            flip(cluster.plans[node].data_dir / "readings-0", b"second")
        cluster.start()
        named = {f"readings[0] on node {node} is damaged and not mended" for node in damaged}
        async with watching(cluster.bootstrap) as feed:
            await see(feed, lambda picture: named <= {alert.text.partition(":")[0] for alert in picture.alerts})
        cluster.stop(*damaged)
        for node in damaged:
            (cluster.plans[node].data_dir / "readings-0").rename(tmp_path / f"aside-{node}")
        cluster.start(*damaged)
        cluster.wait_in_step("readings", 1)
        async with Consumer("readings", core=cluster.bootstrap, timeout_s=60) as consumer:
            assert [(await anext(consumer)).payload for _ in payloads] == payloads
