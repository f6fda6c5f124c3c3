"""Tests unusual cases of tokens, roles, renewals and revocations with real components. test_fleet.py has the usual
ones.
"""

import asyncio
import base64
import http.client
import json
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime, timedelta

import pytest
from confluent_kafka import Producer
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, pkcs7

from tests.cli.commands.tidegate import tidegate
from tests.support.certificates import Authority, tls_options
from tests.support.gateway import Gateway
from tests.support.peers import require_peer
from tests.support.ports import free_port
from tests.support.processes import TidegatePart, mosquitto_broker
from tests.support.site import PATIENCE_S
from tests.support.tls_clients import ACCEPTED, API_VERSIONS, CONNECT, answer, connect, heard
from tests.support.waiting import wait_until
from tidegate import Consumer
from tidegate_admin.fleet.sites.registry import SiteRegistry
from tidegate_admin.trust.enrolment import enrol
from tidegate_runtime.enrolment.renewal import successors_in
from tidegate_runtime.enrolment.signing import Signer, new_key, pem, read_key
from tidegate_runtime.tls.identity import TlsIdentity, TlsTrust
from tidegate_wire.errors import RefusedError

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    with Gateway(tmp_path_factory.mktemp("sites")) as gateway:
        yield gateway.secure(nodes=3)


def produce(gateway, stream, edges):
    files = {"ca": gateway.admin.authorities, "certificate": gateway.admin.certificate, "key": gateway.admin.key}
    settings = {"bootstrap.servers": gateway.nodes[0], "security.protocol": "ssl", "enable.idempotence": True}
    producer = Producer(settings | {f"ssl.{name}.location": str(file) for name, file in files.items()})
    for number, edge in enumerate(edges):
        producer.produce(stream, f"event-{number}", partition=0, headers={"edge": edge})
    assert producer.flush(PATIENCE_S) == 0


def first_of(gateway, stream, identity):
    reading = ["--core", gateway.nodes[0], "--from", "earliest", "--count", "1", *tls_options(identity)]
    return tidegate("tail", stream, *reading, timeout_s=PATIENCE_S)


def test_a_token_serves_one_key_once_and_while_it_is_fresh(gateway, tmp_path):
    token = gateway.registry.token("twins", hosts=[], hours=1)
    with ThreadPoolExecutor() as pool:
        tries = {name: pool.submit(enrol, token, tmp_path / name) for name in "abcd"}
    (winner,) = (name for name, tried in tries.items() if tried.exception() is None)
    assert all("another machine" in str(tries[name].exception()) for name in tries.keys() - {winner})
    enrol(token, tmp_path / winner)  # as after an answer that was lost

    assert [path.name for path in tmp_path.iterdir()] == [winner], "a refused machine keeps nothing"
    loser = new_key()
    other = SiteRegistry(Authority(tmp_path / "other").directory)
    other.open(join=gateway.join, uplink=f"mqtts://{gateway.uplink}")
    foreign = other.token("twins", hosts=[], hours=1)
    for question, words in (
        ({"ask": "join", "statement": token, "key": pem(loser.public_key()).decode()}, b"another machine"),
        ({"ask": "join", "statement": token, "key": "none"}, b"public key must be"),
        ({"ask": "join", "statement": foreign}, b"not signed"),
        ({"ask": "revoke", "statement": token}, b"for something else"),
        ({"ask": "check"}, b"not signed"),
        (7, b"a JSON object"),
    ):
        line = json.dumps(question).encode() + b"\n"
        assert words in heard(gateway.address("bridge-2-join"), TlsTrust(gateway.authority.certificate), line)
    for bad, words in (
        (foreign, "a different CA"),
        (gateway.registry.token("late", hosts=[], hours=0), "the token expired"),
        (token[:-9], "signature is wrong|not a token"),
        (token[:99], "not a token"),
    ):
        with pytest.raises(RefusedError, match=words):
            enrol(bad, tmp_path / "bad")
    assert not (tmp_path / "bad/site.crt").exists()


