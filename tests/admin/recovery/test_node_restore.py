"""A restore of a real node applies the refusals that protect a cluster's data, and undoes a rollback."""

import shutil
import socket

import pytest

from tests.support.server import Machine, systemctl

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


def test_a_reader_stays_removed_although_the_rolled_back_node_has_changed_its_users_later(tmp_path):
    with Machine(tmp_path / "server") as server:
        server.must(*server.server_install())
        server.must("reader", "add", "removed", "--stream", "events")
        server.must("server", "backup", folder := tmp_path / "backups")

        def copy_disk(source, target):
            server.kill()
            for part in ("etc", "var"):
                shutil.rmtree(target / part, ignore_errors=True)
                shutil.copytree(source / part, target / part, symlinks=True)
            systemctl(server, "start", "core", "bridge")

        copy_disk(server.root, snapshot := tmp_path / "snapshot")
        server.must("reader", "remove", "removed")
        copy_disk(snapshot, server.root)
        assert "probably rolled back" in server.must("reader", "add", "later", "--stream", "events").stderr
        assert "removed" in server.must("user", "list").stdout

        server.must("server", "restore", folder, "--replace")
        assert "removed" not in server.must("user", "list").stdout
