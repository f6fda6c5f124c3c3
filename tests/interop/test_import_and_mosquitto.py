"""One configuration runs in mosquitto and, imported, in an edge: the same clients get in and receive the same."""

import queue
import re
import ssl
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from paho.mqtt.client import MQTTv5
from paho.mqtt.enums import CallbackAPIVersion

from tests.support.certificates import Authority
from tests.support.markdown import manual
from tests.support.mosquitto import mosquitto_version
from tests.support.peers import require_peer
from tests.support.ports import free_ports
from tests.support.processes import Process, TidegatePart, accepts_connections
from tests.support.server import Machine
from tests.support.site import DEADLINE_S, Paho
from tests.support.waiting import wait_until
from tidegate_broker.password_file import PasswordHash

pytestmark = pytest.mark.peer("mosquitto")

ACL = """\
topic write open/#
pattern write tele/dev_%u/#
pattern write %u/#
pattern write notes/#
pattern deny notes/about-%u
user reader
topic #
"""
TOPICS = ("open/1", "tele/dev_plug/1", "plug/1", "hall/1/1", "notes/about-plug", "notes/1", "device/1")
LOGINS = (None, ("plug", "new"), ("plug", "old"), ("hall/1", "new"), ("legacy", "new"), ("stranger", "new"))
TLS = "certfile {certificate}\nkeyfile {key}\ncafile {ca}\nrequire_certificate true\n"
FILES = "password_file {folder}/passwords\nacl_file {folder}/acl\n"
ONE, TWO, THREE = (f"listener {{ports[{number}]}} 127.0.0.1 # a comment\n" for number in range(3))

SITES = {
    "rules for each listener": (
        (
            f"per_listener_settings true\n{ONE}allow_anonymous true # guests\nacl_file {{folder}}/acl\n"
            f"{TWO}{FILES}use_username_as_clientid true\n{THREE}{FILES}allow_anonymous true\n"
        ),
        (),
    ),
    "certificates": (
        f"{FILES}clientid_prefixes site-\n{ONE}{TWO}{TLS}{THREE}{TLS}use_identity_as_username true\n",
        (1, 2),
    ),
}
"""A configuration, and which of its three listeners speak TLS."""


def write_passwords(path, version):
    new, old = (PasswordHash.of(password, bytes(12), 101) for password in (b"new", b"old"))
    untidy = f"plug:{old}\nlegacy:new\n" if version == "2.0" else ""  # mosquitto 2.1 does not start with these
    path.write_text(f"{untidy}a stray line\n" + "".join(f"{name}:{new}\n" for name in ("plug", "hall/1", "reader")))


def connect(stack, port, client_id, login, identity=None):
    """A client, or None if the broker refuses it."""
    client = Paho(CallbackAPIVersion.VERSION2, client_id, protocol=MQTTv5, reconnect_on_failure=False)
    if login:
        client.username_pw_set(*login)
    if identity:
        context = ssl.create_default_context(cafile=identity.authorities)
        context.load_cert_chain(identity.certificate, identity.key)
        client.tls_set_context(context)
    client.connect("127.0.0.1", port)
    client.loop_start()
    stack.callback(client.leave)
    return None if client.answers.get(timeout=DEADLINE_S)[1].is_failure else client


def observe(ports, tls_listeners, identity):
    """For each attempt to connect: None if it was refused, else the topics on which its messages were delivered."""
    seen = {}
    with ExitStack() as stack:
        reader = connect(stack, ports[0], "site-reader", ("reader", "new")).listen("#")
        for number, port in enumerate(ports):
            for client_id, login in [*(("site-1", login) for login in LOGINS), ("other-1", LOGINS[1])]:
                with ExitStack() as attempt:
                    client = connect(attempt, port, client_id, login, identity if number in tls_listeners else None)
                    seen[number, client_id, login] = client and delivered(client, reader)
    return seen


