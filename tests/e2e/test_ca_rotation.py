"""Tests `tidegate pki rotate` and expired certificates with real services: rotations, restores and wrong clocks."""

import json
import shutil
import ssl
from itertools import count
from unittest.mock import Mock
from urllib.request import Request, urlopen

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding
from paho.mqtt import publish

from tests.e2e.servers import add_server
from tests.support.clock import JumpingClock
from tests.support.commits import V0_3_0
from tests.support.gateway import Gateway
from tests.support.server import PATIENCE_S, Machine, systemctl
from tests.support.waiting import wait_until
from tidegate import Login
from tidegate_admin.trust.ca.authority import make_authority
from tidegate_admin.trust.server.rotation import Rotation
from tidegate_runtime.enrolment.signing import new_key, pem
from tidegate_runtime.tls.identity import read_certificate
from tidegate_runtime.tls.rotations import read_steps, steps_file
from tidegate_wire.errors import UnreachableError
from tidegate_wire.uplink.bridge_list import ranked

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


def log_of(machine, component):
    return (machine.root / f"tidegate-{component}.log").read_text()


class Story(Gateway):
    """An installed gateway, with the readings that were sent to it."""

    def __init__(self, directory):
        super().__init__(directory)
        self.sent = []

    def send(self, site, *, arrives=True):
        reading = f"reading-{len(self.sent)}-end" if arrives else "locked-out"
        publish.single("meter", reading, qos=1, hostname="127.0.0.1", port=site.ports["devices"])
        self.sent += [reading] * arrives

    def has_each_reading_once(self, reader=None):
        login = Login.from_properties(self.server.home / f"{reader}.properties") if reader else None
        try:
            read = [event.payload.decode() for event in self.read("events", login=login)]
        except UnreachableError:
            return False
        assert "locked-out" not in read
        return {read.count(reading) for reading in self.sent} == {1}

    def wait_for_each_reading_once(self):
        """Poll, because a site with a wrong clock or of an old release has no complete time to rely on."""
        wait_until(self.has_each_reading_once, PATIENCE_S, "every reading has arrived once")

    def rotate(self, *options):
        return json.loads(self.server.must("pki", "rotate", "--json", *options).stdout)

    def wait_for_dependents(self, *names):
        def followed():
            listed = self.rotate("--status")["dependents"]
            return {one["name"] for one in listed if one["kind"] not in ("reader", "operator")} == set(names)

        wait_until(followed, PATIENCE_S, f"only {names} depend on the old CA")

    def est(self, path, *, token=None):
        """Enrol or renew a device as its firmware would, and return the name of its CA."""
        file, key = self.directory / "device.pem", new_key()
        request = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).sign(key, hashes.SHA256())
        context = ssl.create_default_context(cafile=self.pki / "authority.crt")
        if token is None:
            context.load_cert_chain(file)
        url = f"https://localhost:{self.server.ports['join']}/.well-known/est/{path}"
        headers = {"Authorization": f"Bearer {token}"}
        with urlopen(Request(url, request.public_bytes(Encoding.PEM), headers), context=context) as response:
            file.write_bytes(response.read() + pem(key))
        return issuer_of(file)


def issuer_of(file):
    return x509.load_pem_x509_certificate(file.read_bytes()).issuer.rfc4514_string().removeprefix("CN=Tidegate ")


def site_certificate(site):
    return site.root / "var/lib/tidegate/edge/tls/site.crt"


@pytest.fixture
def story(tmp_path):
    with Story(tmp_path) as story:
        yield story.install()


