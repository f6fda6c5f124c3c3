"""A server whose data is gone says so, and its backups survive that."""

import json
import shutil

import pytest

from tests.support.server import Machine
from tidegate_admin.trust.ca.inventory import Inventory

pytestmark = pytest.mark.slow

SERVICES = ["tidegate-bridge", "tidegate-core"]
GONE = "the core's data is gone"


@pytest.fixture
def server(tmp_path):
    with Machine(tmp_path / "server") as server:
        server.must(*server.server_install())
        yield server


def data_of(server):
    return server.root / "var/lib/tidegate/core"


def cluster_of(server):
    return json.loads((data_of(server) / "meta.json").read_text())["cluster_id"]


def test_every_command_names_the_loss_and_a_new_cluster_never_prunes_the_old_ones_backups(server, tmp_path):
    folder, old = tmp_path / "backups", cluster_of(server)
    server.token("plant-1")
    server.must("server", "backup", folder, "--keep=1")
    (good,) = folder.glob("*Z")
    assert "leave out --new-cluster" in server.run("server", "install", "--new-cluster").stderr
    server.kill()
    shutil.rmtree(data_of(server))

    commands = (["status"], ["doctor"], ["doctor", "core"], ["server", "install"], ["server", "backup", folder])
    for words in commands:
        done = server.run(*words)
        said = done.stdout + done.stderr
        assert (bool(done.returncode), GONE in said, "server restore" in said) == (True, True, True), said
        assert "site sync" not in said
    assert not data_of(server).exists(), "nothing is written where the disk belongs"

    server.must("server", "install", "--new-cluster")
    assert cluster_of(server) != old
    for _ in range(2):
        said = server.must("server", "backup", folder, "--keep=1").stderr
        assert ("verified" in said, f"the newest is {good.name}" in said) == (False, True), said
    assert (good.exists(), len(list(folder.glob("*Z")))) == (True, 2)

    elsewhere = Machine(tmp_path / "elsewhere", systemd=False).run("server", "restore", folder)
    assert ("2 clusters" in elsewhere.stderr, f"{good} (cluster {old}" in elsewhere.stderr) == (True, True)
    assert f"{good} is a backup of another cluster" in server.must("server", "restore", folder, "--check").stderr
    server.must("server", "restore", good, "--replace")
    assert cluster_of(server) == old


def test_the_old_clusters_backup_undoes_no_change_that_was_made_on_a_new_cluster(server, tmp_path):
    old = cluster_of(server)
    server.token("plant-1", "--label", "region=north")
    server.must("server", "backup", tmp_path / "backups")
    server.kill()
    shutil.rmtree(data_of(server))
    server.must("server", "install", "--new-cluster")
    server.must("site", "label", "plant-1", "region=south")
    server.must("server", "restore", tmp_path / "backups", "--replace", "--wait=0")
    assert (cluster_of(server), Inventory(server.etc / "pki").sites()["plant-1"]["region"]) == (old, "south")


@pytest.mark.long
@pytest.mark.parametrize("lost", ["core", "core/__cluster_metadata-0", ""])
def test_a_restore_over_lost_data_keeps_the_newer_settings(server, tmp_path, lost):
    old = cluster_of(server)
    server.must("server", "backup", tmp_path / "backups")
    server.kill()
    (config := server.etc / "core.toml").write_text(changed := config.read_text() + "groups_max = 77\n")
    shutil.rmtree(data_of(server).parent / lost)
    server.must("server", "restore", tmp_path / "backups")
    assert (cluster_of(server), config.read_text(), server.services()) == (old, changed, SERVICES)


@pytest.mark.long
def test_the_loss_of_all_state_is_named_too(server):
    server.kill()
    shutil.rmtree(server.root / "var/lib/tidegate")
    for words in (["status"], ["server", "install"], ["core", "--config", server.etc / "core.toml"]):
        assert GONE in server.run(*words).stderr, words
    server.must("server", "install", "--new-cluster")
