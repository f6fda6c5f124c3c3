"""Upgrades a gateway of 0.6.0 as docs/operate/upgrade.md describes, while a device publishes."""

import asyncio
import itertools
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import version

import pytest
from typer.testing import CliRunner

from tests.support.cluster import Cluster
from tests.support.commits import V0_6_0, parts_of
from tests.support.device import Device
from tests.support.gateway import Gateway
from tests.support.waiting import wait_until
from tidegate import Consumer
from tidegate_cli.commands import make_app

PATIENCE_S = 90


def typed(cluster, *words):
    return CliRunner().invoke(make_app(called=words), [*words, "--core", cluster.bootstrap], catch_exceptions=False)


def told_versions(cluster):
    rows = map(json.loads, typed(cluster, "version", "--all", "--json").stdout.splitlines())
    return [row["version"] for row in rows if (row["part"], row["state"]) == ("node", "online")]


def read(cluster):
    async def run():
        async with Consumer("events", core=cluster.bootstrap, until_end=True, timeout_s=PATIENCE_S) as consumer:
            return [(event.offset, event.sequence, int(event.payload)) async for event in consumer]

    return asyncio.run(run())


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_every_event_is_there_once_and_keeps_its_offset_through_each_step(tmp_path):
    today, numbers, done, seen = version("tidegate"), itertools.count(1), threading.Event(), []
    options = {"edge": ["--reconnect-delay-s-max", "0.2"], "bridge": ["--stream-partitions", "1"]}
    gateway = Gateway(tmp_path, options=options)

    def publish():
        while not done.wait(0.1):
            device.publish_acknowledged([b"%d" % next(numbers)])

    def goes_on():
        wait_until(lambda: typed(cluster, "cluster", "health").exit_code == 0, PATIENCE_S, "the cluster is healthy")
        now = read(cluster)
        assert now[: len(seen)] == seen
        seen[:] = now
        wait_until(lambda: len(read(cluster)) > len(seen), PATIENCE_S, "events arrive")

    with Cluster(tmp_path) as cluster, gateway, Device(gateway.ports["edge"], "pump-7") as device:
        gateway.ports["core"] = cluster.plans[1].address.port
        with parts_of(V0_6_0.python_path()):
            cluster.start()
            cluster.create_topic("events", 1)
            gateway.start("bridge", "edge")
        device.connect()
        with ThreadPoolExecutor(1) as pool:
            publishing = pool.submit(publish)
            try:
                goes_on()
                for node in cluster.node_ids:
                    cluster.stop(node)
                    cluster.start(node)
                    goes_on()
                    mixed = [today] * node + [V0_6_0.version] * (3 - node)
                    wait_until(lambda mixed=mixed: told_versions(cluster) == mixed, PATIENCE_S, f"nodes run {mixed}")
                gateway.stop("bridge")
                gateway.start("bridge")
                goes_on()
            finally:
                done.set()
            publishing.result()
        gateway.stop("edge")
        gateway.start("edge")
        device.connect()
        device.publish_acknowledged([b"%d" % (last := next(numbers))])
        wait_until(lambda: read(cluster)[-1][2] == last, PATIENCE_S, "the last event arrives")
        assert [event[1:] for event in read(cluster)] == [(number, number) for number in range(1, last + 1)]
        summary = f"3 nodes, 1 bridge, 1 edge: all run {today}\n"
        wait_until(lambda: typed(cluster, "version", "--all").stdout.endswith(summary), PATIENCE_S, summary)
