"""Tests `server add` and `server join` with real services: mistakes, and a grown cluster that loses its first node."""

import json
import select
import shutil
import socket
from contextlib import ExitStack

import pytest
from paho.mqtt import publish

from tests.e2e.servers import TWO_STREAMS, add_server, added, free_settings, health, joined
from tests.support.gateway import Gateway
from tests.support.processes import TidegatePart
from tests.support.server import PATIENCE_S, Machine
from tests.support.waiting import wait_until
from tidegate_admin.fleet.sites.registry import SiteRegistry
from tidegate_admin.install.server import join
from tidegate_admin.install.server.invitation import invite
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.trust.enrolment import enrol
from tidegate_admin.trust.server.token import ServerToken
from tidegate_runtime.enrolment.signing import pem, read_key, read_pem
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError, UnreachableError
from tidegate_wire.records import read_fetched_records

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def invitation(gateway, hours=1, host="127.0.0.1"):
    """Return a node's token for which no signer waits."""
    return invite(gateway.pki, "node", [host], hours=hours).text


def refusal(directory, token, role="node", **given):
    """Try to join in this process. It has to fail, and to leave the machine empty."""
    machine = Machine(directory, systemd=False)
    with pytest.raises(TidegateError) as caught:  # noqa: PT012 # either line may refuse
        joining = join.Joining(ServerLayout(machine.root), ServerToken.parse(token))
        joining.install(free_settings(machine, role) | given, None)
    assert list(machine.root.iterdir()) == []
    assert caught.value.hint
    return caught.value


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    with Gateway(tmp_path_factory.mktemp("growth")) as gateway:
        yield gateway.install(TWO_STREAMS)


def test_a_token_with_a_changed_signature_is_refused(gateway, tmp_path):
    body, signature, secret = invitation(gateway).split(".")
    assert "signature is wrong" in str(refusal(tmp_path, f"{body}.{signature[::-1]}.{secret}"))


def test_an_expired_token_is_refused(gateway, tmp_path):
    error = refusal(tmp_path, invitation(gateway, hours=-1))
    assert ("the token expired" in str(error), "server add" in error.hint) == (True, True)


def test_a_token_whose_signer_is_gone_is_explained(gateway, tmp_path, monkeypatch):
    monkeypatch.setattr(join, "SIGNER_TIMEOUT_S", 0.3)
    error = refusal(tmp_path, invitation(gateway))
    assert (type(error), "has not signed" in str(error)) == (UnreachableError, True)


def test_a_host_name_that_does_not_resolve_is_named_on_both_machines(gateway, tmp_path, monkeypatch):
    token, resolve = invitation(gateway, host="127.0.0.9"), socket.getaddrinfo

    def resolve_others(host, *more, **options):
        if host in ("127.0.0.9", "core-2.example"):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return resolve(host, *more, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve_others)
    assert "127.0.0.9 does not resolve" in str(refusal(tmp_path, token))
    with pytest.raises(ConfigError, match=r"core-2\.example does not resolve"):
        invitation(gateway, host="core-2.example")
    (gateway.pki / "servers" / ServerToken.parse(token).statement.name).unlink()


def test_a_node_that_the_gateway_cannot_reach_does_not_join(gateway, tmp_path):
    with socket.create_server(("127.0.0.2", 0)) as free:
        elsewhere = f"127.0.0.2:{free.getsockname()[1]}"
    assert "can't connect to 127.0.0.1" in str(refusal(tmp_path, invitation(gateway), listen=elsewhere))


def test_a_node_asks_for_the_readers_port_of_its_gateway(gateway, tmp_path):
    machine = Machine(tmp_path, systemd=False)
    options = (f"--set={name}={one}" for name, one in free_settings(machine, "node").items() if name != "listeners")
    done = machine.run("server", "join", invitation(gateway), *options)
    assert f"port {gateway.server.ports['readers']}, which is in use" in done.stderr


def test_a_bridge_joins_without_a_copied_key_and_its_token_works_once(gateway, tmp_path):
    token, signer = added(gateway.server, gateway, "bridge")
    taken = f"127.0.0.1:{gateway.server.ports['uplink']}"
    error = refusal(tmp_path / "busy", token, "bridge", listen=taken)
    assert (type(error), "which is in use" in str(error)) == (RefusedError, True)

    machine = gateway.machine("bridge-2")
    assert "bridge-2 has joined" in joined(machine, "bridge", token)
    assert select.select([signer], [], [], PATIENCE_S)[0]
    assert "already used" in str(refusal(tmp_path / "second", token, "bridge"))

    (key,) = (name for name, content in machine.installed().items() if b"PRIVATE KEY" in (content or b""))
    own = read_key(machine.root / key)
    assert own.public_key() == read_pem(gateway.pki / "bridge-2.crt")[0].public_key()
    assert not any(pem(own) in (content or b"") for content in gateway.server.installed().values())
    assert "alarms" in (machine.etc / "bridge.toml").read_text()

    registry = SiteRegistry(gateway.pki, bridges=[f"127.0.0.1:{machine.ports['join']}"])
    enrol(registry.token("plant-1", hosts=(), hours=1), tmp_path / "plant-1")
    registry.revoke("plant-1", remove=False, force=False)
    assert registry.states() == {"plant-1": "revoked"}


