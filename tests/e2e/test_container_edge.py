"""An edge runs with its image's variables and a folder as its volume, and joins a real gateway."""

import json
import os
import shlex
import socket
import subprocess
import sys
from contextlib import contextmanager

import pytest
from paho.mqtt import publish

from tests.support.commits import V0_6_0
from tests.support.markdown import manual, programs_of
from tests.support.ports import free_port
from tests.support.server import PATIENCE_S, Machine
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


class Container(Machine):
    def __init__(self, directory):
        super().__init__(directory, systemd=False)
        self.mounted, self.log = directory / "edge.toml", directory / "edge.log"
        self.mounted.write_text(
            f'listen = "127.0.0.1:{self.ports["devices"]}"\nmetrics_listen = "127.0.0.1:0"\n'
            f'data_dir = "{self.root}/edge"\nallow_volatile_storage = true\n'
        )
        self.env |= {"TIDEGATE_CONTAINER": "yes", "TIDEGATE_EDGE_CONFIG": str(self.mounted)}

    def start(self, flags, variables, source=None):
        environment = self.env | {f"TIDEGATE_{name}": str(value) for name, value in variables.items()}
        environment |= {"PYTHONPATH": source} if source else {}
        with self.log.open("w") as log:
            command = [sys.executable, "-m", "tidegate", "edge", *flags]
            self.process = subprocess.Popen(command, env=environment, stdout=log, stderr=log)

    @contextmanager
    def running(self, *flags, source=None, **variables):
        self.start(flags, variables, source)
        try:
            yield
            self.process.terminate()
            assert self.process.wait(30) == 0, self.log.read_text()
        finally:
            self.process.kill()
            self.process.wait()

    def refusal(self, **variables):
        self.start((), variables)
        try:
            assert self.process.wait(PATIENCE_S) != 0
        finally:
            self.process.kill()
        return self.log.read_text()

    def logs(self, text, times=1):
        def is_logged():
            return self.log.read_text().count(text) >= times

        wait_until(lambda: is_logged() or self.process.poll() is not None, PATIENCE_S, text)
        assert is_logged(), self.log.read_text()


def send(site, topic):
    publish.single(topic, "21.5", qos=1, hostname="127.0.0.1", port=site.ports["devices"])


def events(server, stream, count):
    return server.must("tail", stream, "--from", "earliest", "--count", count).stdout


def is_online(server, site):
    sites = json.loads(server.run("status", "--json").stdout)["sites"]
    return any((one["name"], one["state"]) == (site, "online") for one in sites)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Machine(tmp_path_factory.mktemp("server")) as server:
        server.must(*server.server_install())
        yield server


def test_a_volume_keeps_its_backlog_and_its_site_whatever_token_it_gets(server, tmp_path):
    edge, other = Container(tmp_path / "mill"), server.token("other")
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        edge.running("--id=mill", f"--uplink=mqtt://127.0.0.1:{silent.getsockname()[1]}"),
    ):
        edge.logs("edge.ready")
        send(edge, "before/joining")
    assert "the volume has the data of mill, which is kept" in edge.refusal(TOKEN=other)

    added = server.must("site", "add", "mill")
    with edge.running(TOKEN=added.stdout + added.stderr):
        edge.logs("uplink.producer_taken")  # the handshake has created the stream, for which `tail` does not wait
        edge.logs("devices need no password")
        assert "before/joining" in events(server, "events", 1)
        wait_until(lambda: is_online(server, "mill"), PATIENCE_S, "the site is online, so a command waits for it")
        upgrade = server.run("site", "upgrade", "99.0.0", "mill")
        assert "it runs in a container" in upgrade.stdout + upgrade.stderr
    assert "tidegate site replace mill" in Container(tmp_path / "empty").refusal(TOKEN=added.stdout)
    with edge.running(TOKEN=other):
        edge.logs("the edge runs as mill, as before")
        edge.logs("uplink.connected")
    assert "events of mill" in edge.must("edge", "backup", tmp_path / "mill.db").stderr

    replaced = server.must("site", "replace", "mill")
    assert "add `--set allow_anonymous=true` to the line below" in replaced.stderr
    replacement = replaced.stdout
    subprocess.run([server.systemctl, "stop", "tidegate-bridge.service"], env=server.env, check=True)
    with edge.running(TOKEN=replacement):
        try:
            edge.logs("edge.ready")
            send(edge, "while/revoked")
        finally:
            subprocess.run([server.systemctl, "restart", "tidegate-bridge.service"], env=server.env, check=True)
        edge.logs("mill has joined")
        edge.logs("edge.ready", times=2)  # it restarts after the join, and may connect with the new certificate first
        edge.logs("uplink.connected")
        assert "while/revoked" in events(server, "events", 2)


def test_a_reusable_token_needs_a_name_and_waits_for_approval_across_a_restart(server, tmp_path):
    edge, file = Container(tmp_path), tmp_path / "token"
    file.write_text(server.must("site", "token", "--approve").stdout + "default_stream = weir\n")
    assert "set the variable TIDEGATE_SITE" in edge.refusal(TOKEN_FILE=file)
    with edge.running(TOKEN_FILE=file, SITE="weir"):
        edge.logs("weir waits for approval")
    server.must("site", "approve", "weir")
    with edge.running(TOKEN_FILE=file, SITE="weir"):
        edge.logs("uplink.connected")
        assert "this container's edge listens on it" in edge.run("doctor", "edge").stdout
    file.unlink()
    with edge.running(TOKEN_FILE=file):
        edge.logs("uplink.connected")

    edge.mounted.write_text(edge.mounted.read_text() + 'default_stream = "overridden"\nclient_id_prefix = "later"\n')
    explained = edge.must("config", "explain", "edge", "--json").stdout
    assert ('"later"' in explained, '"overridden"' in explained) == (True, False)