def test_a_site_opens_no_core_and_stays_revoked_until_it_joins_anew(gateway, tmp_path):
    stolen = gateway.enrolled("stolen", tmp_path / "old")
    unused = gateway.registry.token("stolen", hosts=[], hours=1)
    assert heard(gateway.nodes[0], stolen, API_VERSIONS) == b""
    with connect(gateway.uplink, stolen) as session:
        assert answer(session, CONNECT) == ACCEPTED
        began_s = time.monotonic()
        gateway.site_command("revoke", "stolen")
        assert answer(session) == b""
        print(f"cut at another bridge after {time.monotonic() - began_s:.1f} s")  # noqa: T201 # as above
    gateway.restart("bridge-2")
    gateway.wait_for_bridges()
    assert heard(gateway.uplink, stolen, CONNECT) == b""
    assert b"is revoked" in heard(gateway.join, stolen, b'{"ask": "check"}\n')
    with pytest.raises(RefusedError, match="revoked after this token"):
        enrol(unused, tmp_path / "thief")
    assert heard(gateway.uplink, gateway.enrolled("stolen", tmp_path / "new"), CONNECT) == ACCEPTED
    assert heard(gateway.uplink, stolen, CONNECT) == b""


def test_a_certificate_that_has_ended_is_renewed_for_a_year(gateway, tmp_path):
    identity = gateway.enrolled("winter", tmp_path)
    signer, now = Signer.read(*[gateway.pki / "site-authority.pem"] * 2), datetime.now(UTC)

    def ended(days):
        times = {"starts": now - timedelta(days=999), "ends": now - timedelta(days=days)}
        identity.certificate.write_bytes(pem(signer.certify("winter", read_key(identity.key).public_key(), **times)))

    for not_renewed in (identity, gateway.admin):  # one is fresh, and the other is no site's
        assert json.loads(heard(gateway.join, not_renewed, b'{"ask": "check"}\n')).keys() == {"again_s"}
    ended(400)
    assert b"more than a year ago" in heard(gateway.join, identity, b'{"ask": "check"}\n')
    ended(100)
    edge = gateway.launch("winter")
    edge.wait_for_log("uplink.producer_taken", PATIENCE_S)
    assert identity.validity().ends > now + timedelta(days=360)
    assert edge.terminate() == 0


def test_a_device_opens_its_own_edge_until_it_is_revoked(gateway, tmp_path):
    gateway.enrolled("north", tmp_path)
    gateway.registry.token("south", hosts=[], hours=1)
    (tmp_path / "list.csv").write_text("site,device\nnorth,boiler\nnorth,pump\nsouth,boiler\n")
    issued = tidegate("device", "issue", str(tmp_path / "list.csv"), cwd=gateway.directory, timeout_s=PATIENCE_S)
    assert issued.returncode == 0, issued.stderr
    files = [gateway.directory / file for file in issued.stdout.split()]
    believed = tmp_path / "both.crt"
    believed.write_text("".join(file.read_text() for file in gateway.pki.glob("*authority.crt")))
    boiler, pump, far = (TlsIdentity(file, file.with_suffix(".key"), believed) for file in files)
    edge = f"127.0.0.1:{free_port()}"
    gateway.options["north"] += ["--tls-listen", edge]
    gateway.restart("north")
    assert heard(edge, far, CONNECT) == heard(gateway.uplink, pump, CONNECT) == b""
    assert heard(gateway.nodes[0], pump, API_VERSIONS) == b""
    other = gateway.authority.identity("stolen-by-hand", role="edge")
    assert heard(edge, TlsIdentity(other.certificate, other.key, believed), CONNECT) == b""
    with connect(edge, boiler) as session:
        assert answer(session, CONNECT) == ACCEPTED
        began_s = time.monotonic()
        gateway.site_command("revoke", "north/boiler")
        assert answer(session) == b""
        print(f"cut at the edge after {time.monotonic() - began_s:.1f} s")  # noqa: T201 # as above
    wait_until(lambda: any("boiler" in one.read_text() for one in tmp_path.glob("revoked.json")), PATIENCE_S, "saved")
    gateway.options["north"] += ["--join", f"127.0.0.1:{free_port()}"]  # it starts again while no bridge can be asked
    gateway.restart("north")
    assert (heard(edge, boiler, CONNECT), heard(edge, pump, CONNECT)) == (b"", ACCEPTED)


