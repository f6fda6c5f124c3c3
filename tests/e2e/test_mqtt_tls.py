"""Tests MQTT over TLS from devices to the core, with real components and mosquitto's clients, including rejected
clients.
"""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.certificates import Authority, tls_options
from tests.support.forking.client import COMMAND
from tests.support.gateway import Gateway
from tests.support.peers import require_peer
from tests.support.processes import TidegatePart, mosquitto_broker
from tidegate_admin.trust.ca.authority import issue
from tidegate_broker.password_file import PasswordHash
from tidegate_runtime.tls.identity import TlsIdentity

TIMEOUT_S = 20


@pytest.fixture
def gateway(tmp_path: Path) -> Iterator[Gateway]:
    """Its core runs. Its certificates have no roles, and no site joins."""
    with Gateway(tmp_path) as gateway:
        gateway.authority = authority = Authority(tmp_path / "pki")
        gateway.admin = authority.identity("reader")
        gateway.options["core"] = tls_options(authority.identity("core-1"))
        gateway.options["bridge"] = tls_options(authority.identity("bridge-1"))
        gateway.start("core")
        yield gateway


def start_edge(gateway: Gateway, identity: TlsIdentity | None, uplink: str = "") -> str:
    """Return where the edge listens for devices with certificates, or for all if it has none itself."""
    site, options = gateway.add_site("oslo-3"), ["--reconnect-delay-s-max", "0.3"]
    if identity is None:
        site.start(*options)
        return gateway.address("oslo-3")
    options += ["--uplink", uplink or f"mqtts://{gateway.address('bridge')}", "--tls-listen", "127.0.0.1:0"]
    site.start(*options, *tls_options(identity))
    return f"127.0.0.1:{site.port('tls_listen')}"


def payloads(gateway: Gateway) -> list[bytes]:
    return [event.payload for event in gateway.read("events")]


def mosquitto_pub(address: str, payload: str, *options: str) -> subprocess.CompletedProcess[str]:
    host, _, port = address.rpartition(":")
    command = [require_peer("mosquitto_pub"), "-h", host, "-p", port, "-q", "1", "-t", "sensors/boiler", "-m", payload]
    return subprocess.run([*command, *options], capture_output=True, text=True, check=False, timeout=TIMEOUT_S)


def as_mosquitto_takes_it(identity: TlsIdentity) -> list[str]:
    files = {"--cafile": identity.authorities, "--cert": identity.certificate, "--key": identity.key}
    return [word for option, file in files.items() for word in (option, str(file))]


def test_events_come_from_devices_to_the_core_and_nobody_else_s(gateway: Gateway, tmp_path: Path) -> None:
    gateway.start("bridge")
    edge = start_edge(gateway, gateway.authority.identity("oslo-3"))
    device = as_mosquitto_takes_it(gateway.authority.identity("boiler", hosts=()))
    sent = mosquitto_pub(edge, "71.3", *device)
    assert sent.returncode == 0, sent.stderr

    stranger = Authority(tmp_path / "other").identity("boiler")
    late = gateway.authority.identity("late", age_days=31)
    believing = TlsIdentity(stranger.certificate, stranger.key, gateway.authority.certificate)
    for options, reason in (
        ([], "it does not speak TLS"),
        (device[:2], "it presented no certificate"),
        (as_mosquitto_takes_it(believing), "its certificate is not signed by a CA in tls_authorities"),
        (as_mosquitto_takes_it(stranger), "it does not trust the CA that signed our certificate"),
        (as_mosquitto_takes_it(late), "its certificate is not accepted: certificate has expired"),
    ):
        assert mosquitto_pub(edge, "nothing", *options).returncode != 0
        gateway.part("oslo-3").wait_for_log(reason, TIMEOUT_S)

    ledger = ["--ledger", str(tmp_path / "ledger.jsonl")]
    certificate = tls_options(gateway.authority.identity("fleet"))
    sim = ["--target", f"mqtts://{edge}", "--devices", "5", "--rate", "100", "--seconds", "1"]
    with TidegatePart(["sim", *sim, *ledger, *certificate], tmp_path) as fleet:
        assert fleet.wait(60) == 0
    assert mosquitto_pub(edge, "the last", *device).returncode == 0
    gateway.settled()
    assert {b"the last", b"nothing"} & set(payloads(gateway)) == {b"the last"}
    verify = [*COMMAND, "verify", "--core", gateway.address("core"), *ledger, *certificate, "--json"]
    counts = json.loads(subprocess.run(verify, capture_output=True, text=True, check=True, timeout=60).stdout)
    assert counts["read"] == counts["published"] > 400