def test_a_site_whose_device_was_added_first_is_never_open_and_sends_its_first_event(server, tmp_path):
    token = server.token("plant-1")
    password = server.must("device", "add", "plant-1/pump").stdout.strip()
    with Machine(tmp_path) as plant:
        printed = plant.must(*plant.edge_join(token), "--set=default_stream=plant-1").stderr
        assert "devices need a user name and a password" in printed
        assert f"`sudo tidegate edge install --set listen=0.0.0.0:{plant.ports['devices']}`" in printed
        assert "the first event has arrived in the core" in printed
        assert '{"edge": "plant-1"}' in events(server, "plant-1", 1)
        assert not plant.admits()
        server.must("device", "sync", "plant-1")
        assert plant.admits("pump", password)


def test_a_new_site_without_an_account_refuses_devices_and_says_what_to_do(server, tmp_path):
    with Machine(tmp_path) as plant:
        options = f"--set=listen=0.0.0.0:{plant.ports['devices']}", "--set=default_stream=plant-2"
        printed = plant.must(*plant.edge_join(server.token("plant-2")), *options).stderr
        assert "the edge has no account yet: run `tidegate device add plant-2/NAME` on the server" in printed
        assert "`sudo tidegate edge install --set allow_anonymous=true`" in printed
        assert "the first event has arrived in the core" in printed
        assert not plant.admits()
        password = server.must("device", "add", "plant-2/pump").stdout.strip()
        assert (plant.admits("pump", password), plant.admits()) == (True, False)


def test_an_open_container_stays_open_after_its_upgrade_and_status_lists_it_until_its_first_account(server, tmp_path):
    def status():
        return " ".join(server.run("status", "--all").stdout.split())

    edge, listed = Container(tmp_path), "lock: it admits clients without a login"
    listen = f"--listen=0.0.0.0:{edge.ports['devices']}"
    with edge.running(listen, TOKEN=server.token("lock"), source=V0_6_0.python_path()):
        edge.logs("uplink.connected")
        assert edge.admits("anybody", "anything")
    with edge.running(listen):
        wait_until(lambda: listed in status(), PATIENCE_S, "status lists the site")
        assert (edge.admits(), edge.admits("anybody", "anything")) == (True, True)
        password = server.must("device", "add", "lock/pump").stdout.strip()
        assert (edge.admits("pump", password), edge.admits()) == (True, False)
        wait_until(lambda: is_online(server, "lock") and listed not in status(), PATIENCE_S, "the site is closed")


def test_a_customers_reader_gets_only_their_own_sites_as_the_manual_shows(server, tmp_path):
    def tail(stream):
        return server.run("tail", stream, "--client-properties=acme.properties", "--from=earliest", "--count=1")

    page = manual("data/customer-streams")
    (server.home / "fleet.toml").write_text(programs_of(page, "toml")[0].replace(', "plant-8"', ""))
    apply, *grants = (shlex.split(line)[2:] for line in programs_of(page, "sh")[0].splitlines())
    with Machine(tmp_path / "own") as own, Machine(tmp_path / "other") as other:
        own.must(*own.edge_join(server.token("plant-7")))
        other.must(*other.edge_join(server.token("dairy")), "--set=default_stream=acme-foods.events")
        for command in ([*apply, "--hold=1s"], *grants, ["mapping", "set", "dairy/#", "--source=id"]):
            server.must(*command)
        send(own, "freezers/1")
        wait_until(lambda: "freezers/1" in tail("acme.events").stdout, PATIENCE_S, "the customer has the reading")
    server.follow(page)
    for stream in ("acme-foods.events", "tidegate.edges", "tidegate.mappings"):
        refused = tail(stream)
        assert (refused.stdout, "does not allow" in refused.stderr) == ("", True), stream


@pytest.mark.skipif(os.geteuid() != 0, reason="a bind mount needs root")
def test_a_new_edge_refuses_an_anonymous_volume_and_one_that_lives_there_keeps_running(server, tmp_path):
    edge, token = Container(tmp_path), server.token("shed")
    (source := tmp_path / (64 * "a") / "_data").mkdir(parents=True)
    edge.root.mkdir(exist_ok=True)
    edge.mounted.write_text(edge.mounted.read_text().replace("allow_volatile_storage = true\n", ""))
    subprocess.run(["mount", "--bind", source, edge.root], check=True)
    try:
        by_hand = {"EDGE_ID": "shed", "EDGE_UPLINK": f"mqtt://127.0.0.1:{free_port()}"}
        for variables in ({"TOKEN": token}, by_hand):
            assert f"mount a named volume, as in `-v edge:{edge.root}`" in edge.refusal(**variables)
            assert list(source.iterdir()) == []
        with edge.running(**by_hand, source=V0_6_0.python_path()):
            edge.logs("edge.ready")
        with edge.running(**by_hand):
            edge.logs("edge.ready")
        with edge.running(TOKEN=token):
            edge.logs("uplink.connected")
    finally:
        subprocess.run(["umount", edge.root], check=True)
