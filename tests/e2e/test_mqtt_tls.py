"""Tests MQTT over TLS from devices to the core, with real components and mosquitto's clients, including rejected
clients.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.certificates import Authority, tls_options
from tests.support.forking.client import COMMAND
from tests.support.peers import require_peer
from tests.support.processes import TidegatePart, mosquitto_broker
from tests.support.waiting import wait_until
from tidegate_admin.trust.ca.authority import issue
from tidegate_broker.password_file import PasswordHash
from tidegate_runtime.tls.identity import TlsIdentity

TIMEOUT_S = 20


class Site:
    """A core, and whatever a test starts beside it."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.directory = directory
        self.authority = Authority(directory / "pki")
        self._stack = stack
        self.parts: dict[str, TidegatePart] = {}
        where = ["--listen", "127.0.0.1:0", "--data-dir", str(directory / "core")]
        self.core = self.start("core", "core", *where, identity=self.authority.identity("core-1"))
        self._reader = self.authority.identity("reader")

    def start(
        self, name: str, part: str, *arguments: str, identity: TlsIdentity | None = None, says: str = "listen"
    ) -> str:
        """Start a part; what it announces as `says`: where it listens."""
        options = [] if identity is None else tls_options(identity)
        started = TidegatePart([part, *arguments, *options], self.directory, name=name)
        self.parts[name] = self._stack.enter_context(started)
        return str(started.wait_ready()[says])

    def start_bridge(self, *arguments: str, says: str = "listen") -> str:
        identity = self.authority.identity("bridge-1")
        return self.start("bridge", "bridge", "--core", self.core, *arguments, identity=identity, says=says)

    def start_edge(self, name: str, uplink: str, identity: TlsIdentity | None) -> str:
        """Where it listens for devices with certificates, or for all where it has none itself."""
        where = ["--listen", "127.0.0.1:0", "--data-dir", str(self.directory / name), "--reconnect-delay-max-s", "0.3"]
        secure = [] if identity is None else ["--tls-listen", "127.0.0.1:0"]
        says = "listen" if identity is None else "tls_listen"
        return self.start(name, "edge", "--id", name, "--uplink", uplink, *where, *secure, identity=identity, says=says)

    def events(self) -> list[str]:
        """What the core has, as kcat reads it."""
        kcat = [require_peer("kcat"), "-b", self.core, "-C", "-t", "events", "-e", "-q", "-f", "%s\n"]
        secure = [
            "security.protocol=ssl",
            f"ssl.ca.location={self._reader.authorities}",
            f"ssl.certificate.location={self._reader.certificate}",
            f"ssl.key.location={self._reader.key}",
        ]
        command = [*kcat, *(word for option in secure for word in ("-X", option))]
        return subprocess.run(command, capture_output=True, text=True, check=False, timeout=30).stdout.splitlines()

    def wait_for_events(self, *events: str) -> None:
        wait_until(lambda: sorted(self.events()) == sorted(events), TIMEOUT_S, f"the core has {events}")


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(tmp_path, stack)


def mosquitto_pub(address: str, payload: str, *options: str) -> subprocess.CompletedProcess[str]:
    host, _, port = address.rpartition(":")
    command = [require_peer("mosquitto_pub"), "-h", host, "-p", port, "-q", "1", "-t", "sensors/boiler", "-m", payload]
    return subprocess.run([*command, *options], capture_output=True, text=True, check=False, timeout=TIMEOUT_S)


def as_mosquitto_takes_it(identity: TlsIdentity) -> list[str]:
    files = {"--cafile": identity.authorities, "--cert": identity.certificate, "--key": identity.key}
    return [word for option, file in files.items() for word in (option, str(file))]


