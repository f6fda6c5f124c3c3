"""A package restarts a core node only when the cluster can spare it. tests/machines/ runs whole upgrades."""

import asyncio

import pytest

from tests.support.cluster import Cluster
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.install.upgrade import wait_until_spare


@pytest.mark.slow
def test_a_node_is_needed_until_another_node_is_back(tmp_path):
    with Cluster(tmp_path) as cluster:
        node = ServerLayout(tmp_path).installation("core")
        node.config.parent.mkdir(parents=True)
        node.config.write_text(node.settings_with({"listen": cluster.addresses([1])}, {}))
        cluster.start()
        cluster.stop(3)
        assert asyncio.run(wait_until_spare(node, timeout_s=3))
        cluster.start(3)
        assert asyncio.run(wait_until_spare(node)) is None