def delivered(client, reader):
    acknowledged = queue.SimpleQueue()
    client.on_publish = lambda *said: acknowledged.put(said[2])
    for topic in TOPICS:
        client.publish(topic, "1", qos=1)
    for _ in TOPICS:
        acknowledged.get(timeout=DEADLINE_S)
    reader.say("end", "")
    return [topic for topic, _ in iter(reader.hear, ("end", ""))]


def run_import(conf, *options):
    command = [Path(sys.executable).with_name("tidegate"), "edge", "import", conf, *options]
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=DEADLINE_S)


def compare(folder, text, tls_listeners):
    mosquitto = require_peer("mosquitto")
    version = mosquitto_version(mosquitto)
    authority = Authority(folder / "pki")
    broker, device = authority.identity("broker"), authority.identity("device")
    *ports, nobody = free_ports(4)
    write_passwords(folder / "passwords", version)
    (folder / "acl").write_text(ACL)
    names = {"certificate": broker.certificate, "key": broker.key, "ca": broker.authorities}
    (conf := folder / "mosquitto.conf").write_text(text.format(folder=folder, ports=ports, **names) + "user root\n")

    with Process([mosquitto, "-c", str(conf)], folder / "mosquitto.log"):
        wait_until(lambda: all(map(accepts_connections, ports)), DEADLINE_S, "mosquitto listens")
        theirs = observe(ports, tls_listeners, device)
        done = run_import(conf, "--mosquitto-version", version)
    assert done.returncode == 0, done.stderr
    (folder / "edge.toml").write_text(done.stdout)
    arguments = ["edge", "--config", str(folder / "edge.toml"), "--id", "site", "--data-dir", str(folder / "edge")]
    with TidegatePart(
        [*arguments, "--uplink", f"mqtt://127.0.0.1:{nobody}", "--disk-free-bytes-min", "0"], folder
    ) as edge:
        edge.wait_ready()
        assert observe(ports, tls_listeners, device) == theirs
    assert None in theirs.values()
    assert len({tuple(topics) for topics in theirs.values() if topics}) >= 3


@pytest.mark.parametrize("site", SITES)
def test_the_imported_edge_admits_and_delivers_as_mosquitto_did(tmp_path, site):
    compare(tmp_path, *SITES[site])


def test_the_command_fails_where_the_edge_would_allow_more(tmp_path):
    (conf := tmp_path / "mosquitto.conf").write_text("listener 1999 127.0.0.1\nallow_anonymous true\nmax_qos 1\n")
    done = run_import(conf)
    assert (done.returncode, ":1999" in done.stdout) == (2, False)
    assert f"error: {conf}:3: max_qos" in done.stderr
    assert run_import(conf, "--ignore", "max_qos").returncode == 0


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_site_joins_with_the_imported_settings_as_the_manual_says(tmp_path):
    require_peer("mosquitto_sub")
    with Machine(tmp_path / "server") as server, Machine(tmp_path / "plant-7") as plant:
        server.must(*server.server_install())
        port, conf, passwords = plant.ports["devices"], tmp_path / "mosquitto.conf", tmp_path / "passwords"
        subprocess.run([require_peer("mosquitto_passwd"), "-b", "-c", passwords, "pump", "wet"], check=True)
        conf.write_text(f"listener {port} 127.0.0.1\npassword_file {passwords}\n")
        text = manual("sites/mosquitto").replace("/etc/mosquitto/mosquitto.conf", str(conf))
        convert = re.search(r"plant-7\$ sudo tidegate (.*) > (.*)\n", text)
        (plant.home / convert[2]).write_text(plant.must(*convert[1].split()).stdout)
        for printed, typed in {
            convert[0]: "",
            "eyJraW5k...": f"{server.token('plant-7')} --set metrics_listen=127.0.0.1:{plant.ports['metrics']}",
            "mosquitto_sub": f"mosquitto_sub -p {port} -u pump -P wet",
        }.items():
            text = text.replace(printed, typed)
        plant.follow(text)