def test_an_edge_speaks_for_itself_alone(gateway: Gateway) -> None:
    gateway.start("bridge")
    other = gateway.authority.identity("bergen-1")
    start_edge(gateway, other)
    gateway.part("oslo-3").wait_for_log("Not authorized", TIMEOUT_S)
    gateway.part("bridge").wait_for_log(
        "bergen-1, as its certificate names it, may not connect with this client id", TIMEOUT_S
    )

    certificate = as_mosquitto_takes_it(other)
    for client in ("tidegate-edge-bergen-1", "anybody"):
        spoken = mosquitto_pub(
            gateway.address("bridge"), "{}", *certificate, "-i", client, "-t", "tidegate/v1/oslo-3/hello", "-V", "5"
        )
        assert "Not authorized" in spoken.stderr
    gateway.part("bridge").wait_for_log("this client may not publish to 'tidegate/v1/oslo-3/hello'", TIMEOUT_S)


def test_a_certificate_that_is_renewed_is_used_at_once(gateway: Gateway) -> None:
    gateway.start("bridge")
    edge = start_edge(gateway, gateway.authority.identity("oslo-3", age_days=31))
    gateway.part("oslo-3").wait_for_log("it says that our certificate has expired", TIMEOUT_S)
    gateway.part("bridge").wait_for_log("certificate has expired", TIMEOUT_S)
    device = as_mosquitto_takes_it(gateway.authority.identity("boiler"))
    assert mosquitto_pub(edge, "nothing", *device).returncode != 0
    issue(gateway.authority.directory, "oslo-3", days=30, renew=True)
    assert mosquitto_pub(edge, "71.3", *device).returncode == 0
    gateway.settled()
    assert payloads(gateway) == [b"71.3"]


@pytest.mark.parametrize(("scheme", "words"), [("mqtt", "it speaks TLS"), ("mqtts", "no TLS")])
def test_an_uplink_that_does_not_fit_says_so_and_events_wait(gateway: Gateway, scheme: str, words: str) -> None:
    """Plain text to a port with TLS, and TLS to one without."""
    identity = gateway.authority.identity("oslo-3")
    if scheme == "mqtt":
        gateway.start("bridge")
        edge = start_edge(gateway, None)
        assert mosquitto_pub(edge, "waits").returncode == 0
        gateway.part("bridge").wait_for_log("it does not speak TLS", TIMEOUT_S)
    else:
        gateway.options["bridge"] = []
        gateway.start("bridge")
        edge = start_edge(gateway, identity)
        assert mosquitto_pub(edge, "waits", *as_mosquitto_takes_it(identity)).returncode == 0
    gateway.part("oslo-3").wait_for_log(words, TIMEOUT_S)


def test_through_a_broker_that_wants_certificates_and_passwords(gateway: Gateway, tmp_path: Path) -> None:
    broker = gateway.authority.identity("broker")
    passwords = tmp_path / "passwords"
    passwords.write_text(f"gateway:{PasswordHash.of(b's3@cret', bytes(12), 101)}\n")
    config = f"""\
cafile {broker.authorities}
certfile {broker.certificate}
keyfile {broker.key}
require_certificate true
user root
password_file {passwords}
"""
    with mosquitto_broker(require_peer("mosquitto"), tmp_path, allow_anonymous=False, extra_config=config) as port:
        url = f"mqtts://gateway:s3%40cret@localhost:{port}"
        gateway.broker_port = port
        assert gateway.launch("bridge", "--broker", url).wait_ready()["broker"] == f"mqtts://localhost:{port}"
        edge = start_edge(gateway, gateway.authority.identity("oslo-3"), url)
        device = gateway.authority.identity("boiler")
        assert mosquitto_pub(edge, "71.3", *as_mosquitto_takes_it(device)).returncode == 0
        gateway.settled()
        assert payloads(gateway) == [b"71.3"]
        for name in ("core", "bridge", "oslo-3"):
            assert "cret" not in gateway.part(name).output(), "logs show no passwords"