def test_a_certificate_without_a_role_reads_nothing_until_one_command_allows_it(gateway):
    produce(gateway, "kept", ["plant-1"])
    edge, bridge = gateway.authority.identity("by-hand"), gateway.authority.identity("b-9", role="bridge")
    for identity in (edge, bridge):
        assert "does not allow it" in first_of(gateway, "kept", identity).stderr
    allow = ["acl", "add", "by-hand", "--allow", "read", "--stream", "kept", "--core", gateway.nodes[0]]
    assert tidegate(*allow, *tls_options(edge), timeout_s=PATIENCE_S).returncode != 0
    assert tidegate(*allow, *tls_options(gateway.admin), timeout_s=PATIENCE_S).returncode == 0
    wait_until(lambda: "event-0" in first_of(gateway, "kept", edge).stdout, PATIENCE_S, "every node has the ACL")


def test_a_cluster_without_roles_stays_open_with_a_warning_but_not_to_an_edge(tmp_path):
    authority = Authority(tmp_path / "pki")
    node, reader = (tls_options(authority.identity(name)) for name in ("core-1", "dashboards"))
    edge = tls_options(authority.identity("plant-7", role="edge"))
    with TidegatePart(
        ["core", "--listen", "127.0.0.1:0", "--data-dir", str(tmp_path / "data"), *node], tmp_path
    ) as core:
        at = core.wait_ready(PATIENCE_S)["listen"]
        assert "core_is_open" in core.output()
        assert tidegate("server", "quorum", "describe", "--core", at, *reader, timeout_s=PATIENCE_S).returncode == 0
        assert "does not allow it" in tidegate("tail", "events", "--core", at, *edge, timeout_s=PATIENCE_S).stderr


def test_a_successor_is_given_to_its_owner_when_it_is_due_unless_that_is_revoked(gateway):
    fresh, late = (gateway.authority.identity(f"core-{age}", role="node", age_days=age) for age in (9, 40))

    def told(identity, sealed):
        line = json.dumps({"ask": "check", "successor": sealed.hex()}) + "\n"
        return json.loads(heard(gateway.join, identity, line.encode()))

    following, *later = successors_in(late.certificate)
    assert told(fresh, successors_in(fresh.certificate)[0]).keys() == {"again_s"}
    for identity, sealed in ((fresh, following), (late, later[-1]), (late, following[:-1]), (late, b"")):
        assert "is damaged" in told(identity, sealed)["error"]
    renewed = x509.load_pem_x509_certificate(told(late, following)["certificate"].encode())
    assert renewed.not_valid_after_utc == late.validity().ends + timedelta(days=10)
    gateway.registry.revoke("core-40", remove=False, force=False)
    assert "is revoked" in told(late, following)["error"]


