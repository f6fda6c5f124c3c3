"""A restore of a real node applies the refusals that protect a cluster's data."""

import shutil
import socket

import pytest

from tests.support.server import Machine

pytestmark = pytest.mark.slow


def test_a_node_needs_no_replace_once_its_data_is_gone_but_founds_no_second_cluster(tmp_path):
    with Machine(tmp_path / "server") as server, socket.socket() as second, socket.socket() as third:
        server.must(*server.server_install())
        server.must("server", "backup", folder := tmp_path / "backups")
        server.kill()
        shutil.rmtree(server.root / "run/systemd")  # the services need not start again
        assert "already has a gateway's files" in server.run("server", "restore", folder).stderr

        shutil.rmtree(data_dir := server.root / "var/lib/tidegate/core")
        for node in (second, third):
            node.bind(("127.0.0.1", 0))  # it refuses connections
        addresses = (f"127.0.0.1:{node.getsockname()[1]}" for node in (second, third))
        (next(folder.glob("*Z")) / "later-nodes").write_text(" ".join(addresses))
        assert "would become a second cluster" in server.run("server", "restore", folder).stderr
        assert not (data_dir / "meta.json").exists()
        server.must("server", "restore", folder, "--without-later-nodes")
        assert (data_dir / "meta.json").exists()