def test_events_come_from_devices_to_the_core_and_nobody_else_s(site: Site, tmp_path: Path) -> None:
    bridge = site.start_bridge("--listen", "127.0.0.1:0")
    edge = site.start_edge("oslo-3", f"mqtts://{bridge}", site.authority.identity("oslo-3"))
    device = as_mosquitto_takes_it(site.authority.identity("boiler", hosts=()))
    sent = mosquitto_pub(edge, "71.3", *device)
    assert sent.returncode == 0, sent.stderr

    stranger = Authority(tmp_path / "other").identity("boiler")
    late = site.authority.identity("late", age_days=31)
    believing = TlsIdentity(stranger.certificate, stranger.key, site.authority.certificate)
    for options, reason in (
        ([], "it does not speak TLS"),
        (device[:2], "it presented no certificate"),
        (as_mosquitto_takes_it(believing), "its certificate is not signed by a CA in tls_authorities"),
        (as_mosquitto_takes_it(stranger), "it does not trust the CA that signed our certificate"),
        (as_mosquitto_takes_it(late), "its certificate is not accepted: certificate has expired"),
    ):
        assert mosquitto_pub(edge, "nothing", *options).returncode != 0
        site.parts["oslo-3"].wait_for_log(reason, TIMEOUT_S)

    ledger = ["--ledger", str(tmp_path / "ledger.jsonl")]
    certificate = tls_options(site.authority.identity("fleet"))
    sim = ["--target", f"mqtts://{edge}", "--devices", "5", "--rate", "100", "--seconds", "1"]
    with TidegatePart(["sim", *sim, *ledger, *certificate], tmp_path) as fleet:
        assert fleet.wait(60) == 0
    assert mosquitto_pub(edge, "the last", *device).returncode == 0
    wait_until(lambda: "the last" in site.events(), TIMEOUT_S, "the last event arrives")
    assert "nothing" not in site.events()
    verify = [*COMMAND, "verify", "--core", site.core, *ledger, *certificate, "--json"]
    counts = json.loads(subprocess.run(verify, capture_output=True, text=True, check=True, timeout=60).stdout)
    assert counts["read"] == counts["published"] > 400


def test_an_edge_speaks_for_itself_alone(site: Site) -> None:
    bridge = site.start_bridge("--listen", "127.0.0.1:0")
    other = site.authority.identity("bergen-1")
    site.start_edge("oslo-3", f"mqtts://{bridge}", other)
    site.parts["oslo-3"].wait_for_log("Not authorized", TIMEOUT_S)
    site.parts["bridge"].wait_for_log(
        "bergen-1, as its certificate names it, may not connect with this client id", TIMEOUT_S
    )

    certificate = as_mosquitto_takes_it(other)
    for client in ("tidegate-edge-bergen-1", "anybody"):
        spoken = mosquitto_pub(bridge, "{}", *certificate, "-i", client, "-t", "tidegate/v1/oslo-3/hello", "-V", "5")
        assert "Not authorized" in spoken.stderr
    site.parts["bridge"].wait_for_log("this client may not publish to 'tidegate/v1/oslo-3/hello'", TIMEOUT_S)


def test_a_certificate_that_is_renewed_is_used_at_once(site: Site) -> None:
    bridge = site.start_bridge("--listen", "127.0.0.1:0")
    edge = site.start_edge("oslo-3", f"mqtts://{bridge}", site.authority.identity("oslo-3", age_days=31))
    site.parts["oslo-3"].wait_for_log("it says that our certificate has expired", TIMEOUT_S)
    site.parts["bridge"].wait_for_log("certificate has expired", TIMEOUT_S)
    device = as_mosquitto_takes_it(site.authority.identity("boiler"))
    assert mosquitto_pub(edge, "nothing", *device).returncode != 0
    issue(site.authority.directory, "oslo-3", days=30, renew=True)
    assert mosquitto_pub(edge, "71.3", *device).returncode == 0
    site.wait_for_events("71.3")


@pytest.mark.parametrize(("scheme", "words"), [("mqtt", "it speaks TLS"), ("mqtts", "no TLS")])
def test_an_uplink_that_does_not_fit_says_so_and_events_wait(site: Site, scheme: str, words: str) -> None:
    """Plain text to a port with TLS, and TLS to one without."""
    identity = site.authority.identity("oslo-3")
    if scheme == "mqtt":
        bridge = site.start_bridge("--listen", "127.0.0.1:0")
        edge = site.start_edge("oslo-3", f"mqtt://{bridge}", None)
        assert mosquitto_pub(edge, "waits").returncode == 0
        site.parts["bridge"].wait_for_log("it does not speak TLS", TIMEOUT_S)
    else:
        bridge = site.start("bridge", "bridge", "--core", site.core, "--listen", "127.0.0.1:0")
        edge = site.start_edge("oslo-3", f"mqtts://{bridge}", identity)
        assert mosquitto_pub(edge, "waits", *as_mosquitto_takes_it(identity)).returncode == 0
    site.parts["oslo-3"].wait_for_log(words, TIMEOUT_S)


def test_through_a_broker_that_wants_certificates_and_passwords(site: Site, tmp_path: Path) -> None:
    broker = site.authority.identity("broker")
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
        assert site.start_bridge("--broker", url, says="broker") == f"mqtts://localhost:{port}"
        edge = site.start_edge("oslo-3", url, site.authority.identity("oslo-3"))
        device = site.authority.identity("boiler")
        assert mosquitto_pub(edge, "71.3", *as_mosquitto_takes_it(device)).returncode == 0
        site.wait_for_events("71.3")
        assert [name for name, part in site.parts.items() if "cret" in part.output()] == [], "logs show no passwords"
