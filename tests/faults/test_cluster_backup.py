"""Tests that a running cluster can be backed up node by node, and restored with the commands of
docs/operate/core-backup.md.
"""

import asyncio
import shutil
import threading

import pytest

from tests.faults.cluster_commands import produce, typed
from tests.support.cluster import Cluster
from tidegate import Consumer

pytestmark = pytest.mark.slow


def read(cluster, topic):
    async def run():
        async with Consumer(topic, core=cluster.bootstrap, until_end=True, timeout_s=60) as consumer:
            return [int(event.payload) async for event in consumer]

    return asyncio.run(run())


def test_three_copies_of_three_moments_give_all_that_the_newest_has_and_say_what_they_lack(tmp_path):
    backup = tmp_path / "backup"
    with Cluster(tmp_path) as cluster:
        cluster.start()
        cluster.create_topic("events", 1)
        for node, plan in cluster.plans.items():
            if node == 3:
                cluster.create_topic("late", 1)
                cluster.create_topic("unshared", 3, replicas=1)
                produce(cluster, "late", range(7))
                cluster.wait_in_sync("late", 1)
            produce(cluster, "events", range(100 * node - 100, 100 * node))
            cluster.wait_in_sync("events", 1)
            assert f"node-{node}: " in typed("cluster", "backup", backup, "--data-dir", plan.data_dir)
        produce(cluster, "events", range(1_000, 1_050))
        cluster.kill(1, 2, 3)

        report = typed("cluster", "restore", backup, "--check", code=5).splitlines()
        assert report[0].endswith("gets 207 records from newer copies")
        assert report[1].endswith("gets 107 records from newer copies")
        newest = report[2].removeprefix("node 3: copied ")
        assert f"lacks: records stored after {newest} in events[0], late[0]" in report[3]
        assert any(line.startswith("lacks: all of unshared[") for line in report)
        assert "which node" in typed("cluster", "restore", backup, "--data-dir", tmp_path / "new", code=2)
        for node, plan in cluster.plans.items():
            cluster.wipe(node)
            typed("cluster", "restore", backup, "--node-id", node, "--data-dir", plan.data_dir)
        for node in (1, 2, 3):  # the two old ones are a majority before the newest is there
            cluster.launch(node)
            cluster.wait_listening(node)
        for topic, partitions in (("events", 1), ("late", 1), ("unshared", 3)):
            cluster.wait_serving(topic, partitions, 90)
        produce(cluster, "events", range(300, 310))
        assert read(cluster, "events") == list(range(310))
        assert read(cluster, "late") == list(range(7))


def test_a_node_is_copied_under_load_and_mistakes_change_nothing(tmp_path):
    backup, config = tmp_path / "backup", tmp_path / "core.toml"
    with Cluster(tmp_path, 1) as cluster:
        data_dir = cluster.plans[1].data_dir
        config.write_text(f'data_dir = "{data_dir}"\n')
        cluster.start()
        cluster.create_topic("events", 1)
        produce(cluster, "events", range(500))
        copied = threading.Event()

        def until_copied():
            for number in range(500, 90_000):
                if copied.wait(0.001):
                    return
                yield number

        load = threading.Thread(target=produce, args=(cluster, "events", until_copied()))
        load.start()
        try:
            while len(before := read(cluster, "events")) == 500:
                assert load.is_alive()
            typed("cluster", "backup", backup, "--config", config)
        finally:
            copied.set()
            load.join()
        assert "already exists" in typed("cluster", "backup", backup, "--config", config, code=2)
        assert "not the data directory" in typed("cluster", "backup", backup, "--data-dir", tmp_path / "none", code=2)
        assert "is inside the data" in typed("cluster", "backup", data_dir / "copy", "--config", config, code=2)
        assert "a node runs" in typed("cluster", "restore", backup, "--config", config, "--replace", code=2)
        cluster.stop(1)
        assert "--replace" in typed("cluster", "restore", backup, "--config", config, code=2)
        assert "in all partitions" in typed("cluster", "restore", backup, "--check")

        rotten = shutil.copytree(backup, tmp_path / "rotten")
        for folder in (rotten / "node-1", data_dir):
            (segment,) = folder.glob("events-0/*.log")
            data = bytearray(segment.read_bytes())
            data[65] ^= 1
            segment.write_bytes(data)
        files = sorted(data_dir.rglob("*"))
        assert "is damaged" in typed("cluster", "restore", rotten, "--config", config, "--replace", code=5)
        assert sorted(data_dir.rglob("*")) == files
        assert "is damaged" in typed("cluster", "backup", tmp_path / "second", "--config", config, code=5)
        assert not list((tmp_path / "second").iterdir())

        typed("cluster", "restore", backup, "--config", config, "--replace")
        cluster.start()
        cluster.wait_serving("events", 1)
        after = read(cluster, "events")
        assert after == list(range(max(len(before), len(after))))
        assert (data_dir / "replaced.1" / "events-0" / segment.name).read_bytes() == data
