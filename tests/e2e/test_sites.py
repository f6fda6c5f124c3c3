"""Sites from their token to their removal, by the commands of docs/sites.md, with real parts."""

import json
import os
import shlex
import socket
import ssl
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta

import pytest

from tests.cli.commands.tidegate import tidegate
from tests.observability.scrape import get
from tests.support.certificates import Authority, tls_options
from tests.support.ports import free_port
from tests.support.processes import Process, TidegatePart, wait_until
from tidegate_cli.sites import SiteOffice, enrol
from tidegate_wire.address import Address
from tidegate_wire.errors import RefusedError
from tidegate_wire.sites.signing import Signer, pem, read_key
from tidegate_wire.tls import TlsIdentity, TlsTrust

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

CONNECT = b"\x10\x0c\x00\x04MQTT\x04\x02\x00\x00\x00\x00"
ACCEPTED = b"\x20\x02\x00\x00"
API_VERSIONS = b"\0\0\0\x0a\0\x12\0\0\0\0\0\1\xff\xff"
PATIENCE_S = 60


def local():
    return f"127.0.0.1:{free_port()}"


class Gateway:
    """Three nodes and two bridges; sites join at the first bridge, and have their uplink at the second."""

    def __init__(self, directory, stack):
        self.directory, self.stack, self.parts, self.words = directory, stack, {}, {}
        self.authority = Authority(directory / "pki")
        self.pki = self.authority.directory
        self.nodes, self.join, self.uplink = [local() for _ in range(3)], local(), local()
        self.site("init", "--join", self.join, "--uplink", f"mqtts://{self.uplink}")
        self.office = SiteOffice(self.pki)
        voters = ",".join(f"{number}@{node}" for number, node in enumerate(self.nodes, 1))
        for number, node in enumerate(self.nodes, 1):
            own = ["--node-id", str(number), "--listen", node, "--data-dir", str(directory / f"data-{number}")]
            self.words[f"core-{number}"] = ["core", *own, "--voters", voters]
        bridge = ["bridge", "--core", ",".join(self.nodes), "--site-authority", str(self.pki / "site-authority.pem")]
        bridge += ["--metrics-listen", "127.0.0.1:0"]
        self.words["bridge-1"] = [*bridge, "--listen", local(), "--join-listen", self.join]
        self.words["bridge-2"] = [*bridge, "--listen", self.uplink, "--join-listen", local()]
        for name, words in self.words.items():
            words.extend(tls_options(self.authority.identity(name)))
            self.start(name)
        self.ready = {name: part.wait_ready(PATIENCE_S) for name, part in self.parts.items()}
        self.admin = self.authority.identity("admin")
        self.wait_for_bridges()

    def wait_for_bridges(self):
        for name in ("bridge-1", "bridge-2"):
            listen = self.ready[name]["listen"]
            wait_until(lambda at=listen: heard(at, self.admin, CONNECT) == ACCEPTED, PATIENCE_S, f"{name} admits")

    def start(self, name):
        if name in self.parts:
            self.parts[name].kill()
        home = self.directory / f"{name}-{time.monotonic_ns()}"
        home.mkdir()
        self.parts[name] = self.stack.enter_context(TidegatePart(self.words[name], home))
        return self.parts[name]

    def site(self, *words):
        done = tidegate("site", *words, cwd=self.directory, timeout_s=2 * PATIENCE_S)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def enrolled(self, name, home):
        """The identity of a site that has joined; `start(name)` runs its edge."""
        enrol(self.office.token(name, hosts=["127.0.0.1"], hours=1), home / "tls")
        identity = TlsIdentity(*(home / "tls" / file for file in ("site.crt", "site.key", "authority.crt")))
        links = ["--uplink", f"mqtts://{self.uplink}", "--join", self.join, "--listen", "127.0.0.1:0"]
        self.words[name] = ["edge", "--id", name, "--data-dir", str(home), *links, *tls_options(identity)]
        return identity


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    with ExitStack() as stack:
        yield Gateway(tmp_path_factory.mktemp("sites"), stack)


def connect(address, identity):
    at = Address.parse(address)
    with socket.create_connection((at.host, at.port), PATIENCE_S) as plain:
        return identity.client_context().wrap_socket(plain, server_hostname=at.host)