def test_three_nodes_survive_a_new_disk_in_the_first_and_a_bridge_starts_without_it(gateway):
    server, (second, third) = gateway.server, map(gateway.machine, ("core-2", "core-3"))
    assert "add a third one now" in add_server(gateway, second, "node")
    assert [one["votes"] for one in health(gateway.server)["nodes"]] == [True, False]
    token = added(gateway.server, gateway, "node")[0]
    for _ in range(2):  # the command can be repeated
        assert "3 nodes and 3 voters, and every partition has three replicas" in joined(third, "node", token)

    state = server.root / "var/lib/tidegate"
    for file in (state / "core-tls/voters.json", state / "bridge/core-nodes.json"):
        wait_until(lambda file=file: len(json.loads(file.read_text())["addresses"]) == 3, PATIENCE_S, file.name)
    server.must("core", "uninstall")
    server.must("bridge", "install")
    first_bridge = SiteRegistry(gateway.pki, bridges=[f"localhost:{server.ports['join']}"])
    assert "core-2" not in first_bridge.states()  # it answers only once it has read the core

    shutil.rmtree(state / "core")
    server.must("core", "install")
    wait_until(lambda: health(gateway.server)["problems"] == [], PATIENCE_S, "the cluster is healthy")
    report = health(gateway.server)
    assert (report["fragile"], [one["votes"] for one in report["nodes"]]) == (0, [True, True, True])
    assert (server.root / "tidegate-core.log").read_text().count("cluster_founded") == 1


@pytest.mark.long
def test_an_added_bridge_follows_the_first_ones_settings_also_while_that_is_offline(tmp_path):
    with Gateway(tmp_path) as gateway:
        gateway.install(TWO_STREAMS)
        server, second, site = gateway.server, gateway.machine("bridge-2"), gateway.machine("site")
        add_server(gateway, second, "bridge")
        site.must(*site.edge_join(server.token("mill")))
        server.must("bridge", "install", "--set=streams=events,early,late", "--set=site_key_streams=early,late")
        log = second.root / "tidegate-bridge.log"
        wait_until(lambda: log.read_text().count("bridge_listens") == 2, PATIENCE_S, "the bridge follows")
        known, port = site.root / "var/lib/tidegate/edge/bridges.json", str(second.ports["uplink"])
        wait_until(lambda: known.exists() and port in known.read_text(), PATIENCE_S, "the edge can fail over")
        server.must("bridge", "uninstall")
        for stream in ("early", "late"):
            site.must("edge", "install", f"--set=default_stream={stream}")
            publish.single("flow", "1", 1, hostname="127.0.0.1", port=site.ports["devices"], client_id="pump")
            wait_until(lambda one=stream: one in server.must("stream", "list").stdout.split(), PATIENCE_S, stream)
            assert "pump" in server.must("tail", stream, "--from", "earliest", "--count", "1").stdout
            segments = server.root.glob(f"var/lib/tidegate/core/**/{stream}-*/*.log")
            keys = [one.key for file in segments for one in read_fetched_records(file.read_bytes(), 0).records]
            assert b"mill/pump" in keys
            second.must("bridge", "install")


def test_a_node_joins_a_gateway_that_was_set_up_by_hand(tmp_path):
    with Gateway(tmp_path) as by_hand:
        by_hand.secure()
        operator, machine = map(by_hand.machine, ("operator", "new"))
        token, _ = added(operator, by_hand, "node", "--dir", by_hand.pki)
        assert "the cluster has 2 nodes" in joined(machine, "node", token)


def test_a_gateway_on_another_cluster_takes_no_node_and_its_bridges_need_a_login(tmp_path):
    with ExitStack() as stack:
        server, machine = (stack.enter_context(Machine(tmp_path / name)) for name in ("server", "bridge-2"))
        words = ["core", "--listen", "127.0.0.1:0", "--data-dir", str(tmp_path / "data")]
        cluster = stack.enter_context(TidegatePart(words, tmp_path)).wait_ready(PATIENCE_S)["listen"]
        (properties := tmp_path / "client.properties").write_text(f"bootstrap.servers={cluster}\n")
        server.must(*server.server_install("--client-properties", properties, core=False))
        with pytest.raises(RefusedError, match="takes no core node"):
            invite(server.etc / "pki", "node", ["127.0.0.1"], hours=1)
        token, _ = added(server, stack, "bridge")
        assert "--client-properties" in refusal(tmp_path / "without", token, "bridge").hint
        assert "bridge-2 has joined" in joined(machine, "bridge", token, "--client-properties", properties)
