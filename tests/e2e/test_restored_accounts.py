"""Accounts, readers and joins from after a backup outlive a restore, with real services."""

import json
import os
import shutil
import subprocess

import pytest

from tests.e2e.servers import TWO_STREAMS, add_server, lose
from tests.support.gateway import Gateway
from tests.support.server import PATIENCE_S
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(900)]


def wait_for_status(server, text):
    wait_until(lambda: text in server.run("status").stdout, PATIENCE_S, f"status shows {text!r}")


def test_a_site_keeps_its_newer_accounts_until_they_are_adopted(tmp_path):
    with Gateway(tmp_path) as gateway:
        gateway.install(TWO_STREAMS)
        server, plant = gateway.server, gateway.machine("plant")
        plant.must(*plant.edge_join(server.token("plant")))
        wait_for_status(server, "1 of 1 online")
        filters = [f"--publish=a/{'long' * 50}/{number}" for number in range(50)]  # an export then has several pages
        passwords = {name: server.must("device", "add", f"plant/{name}").stdout.strip() for name in ("old", "kept")}
        server.must("server", "backup", tmp_path / "usb")
        (tmp_path / "usb").rename(tmp_path / "unplugged")
        for name in ("new", "other"):
            passwords[name] = server.must("device", "add", f"plant/{name}", "--publish=x", *filters).stdout.strip()
        server.must("device", "remove", "plant/old")
        lose(server)
        server.must("server", "restore", tmp_path / "unplugged")

        wait_for_status(server, "tidegate device adopt plant")
        for words in (("sync", "plant"), ("acl", "plant/old", "--all-topics")):
            refused = server.run("device", *words)
            assert (refused.returncode, "may be newer" in refused.stdout + refused.stderr) == (4, True)
        passwords["later"] = server.must("device", "add", "plant/later").stdout.strip()
        assert server.run("device", "sync").returncode == 4
        assert server.must("device", "adopt", "plant").stdout.splitlines() == [
            "plant/new: added",
            "plant/other: added",
            "plant/old: removed",
        ]
        server.must("device", "sync")
        assert [name for name, password in passwords.items() if not plant.admits(name, password)] == ["old"]

        saved = shutil.copy(file := gateway.pki / "accounts/plant.json", tmp_path)
        server.must("device", "remove", "plant/later")
        shutil.copy(saved, file)
        assert server.run("device", "sync").returncode == 4
        server.must("device", "sync", "--overwrite")
        assert plant.admits("later", passwords["later"])


def test_a_site_whose_join_no_backup_has_follows_a_rotation_after_the_restore(tmp_path):
    with Gateway(tmp_path) as gateway:
        gateway.install(TWO_STREAMS)
        server, plant = gateway.server, gateway.machine("plant")
        server.must("server", "backup", tmp_path / "backups")
        plant.must(*plant.edge_join(server.token("plant")))
        lose(server)
        server.must("server", "restore", tmp_path / "backups")
        wait_for_status(server, "1 of 1 online")
        assert json.loads(server.must("site", "list", "--json").stdout)["plant"] == "joined"
        server.must("pki", "rotate")
        server.must("pki", "rotate", "--retire", "--yes")
        wait_until(lambda: server.run("site", "logs", "plant").returncode == 0, PATIENCE_S, "the site answers")

        lose(server)  # the backup itself is from before the rotation
        server.must("server", "restore", tmp_path / "backups")
        wait_until(lambda: server.run("site", "logs", "plant").returncode == 0, PATIENCE_S, "the site answers")


def test_a_rotation_waits_for_a_site_of_which_no_backup_has_the_token(tmp_path):
    with Gateway(tmp_path) as gateway:
        gateway.install(TWO_STREAMS)
        server, plant = gateway.server, gateway.machine("plant")
        server.must("server", "backup", tmp_path / "usb")
        (tmp_path / "usb").rename(tmp_path / "unplugged")
        plant.must(*plant.edge_join(server.token("plant")))
        lose(server)
        server.must("server", "restore", tmp_path / "unplugged")
        wait_for_status(server, "1 of 1 online")
        assert "site sync --keep SITE" in server.must("site", "list").stderr
        server.must("pki", "rotate")
        wait_until(lambda: "lost the join of plant" in server.must("site", "list").stderr, PATIENCE_S, "it is back")
        assert server.run("pki", "rotate", "--retire", "--yes").returncode == 4
        assert "no site named plnat" in server.run("site", "sync", "--keep=plnat").stderr
        server.must("site", "sync", "--keep=plant")
        server.must("pki", "rotate", "--retire", "--yes")
        wait_until(lambda: server.run("site", "logs", "plant").returncode == 0, PATIENCE_S, "the site answers")


def test_a_restored_cluster_has_the_readers_and_streams_that_any_of_its_nodes_knew(tmp_path):
    with Gateway(tmp_path) as gateway:
        gateway.install(TWO_STREAMS)
        server, *others = machines = [gateway.server, *map(gateway.machine, ("core-2", "core-3"))]
        for node in others:
            add_server(gateway, node, "node")
        server.must("reader", "add", "contractor", "--stream=events")
        for machine in machines:
            machine.must("cluster", "backup", tmp_path / "copies", "--config", machine.etc / "core.toml")
        server.must("reader", "remove", "contractor")
        server.must("stream", "create", "later", "--partitions=2")
        server.must("reader", "add", "auditor", "--stream=later")
        for machine in machines:
            machine.kill()
            shutil.rmtree(machine.root / "var/lib/tidegate/core")
            machine.must("cluster", "restore", tmp_path / "copies", "--config", machine.etc / "core.toml")
        start_all(machines)
        readers = server.must("reader", "list").stdout
        assert ("auditor" in readers, "contractor" in readers) == (True, False)
        assert "later" in server.must("stream", "list").stdout


def test_the_leaders_of_a_restored_cluster_get_the_records_that_only_one_server_has_kept(tmp_path):
    with Gateway(tmp_path) as gateway:
        gateway.install(TWO_STREAMS)
        server, *others = machines = [gateway.server, *map(gateway.machine, ("core-2", "core-3"))]
        for node in others:
            add_server(gateway, node, "node")
        server.must("mapping", "set", "removed/#", "--keep=a")
        for number, machine in enumerate(machines):
            machine.must("server", "backup", tmp_path / f"backups-{number}")
        server.must("mapping", "remove", "removed/#")
        server.must("mapping", "set", "added/#", "--keep=a")
        server.must("alarms", "mute", "plant", "--until=2h", "--force")
        server.must("server", "backup-changes")
        for machine in machines:
            lose(machine)
        for number, machine in enumerate(machines):
            (booted := machine.root / "run/systemd/system").rmdir()
            machine.must("server", "restore", tmp_path / f"backups-{number}")
            booted.mkdir()
        start_all(machines)
        mappings = server.must("mapping", "list").stdout
        assert ("added/#" in mappings, "removed/#" in mappings) == (True, False)
        assert "plant" in server.must("alarms", "mutes").stdout


def start_all(machines):
    """A node is ready only once the others run."""
    command = ["start", "tidegate-core"]
    starts = [subprocess.Popen([one.systemctl, *command], env=os.environ | one.env) for one in machines]
    assert [one.wait(PATIENCE_S) for one in starts] == [0] * len(machines)