def test_two_rotations_lose_no_event_and_a_restore_fails_closed(story, monkeypatch):
    server = story.server
    online, revoked = story.install_site("online"), story.install_site("gone")
    offline = story.install_site("offline", token_options=["--host=edge.example"])
    server.must("reader", "add", "dashboards", "--stream", "events")
    assert (
        story.est(
            "simpleenroll", token=server.must("device", "enrol", "online/pump").stdout.split()[-1].partition(":")[2]
        )
        == "devices"
    )
    server.must("site", "revoke", "gone")
    wait_until(lambda: "revoked" in log_of(revoked, "edge"), PATIENCE_S, "the bridge has closed its uplink")
    story.send(revoked, arrives=False)
    story.send(offline)
    systemctl(offline, "stop", "edge")
    shutil.copy(server.etc / "tls/admin.crt", old_admin := story.directory / "old-admin.crt")

    story.rotate()
    story.send(online)
    story.wait_for_dependents("offline", "online/pump")
    wait_until(lambda: issuer_of(site_certificate(online)) == "sites 2", PATIENCE_S, "the site has renewed")
    assert story.est("simplereenroll") == "devices 2"
    story.wait_for_dependents("offline")
    story.settled("online")
    assert story.has_each_reading_once("dashboards")
    shutil.copy(story.pki / "handout/dashboards-ca.crt", server.home)
    assert "needs confirmation" in server.run("pki", "rotate", "--retire").stderr
    during = [(path, shutil.copytree(path, story.directory / f"backup-{path.name}")) for path in backed_up(server)]

    with monkeypatch.context() as patched:  # it is interrupted when the services have only the new CA
        patched.setattr(Rotation, "_sync", Mock(side_effect=UnreachableError("interrupted")))
        assert server.run("pki", "rotate", "--retire", "--yes").returncode
    story.send(online)
    assert story.rotate("--status")["state"] == "retiring"
    assert story.rotate()["state"] == "none"
    story.settled("online")
    assert story.has_each_reading_once("dashboards")
    old_login = ("--tls-certificate", old_admin, "--tls-key", server.etc / "tls/admin.key")
    old_login += ("--tls-authorities", story.pki / "authority.crt", "--core", f"localhost:{server.ports['core']}")
    assert "does not trust the CA" in server.run("stream", "list", *old_login).stderr

    learned = steps_file(site_certificate(online))  # only this site can show the restored bridge what it has lost
    wait_until(lambda: read_steps(learned)[-1].retires, PATIENCE_S, "the site has learned of the retirement")
    systemctl(server, "stop", "bridge", "core")
    for path, backup in during:
        shutil.rmtree(path)
        shutil.copytree(backup, path)
    systemctl(server, "start", "core", "bridge")
    wait_until(lambda: "ca_rotation_lost" in log_of(server, "bridge"), PATIENCE_S, "the bridge detects the restore")
    story.rotate("--retire", "--yes")

    story.send(online)
    assert story.rotate("--stolen", "--yes")["ca"] == "Tidegate authority 3"
    systemctl(offline, "start", "edge")
    for site in (online, offline):
        story.send(site)
    story.settled("online", "offline")
    assert story.has_each_reading_once()
    systemctl(revoked, "restart", "edge")  # so that it asks now, however long its retry delay has grown
    refusal = "gone is refused: its certificate is revoked"
    wait_until(lambda: refusal in log_of(server, "bridge"), PATIENCE_S, "the revoked site gets no new certificate")
    assert [issuer_of(site_certificate(one)) for one in (online, offline, revoked)] == ["sites 3", "sites 3", "sites"]
    story.send(story.install_site("new"))
    story.settled("new")
    assert story.has_each_reading_once()


def backed_up(server):
    state = server.root / "var/lib/tidegate"
    return [server.etc, state / "bridge", state / "bridge-tls", state / "core-tls"]


def test_a_site_that_has_moved_to_an_added_bridge_follows_a_rotation_and_reports_each_step(tmp_path):
    with Story(tmp_path) as story:
        story.install("--set=bridge.spread_sites=true", "--set=bridge.spread_window_s=2s")
        add_server(story, added := story.machine("bridge-2"), "bridge")
        uplinks = [f"127.0.0.1:{added.ports['uplink']}", f"localhost:{story.server.ports['uplink']}"]
        name = next(name for number in count() if ranked(name := f"plant-{number}", uplinks) == uplinks)
        site = story.install_site(name)
        wait_until(lambda: "uplink.moved" in log_of(site, "edge"), PATIENCE_S, "the site is at the added bridge")
        before = issuer_of(site_certificate(site))
        story.rotate()
        story.wait_for_dependents()
        wait_until(lambda: issuer_of(site_certificate(site)) != before, PATIENCE_S, "the new CA has certified the site")
        story.rotate("--retire", "--yes")
        (progress,) = story.server.root.rglob("*.rotation")
        wait_until(lambda: f"2 {name}\n" in progress.read_text(), PATIENCE_S, "the first bridge knows the last step")
        story.send(site)
        story.wait_for_each_reading_once()


@pytest.mark.long
def test_added_servers_follow_also_if_they_are_offline_at_the_retirement(story):
    machines = {name: story.machine(name) for name in ("core-2", "core-3", "bridge-2")}
    for name, machine in machines.items():
        role = "node" if "core" in name else "bridge"
        add_server(story, machine, role)
    site = story.install_site("plant")
    systemctl(machines["core-3"], "stop", "core")
    story.rotate()
    story.wait_for_dependents("core-3")
    story.send(site)
    story.rotate("--retire", "--yes")
    systemctl(machines["core-3"], "start", "core")
    wait_until(lambda: story.server.run("cluster", "health").returncode == 0, PATIENCE_S, "the cluster is healthy")
    assert "plant" in machines["core-2"].must("tail", "events", "--from=earliest", "--count=1").stdout
    add_server(story, machines["core-2"], "bridge", "--set=metrics_listen=127.0.0.1:0")
    systemctl(story.server, "stop", "bridge")
    story.send(site)
    story.wait_for_each_reading_once()