def answer(connection, question=b""):
    with suppress(ssl.SSLError, ConnectionError):
        connection.sendall(question)
        return connection.recv(65_536)
    return b""


def heard(address, identity, question):
    with connect(address, identity) as connection:
        return answer(connection, question)


def wait_for(part, words):
    wait_until(lambda: words in part.output(), PATIENCE_S, words)


def test_a_site_joins_with_one_line_on_each_side_and_leaves_with_one(gateway, tmp_path):
    # In place of systemd: a systemctl that notes what it is told, and this test, which starts the unit then.
    (tmp_path / "run/systemd/system").mkdir(parents=True)
    told = tmp_path / "told"
    told.touch()
    (tmp_path / "systemctl").write_text(f'#!/bin/sh\necho "$@" >> {told}\n')
    (tmp_path / "systemctl").chmod(0o755)
    environment = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}", "TIDEGATE_ROOT": str(tmp_path)}
    began_s = time.monotonic()
    line = gateway.site("add", "plant-7").split()
    assert line[:4] == ["sudo", "tidegate", "edge", "join"]
    ports = ["--set", f"listen={local()}", "--set", f"metrics_listen={local()}"]
    with Process([sys.executable, "-m", *line[1:], *ports], tmp_path / "join.log", environment) as joining:
        wait_until(lambda: "restart" in told.read_text() or not joining.running(), PATIENCE_S, "the unit is started")
        assert "enable tidegate-edge.service" in told.read_text(), joining.output()
        unit = (tmp_path / "etc/systemd/system/tidegate-edge.service").read_text()
        with Process(shlex.split(unit.split("ExecStart=")[1].splitlines()[0]), tmp_path / "edge.log"):
            assert joining.wait(2 * PATIENCE_S) == 0, joining.output()
            print(f"a new site took {time.monotonic() - began_s:.1f} s")  # noqa: T201 # shown by pytest -s
            assert "the first event has arrived" in joining.output()
            reading = ["--core", gateway.nodes[0], "--from", "earliest", "--count", "1", *tls_options(gateway.admin)]
            assert "edge/joined" in tidegate("tail", "events", *reading, timeout_s=PATIENCE_S).stdout
            doctor = ["doctor", "edge", "--config", str(tmp_path / "etc/tidegate/edge.toml")]
            well = tidegate(*doctor, timeout_s=PATIENCE_S).stdout
            assert "MB received a day" in well
            assert "a new SD card" in well
            assert "joined   plant-7" in gateway.site("list")

            gateway.site("remove", "plant-7")
            wait_for(gateway.parts["bridge-2"], "is revoked (it names 'plant-7')")
            assert json.loads(gateway.site("list", "--json"))["plant-7"] == "removed"
            metrics, gone = gateway.ready["bridge-1"]["metrics"], b'tidegate_bridge_edge_removed{edge="plant-7"} 1'
            wait_until(lambda: gone in get(metrics, "/metrics").body, PATIENCE_S, "its tombstone is read")
            (failure,) = (one for one in tidegate(*doctor).stdout.splitlines() if one.startswith("failed"))
            assert "revoked" in failure


def test_a_token_serves_one_key_once_and_while_it_is_fresh(gateway, tmp_path):
    token = gateway.office.token("twins", hosts=[], hours=1)
    with ThreadPoolExecutor() as pool:
        tries = {name: pool.submit(enrol, token, tmp_path / name) for name in "abcd"}
    (winner,) = (name for name, tried in tries.items() if tried.exception() is None)
    assert all("another machine" in str(tries[name].exception()) for name in tries.keys() - {winner})
    enrol(token, tmp_path / winner)  # as after an answer that was lost

    loser = read_key(next((tmp_path / min(tries.keys() - {winner})).glob("token-*.key")))
    other = SiteOffice(Authority(tmp_path / "other").directory)
    other.open(join=gateway.join, uplink=f"mqtts://{gateway.uplink}")
    foreign = other.token("twins", hosts=[], hours=1)
    for question, words in (
        ({"ask": "join", "statement": token, "key": pem(loser.public_key()).decode()}, b"another machine"),
        ({"ask": "join", "statement": token, "key": "none"}, b"no public key"),
        ({"ask": "join", "statement": foreign}, b"not signed"),
        ({"ask": "revoke", "statement": token}, b"for something else"),
        ({"ask": "check"}, b"not signed"),
        (7, b"a JSON object"),
    ):
        line = json.dumps(question).encode() + b"\n"
        assert words in heard(gateway.ready["bridge-2"]["join_listen"], TlsTrust(gateway.authority.certificate), line)
    for bad, words in (
        (foreign, "another authority"),
        (gateway.office.token("late", hosts=[], hours=0), "the token ended"),
        (token[:-9], "not signed|no token"),
        (token[:99], "no token"),
    ):
        with pytest.raises(RefusedError, match=words):
            enrol(bad, tmp_path / "bad")
    assert not (tmp_path / "bad/site.crt").exists()


