"""Tests that clients detect a frozen leader, which closes no socket, by asking the other nodes."""

import asyncio
from random import Random

import pytest

from tests.cli.commands.tidegate import tidegate
from tests.core.server.harness import batch_of
from tests.support.cluster import Cluster
from tidegate_bridge.errors import CoreUnreachable
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_runtime.address import Address


@pytest.mark.slow
def test_a_bridge_leaves_a_frozen_leader_and_the_operator_is_told_of_it(tmp_path, monkeypatch):
    monkeypatch.setenv("TIDEGATE_CORE_WATCHDOG", "false")

    async def freeze_the_leader():
        client = KafkaClient(Address.parse_list(cluster.bootstrap), request_timeout_ms=60_000, chance=Random(1).random)
        try:
            connection = await client.leader("events", 0)
            (node,) = (node for node in cluster.running() if cluster.addresses([node]) == str(connection.address))
            cluster.freeze(node)
            with pytest.raises(CoreUnreachable, match="another node leads"):
                await connection.produce("events", 0, batch_of(b"one"), 60_000)
            return node
        finally:
            await client.close()

    with Cluster(tmp_path) as cluster:
        cluster.start()
        cluster.create_topic("events", 1)
        cluster.wait_in_sync("events", 1)
        frozen = asyncio.run(freeze_the_leader())
        described = tidegate("server", "quorum", "describe", "--core", cluster.bootstrap, timeout_s=60)
        silent = [int(line.split()[0]) for line in described.stdout.splitlines() if line.endswith("does not answer")]
        assert silent == [frozen], described