def test_a_device_enrols_by_est_with_one_key_renews_and_goes_with_its_site(gateway, tmp_path):
    gateway.registry.token("east", hosts=[], hours=1)
    token, unused = (gateway.registry.device_line(f"EAST/{name}", hours=1).split(":")[-1] for name in ("fan", "pump"))

    def call(route, body=None, password=None, shown=None):
        context = (shown or TlsTrust(gateway.authority.certificate)).client_context()
        with closing(http.client.HTTPSConnection(gateway.join, context=context, timeout=PATIENCE_S)) as client:
            login = {"Authorization": b"Basic " + base64.b64encode(f"any:{password}".encode())} if password else {}
            client.request("POST" if body else "GET", f"/.well-known/est/{route}", body, login)
            response = client.getresponse()
            return response.status, response.read()

    def request_of(key):
        builder = x509.CertificateSigningRequestBuilder(x509.Name.from_rfc4514_string("CN=x,OU=tidegate role admin"))
        return base64.encodebytes(builder.sign(key, hashes.SHA256()).public_bytes(Encoding.DER))

    request = request_of(key := rsa.generate_private_key(65_537, 2_048))
    wait_until(lambda: call("simpleenroll", request, token)[0] == 200, PATIENCE_S, "it enrols")
    (made,) = pkcs7.load_der_pkcs7_certificates(base64.b64decode(call("simpleenroll", request, token)[1]))
    assert (made.subject.rfc4514_string(), made.public_key()) == ("CN=fan,OU=tidegate device of east", key.public_key())
    authorities = {one.subject: one for one in pkcs7.load_der_pkcs7_certificates(base64.b64decode(call("cacerts")[1]))}
    made.verify_directly_issued_by(authorities[made.issuer])
    assert x509.load_pem_x509_certificate(gateway.authority.certificate.read_bytes()) in authorities.values()
    fan, first = TlsIdentity(tmp_path / "crt", tmp_path / "key", gateway.authority.certificate), made
    for _ in range(2):
        fan.certificate.write_bytes(pem(made))
        fan.key.write_bytes(pem(key))
        renewal = "simplereenroll", request_of(key := new_key()), None, fan
        wait_until(lambda renewal=renewal: call(*renewal)[0] == 200, PATIENCE_S, "it renews")
        (made,) = pkcs7.load_der_pkcs7_certificates(base64.b64decode(call(*renewal)[1]))
        assert (made.subject, made.public_key()) == (first.subject, key.public_key())
    assert heard(gateway.uplink, fan, CONNECT) == b""
    assert b"is valid only at east" in heard(gateway.join, fan, b'{"ask": "check"}\n')
    for asked, status, words in (
        (("simplereenroll", request, token), 403, b"must present its current certificate"),
        (("simplereenroll", request, None, gateway.admin), 403, b"must present its current certificate"),
        (("simpleenroll", request), 401, b"device enrol"),
        (("simpleenroll", request[:-40], token), 400, b"not a signed certificate request"),
        (("simpleenroll", b"-----", token), 400, b"not a signed certificate request"),
        (("simpleenroll", request_of(new_key()), token), 403, b"another machine"),
        (("simpleenroll", request, gateway.registry.token("east", hosts=[], hours=1)), 403, b"something else"),
        (("csrattrs",), 404, b"simpleenroll"),
    ):
        code, text = call(*asked)
        assert (code, words in text) == (status, True), text
    assert gateway.registry.states()["east/fan"] == "joined"
    gateway.registry.revoke("east", remove=True, force=False)
    assert b"was revoked" in call("simpleenroll", request, unused)[1]
    assert b"is revoked" in call(*renewal)[1]
    assert [name for name in gateway.registry.states() if name.startswith("east")] == ["east"]