def test_a_site_opens_no_core_and_stays_revoked_until_it_joins_anew(gateway, tmp_path):
    stolen = gateway.enrolled("stolen", tmp_path / "old")
    unused = gateway.office.token("stolen", hosts=[], hours=1)
    assert heard(gateway.nodes[0], stolen, API_VERSIONS) == b""
    with connect(gateway.uplink, stolen) as session:
        assert answer(session, CONNECT) == ACCEPTED
        began_s = time.monotonic()
        gateway.site("revoke", "stolen")
        assert answer(session) == b""
        print(f"cut at another bridge after {time.monotonic() - began_s:.1f} s")  # noqa: T201 # as above
    gateway.start("bridge-2").wait_ready(PATIENCE_S)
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
    edge = gateway.start("winter")
    wait_for(edge, "uplink.producer_taken")
    assert identity.validity().ends > now + timedelta(days=360)
    assert edge.terminate() == 0


def test_a_device_opens_its_own_edge_until_it_is_revoked(gateway, tmp_path):
    gateway.enrolled("north", tmp_path)
    gateway.office.token("south", hosts=[], hours=1)
    (tmp_path / "list.csv").write_text("site,device\nnorth,boiler\nnorth,pump\nsouth,boiler\n")
    files = [gateway.directory / file for file in gateway.site("devices", str(tmp_path / "list.csv")).split()]
    believed = tmp_path / "both.crt"
    believed.write_text("".join(file.read_text() for file in gateway.pki.glob("*authority.crt")))
    boiler, pump, far = (TlsIdentity(file, file.with_suffix(".key"), believed) for file in files)
    edge = local()
    gateway.words["north"] += ["--tls-listen", edge]
    gateway.start("north").wait_ready(PATIENCE_S)
    assert heard(edge, far, CONNECT) == heard(gateway.uplink, pump, CONNECT) == b""
    assert heard(gateway.nodes[0], pump, API_VERSIONS) == b""
    with connect(edge, boiler) as session:
        assert answer(session, CONNECT) == ACCEPTED
        began_s = time.monotonic()
        gateway.site("revoke", "north/boiler")
        assert answer(session) == b""
        print(f"cut at the edge after {time.monotonic() - began_s:.1f} s")  # noqa: T201 # as above
    wait_until(lambda: any("boiler" in one.read_text() for one in tmp_path.glob("revoked.json")), PATIENCE_S, "saved")
    gateway.words["north"] += ["--join", local()]  # it starts again while no bridge can be asked
    gateway.start("north").wait_ready(PATIENCE_S)
    assert (heard(edge, boiler, CONNECT), heard(edge, pump, CONNECT)) == (b"", ACCEPTED)


def test_every_node_cuts_a_revoked_client_and_remembers_it(gateway):
    reader = gateway.authority.identity("dashboards")
    with ExitStack() as stack:
        sessions = [stack.enter_context(connect(node, reader)) for node in gateway.nodes]
        assert all(answer(session, API_VERSIONS) for session in sessions)
        began_s = time.monotonic()
        gateway.site("revoke", "dashboards")
        for session in sessions:
            while answer(session):
                pass
        print(f"cut at three nodes after {time.monotonic() - began_s:.1f} s")  # noqa: T201 # as above
    data = gateway.directory / "data-3"
    wait_until(lambda: any("dashboards" in one.read_text() for one in data.glob("revoked.json")), PATIENCE_S, "saved")
    gateway.start("core-3").wait_ready(PATIENCE_S)
    assert [heard(node, reader, API_VERSIONS) for node in gateway.nodes] == [b""] * 3
    wait_until(lambda: bool(heard(gateway.nodes[2], gateway.admin, API_VERSIONS)), PATIENCE_S, "others are served")
