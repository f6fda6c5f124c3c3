"""Tests with real components which certificate checks an uplink carries, and which go to the join port."""

import getpass
import json
import select
import socket
import subprocess
from datetime import UTC, datetime, timedelta

import pytest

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
    identity, file = gateway.enrolled("east", tmp_path), gateway.pki / "site-authority.pem"
    starts, ends = read_certificate(identity.certificate).starts, datetime.now(UTC) + timedelta(days=2)
    due = Signer.read(file, file).certify(
        "east", read_key(identity.key).public_key(), starts=starts, ends=ends, role="edge"
    )
    identity.certificate.write_bytes(pem(due))
    gateway.options["east"] += ["--tls-listen", f"127.0.0.1:{free_port()}"]
    with gateway.launch("east") as edge:
        edge.wait_for_log("certificate_renewed", PATIENCE_S)
        gateway.registry.revoke("east/boiler", remove=False, force=True)
        wait_until(lambda: "east/boiler" in revoked(tmp_path), PATIENCE_S, "the edge is notified")
        assert edge.output().count("certificate_renewed") == 1


def test_a_bridge_on_another_host_than_the_join_port_gets_no_checks(gateway, tmp_path, join_port):
    gateway.enrolled("west", tmp_path)
    gateway.registry.revoke("west/boiler", remove=False, force=True)
    with start_edge(gateway, "west", join_port, host="localhost") as edge:
        edge.wait_for_log("uplink.producer_taken", PATIENCE_S)
        assert was_asked(join_port, within_s=20)
    assert not revoked(tmp_path)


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