def test_a_removed_site_takes_no_event_of_another_along(gateway):
    def read():
        async def run():
            async with Consumer(
                "shared", core=gateway.nodes[0], tls=gateway.admin, until_end=True, timeout_s=PATIENCE_S
            ) as events:
                return [(event.offset, event.payload) async for event in events]

        return asyncio.run(run())

    def has_west(file):
        with suppress(FileNotFoundError):
            return b"west" in file.read_bytes()

    gateway.registry.token("west", hosts=[], hours=1)
    produce(gateway, "shared", ["west", "west", "other", "west"])
    remove = ["site", "remove", "west", "--core", gateway.nodes[0], *tls_options(gateway.admin), "--delete-events"]
    assert "no stream 'shraed'" in tidegate(*remove, "shraed", cwd=gateway.directory, timeout_s=PATIENCE_S).stderr
    assert gateway.registry.states()["west"] == "added"
    done = tidegate(*remove, "shared", cwd=gateway.directory, timeout_s=PATIENCE_S)
    assert (done.returncode, "3 of its events deleted, 0 left" in done.stderr) == (0, True), done.stderr
    assert read() == [(2, b"event-2")]
    produce(gateway, "shared", ["west"])  # as if it had joined again
    assert read() == [(2, b"event-2"), (4, b"event-0")]
    done = tidegate(*remove, "shared", cwd=gateway.directory, timeout_s=2 * PATIENCE_S)
    assert "1 of its events deleted, 0 left" in done.stderr
    assert read() == [(2, b"event-2")]
    files = list(gateway.directory.glob("core*/shared-0/*.log"))
    assert len({file.parent for file in files}) == 3
    wait_until(lambda: not any(map(has_west, files)), 2 * PATIENCE_S, "no replica has any")


def test_a_removed_site_leaves_nothing_at_a_broker_and_does_not_come_back_through_it(gateway, tmp_path):
    with mosquitto_broker(require_peer("mosquitto"), tmp_path) as port:

        def retained():
            """A mark is asked for second, so it comes first only where nothing else does."""
            topics = ["-t", "tidegate/v1/far/#", "-t", "mark"]
            return subprocess.check_output([require_peer("mosquitto_sub"), *at, *topics, "-C", "1"], timeout=PATIENCE_S)

        at, broker = ["-h", "127.0.0.1", "-p", str(port)], f"mqtt://127.0.0.1:{port}"
        subprocess.run([require_peer("mosquitto_pub"), *at, "-q", "1", "-r", "-t", "mark", "-m", "none"], check=True)
        own = tls_options(gateway.authority.identity("bridge-3", role="bridge"))
        trust = ["--core", ",".join(gateway.nodes), "--site-authority", str(gateway.pki / "site-authority.pem")]
        gateway.add_site("far")
        gateway.options["far"] += ["--uplink", broker]
        with TidegatePart(["bridge", *trust, "--broker", broker, *own], tmp_path) as bridge:
            bridge.wait_ready(PATIENCE_S)
            gateway.launch("far")
            wait_until(lambda: b"far" in retained(), PATIENCE_S, "its presence is retained")
            gateway.registry.revoke("far", remove=True, force=True)
            wait_until(lambda: retained() == b"none\n", PATIENCE_S, "it is cleared")
            gateway.restart("far")
            with gateway.part("far") as edge:
                bridge.wait_for_log("it was removed", PATIENCE_S)
                assert "uplink.producer_taken" not in edge.output()
            wait_until(lambda: retained() == b"none\n", PATIENCE_S, "and cleared again")


def test_every_node_cuts_a_revoked_client_and_remembers_it(gateway):
    reader = gateway.authority.identity("dashboards")
    with ExitStack() as stack:
        sessions = [stack.enter_context(connect(node, reader)) for node in gateway.nodes]
        assert all(answer(session, API_VERSIONS) for session in sessions)
        began_s = time.monotonic()
        gateway.site_command("revoke", "dashboards")
        for session in sessions:
            while answer(session):
                pass
        print(f"cut at three nodes after {time.monotonic() - began_s:.1f} s")  # noqa: T201 # as above
    data = gateway.data_dir("core-3")
    wait_until(lambda: any("dashboards" in one.read_text() for one in data.glob("revoked.json")), PATIENCE_S, "saved")
    gateway.restart("core-3")
    assert [heard(node, reader, API_VERSIONS) for node in gateway.nodes] == [b""] * 3
    wait_until(lambda: bool(heard(gateway.nodes[2], gateway.admin, API_VERSIONS)), PATIENCE_S, "others are served")