@pytest.mark.long
def test_a_rotation_whose_key_is_lost_is_abandoned_and_another_follows(story):
    server, online, offline = story.server, story.install_site("online"), story.install_site("offline")
    story.est("simpleenroll", token=server.must("device", "enrol", "online/pump").stdout.split()[-1].partition(":")[2])
    story.rotate()
    story.wait_for_dependents("online/pump")
    wait_for_issuer("sites 2", online, offline)
    assert story.est("simplereenroll") == "devices 2"
    systemctl(offline, "stop", "edge")
    (story.pki / "next-authority.pem").unlink()
    assert "--abandon" in server.run("pki", "rotate", "--retire", "--yes").stderr

    assert story.rotate("--abandon", "--yes")["state"] == "none"
    story.send(online)
    story.wait_for_each_reading_once()  # the operator's certificate is from the abandoned CA
    wait_for_issuer("sites", online)
    assert story.est("simplereenroll") == "devices"

    story.rotate()
    assert "offline followed the abandoned rotation" in server.must("pki", "rotate", "--status").stderr
    assert story.rotate("--retire", "--yes")["ca"] == "Tidegate authority 3"
    systemctl(offline, "start", "edge")
    for site in (online, offline):
        story.send(site)
    story.wait_for_each_reading_once()
    wait_for_issuer("sites 3", online, offline)


def wait_for_issuer(name, *sites):
    wait_until(lambda: {issuer_of(site_certificate(one)) for one in sites} == {name}, PATIENCE_S, f"{name} has signed")


@pytest.fixture
def released():
    """The variables with which a service runs version 0.3.0."""
    return {"PYTHONPATH": V0_3_0.python_path()}


@pytest.mark.long
def test_released_sites_outlast_an_abandoned_rotation_and_hold_up_the_next_retirement(story, released):
    server, followed, absent = story.server, story.install_site("followed"), story.install_site("absent")
    systemctl(followed, "restart", "edge", env=released)
    systemctl(absent, "stop", "edge")
    story.rotate()
    wait_for_issuer("sites 2", followed)
    (story.pki / "next-authority.pem").write_bytes(b"")
    story.rotate("--abandon", "--yes")
    systemctl(absent, "start", "edge", env=released)
    story.rotate()
    for site in (followed, absent):
        story.send(site)
    story.wait_for_each_reading_once()
    story.wait_for_dependents("followed")
    is_stuck = "the version of followed can't follow"
    wait_until(lambda: is_stuck in server.must("pki", "rotate", "--status").stderr, PATIENCE_S, is_stuck)
    assert is_stuck in server.run("pki", "rotate", "--retire", "--yes").stderr
    assert story.rotate("--status")["state"] == "overlap"

    systemctl(followed, "restart", "edge")
    story.wait_for_dependents()
    story.rotate("--retire", "--yes")
    for site in (followed, absent):
        story.send(site)
    story.wait_for_each_reading_once()
    wait_for_issuer("sites 3", followed, absent)


@pytest.mark.long
@pytest.mark.peer("faketime")
def test_sites_with_slow_clocks_outlast_rotations_and_renewals(story, released):
    server, old, new = story.server, story.install_site("old"), story.install_site("new")
    clock, bridge = JumpingClock(story.directory / "clock"), server.root / "var/lib/tidegate/bridge-tls/certificate.crt"
    first_end = read_certificate(bridge).ends
    clock.jump(200 * 86_400)
    # The server's commands now run in processes of their own. They can sleep only if both of their clocks are shifted.
    server.env |= clock.env | {"PYTHONPATH": "", "FAKETIME_DONT_FAKE_MONOTONIC": "0"}
    systemctl(server, "restart", "core", "bridge")
    systemctl(old, "restart", "edge", env=released)
    systemctl(new, "restart", "edge")

    def have_renewed():
        files = (bridge, site_certificate(old), site_certificate(new))
        return all((read_certificate(file).ends - first_end).days > 100 for file in files)

    def are_connected():
        since_restart = log_of(server, "bridge").rpartition("ca_rotation_learned")[2]
        welcomed = [line for line in since_restart.splitlines() if "edge_welcomed" in line]
        return {json.loads(line)["edge"] for line in welcomed} == {"old", "new"}

    wait_until(have_renewed, PATIENCE_S, "the bridge and the sites have renewed their certificates")
    story.rotate()
    story.rotate("--retire", "--yes")
    wait_until(are_connected, PATIENCE_S, "both sites have connected after the retirement")
    assert "not yet valid" not in log_of(old, "edge")


@pytest.mark.peer("faketime")
def test_a_gateway_comes_back_by_itself_after_nine_years(story):
    server, site, clock = story.server, story.install_site("plant"), JumpingClock(story.directory / "clock")
    systemctl(site, "stop", "edge")
    systemctl(server, "stop", "bridge", "core")
    clock.jump(9.5 * 365 * 86_400)
    systemctl(server, "start", "core", "bridge", env=clock.env)
    systemctl(site, "start", "edge", env=clock.env)
    story.send(site)
    story.wait_for_each_reading_once()
    assert read_certificate(site_certificate(site)).ends == read_certificate(story.pki / "authority.crt").ends


@pytest.mark.long
def test_status_and_doctor_name_the_cas_expiry_a_year_ahead(tmp_path):
    with Machine(tmp_path) as server:
        make_authority(server.etc / "pki", days=360)
        server.must(*server.server_install())
        assert "tidegate pki rotate" in server.run("doctor", "bridge").stdout
        wait_until(lambda: "tidegate pki rotate" in server.run("status").stdout, PATIENCE_S, "status names the CA")
