"""Tests with real components which certificate checks an uplink carries, and which go to the join port."""

import getpass
import json
import select
import socket
import subprocess
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta

import pytest

from tests.support.certificates import tls_options
from tests.support.gateway import Gateway
from tests.support.peers import require_peer
from tests.support.ports import free_port
from tests.support.processes import mosquitto_broker
from tests.support.site import PATIENCE_S
from tests.support.tls_clients import ACCEPTED, CONNECT, heard
from tests.support.waiting import wait_until
from tidegate_runtime.enrolment.signing import Signer, pem, read_key
from tidegate_runtime.tls.identity import read_certificate
from tidegate_wire.uplink.certificate_check import CheckAnswer

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    with Gateway(tmp_path_factory.mktemp("checks")) as gateway:
        yield gateway.secure()


@pytest.fixture
def join_port():
    """A port that answers nothing, and shows whether anybody has connected."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        yield listening


def was_asked(join_port, within_s=0):
    return bool(select.select([join_port], [], [], within_s)[0])


def start_edge(gateway, name, join_port, *options, host="127.0.0.1"):
    gateway.options[name] += [
        "--join",
        f"{host}:{join_port.getsockname()[1]}",
        "--tls-listen",
        f"127.0.0.1:{free_port()}",
        *options,
    ]
    return gateway.launch(name)


def make_due(gateway, name, home):
    """Let a site join, and give it a certificate that expires in two days."""
    identity, file = gateway.enrolled(name, home), gateway.pki / "site-authority.pem"
    starts, ends = read_certificate(identity.certificate).starts, datetime.now(UTC) + timedelta(days=2)
    due = Signer.read(file, file).certify(
        name, read_key(identity.key).public_key(), starts=starts, ends=ends, role="edge"
    )
    identity.certificate.write_bytes(pem(due))


def revoked(home):
    file = home / "revoked.json"
    return set(json.loads(file.read_bytes())) if file.exists() else set()


def test_revocations_arrive_on_the_uplink_also_after_a_restart_of_the_bridge(gateway, tmp_path, join_port):
    def revoke(device):
        gateway.registry.revoke(device, remove=False, force=True)

    gateway.enrolled("north", tmp_path)
    gateway.enrolled("south", tmp_path / "south")
    revoke("north/early")
    with start_edge(gateway, "north", join_port):
        wait_until(lambda: revoked(tmp_path) == {"north/early"}, PATIENCE_S, "the first check is answered")
        revoke("south/other")
        revoke("north/boiler")
        wait_until(lambda: "north/boiler" in revoked(tmp_path), PATIENCE_S, "the edge is notified")
        assert not was_asked(join_port)

        gateway.kill("bridge-2")
        assert was_asked(join_port, within_s=20), "without an uplink, the edge waits for revocations at the join port"
        revoke("north/pump")
        gateway.restart("bridge-2")
        assert heard(gateway.uplink, gateway.admin, CONNECT) == ACCEPTED, "it reads the site list before it accepts"
        wait_until(lambda: "north/pump" in revoked(tmp_path), PATIENCE_S, "the checks are back on the uplink")
    assert revoked(tmp_path) == {"north/early", "north/boiler", "north/pump"}


def test_a_certificate_that_is_due_is_renewed_once_and_revocations_still_arrive(gateway, tmp_path):
    make_due(gateway, "east", tmp_path)
    gateway.options["east"] += ["--tls-listen", f"127.0.0.1:{free_port()}"]
    with gateway.launch("east") as edge:
        edge.wait_for_log("certificate_renewed", PATIENCE_S)
        gateway.registry.revoke("east/boiler", remove=False, force=True)
        wait_until(lambda: "east/boiler" in revoked(tmp_path), PATIENCE_S, "the edge is notified")
        assert edge.output().count("certificate_renewed") == 1


@contextmanager
def added_bridge(gateway, name, role="bridge"):
    """Run a bridge that lacks the site CA's key, and yield the option that sends an edge to it."""
    gateway.options[name] += [
        *("--site-authority", str(gateway.pki / "site-authority.crt"), "--join", gateway.join),
        *tls_options(gateway.authority.identity(name, role=role)),
    ]
    with gateway.launch(name) as bridge:
        bridge.wait_ready()
        yield "--uplink", f"mqtts://{gateway.address(name)}"


def test_an_added_bridge_on_another_host_answers_checks_and_sends_revocations(gateway, tmp_path, join_port):
    gateway.enrolled("west", tmp_path)
    gateway.registry.revoke("west/boiler", remove=False, force=True)
    with added_bridge(gateway, "bridge-3") as uplink, start_edge(gateway, "west", join_port, *uplink, host="localhost"):
        wait_until(lambda: revoked(tmp_path) == {"west/boiler"}, PATIENCE_S, "the first check is answered")
        gateway.registry.revoke("west/pump", remove=False, force=True)
        wait_until(lambda: "west/pump" in revoked(tmp_path), PATIENCE_S, "the edge is notified")
        assert not was_asked(join_port)


def test_a_peer_on_another_host_gets_no_checks_without_the_role_of_a_bridge(gateway, tmp_path, join_port):
    gateway.enrolled("hill", tmp_path)
    gateway.registry.revoke("hill/boiler", remove=False, force=True)
    with (
        added_bridge(gateway, "bridge-4", role="admin") as uplink,
        start_edge(gateway, "hill", join_port, *uplink, host="localhost") as edge,
    ):
        edge.wait_for_log("uplink.producer_taken", PATIENCE_S)
        assert was_asked(join_port, within_s=20)
    assert not revoked(tmp_path)


def test_an_added_bridge_leaves_a_renewal_that_is_due_to_the_first_one(gateway, tmp_path):
    make_due(gateway, "dale", tmp_path)
    with added_bridge(gateway, "bridge-5") as uplink, gateway.launch("dale", *uplink) as edge:
        edge.wait_for_log("certificate_renewed", PATIENCE_S)


@pytest.mark.peer("mosquitto")
def test_a_broker_gets_no_checks_even_with_a_bridges_certificate(gateway, tmp_path, join_port):
    own, port = gateway.authority.identity("broker", role="bridge"), free_port()
    tls = f"user {getpass.getuser()}\nlistener {port} 127.0.0.1\ncertfile {own.certificate}\nkeyfile {own.key}"
    gateway.enrolled("far", tmp_path / "far")
    with mosquitto_broker(require_peer("mosquitto"), tmp_path, extra_config=tls) as plain_port:
        forged = CheckAnswer(token="", seen=1, revoked={"far/boiler": 2**40}).encode().decode()
        message = ["-q", "1", "-r", "-t", "tidegate/v1/far/welcome", "-m", forged]
        subprocess.run([require_peer("mosquitto_pub"), "-h", "127.0.0.1", "-p", str(plain_port), *message], check=True)
        with start_edge(gateway, "far", join_port, "--uplink", f"mqtts://127.0.0.1:{port}") as edge:
            edge.wait_for_log("uplink.connected", PATIENCE_S)
            assert was_asked(join_port, within_s=20)
    assert not revoked(tmp_path / "far")
