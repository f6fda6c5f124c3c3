"""`server install`, `edge join` and `reader` as an operator types them, with real services."""

import json
import shutil
import socket
import subprocess
from contextlib import ExitStack

import psycopg
import pytest
from paho.mqtt import publish

from tests.e2e.servers import added, joined
from tests.support.apache_kafka import TOOLS, ApacheKafka, java_command
from tests.support.commits import V0_6_0
from tests.support.markdown import manual
from tests.support.peers import require_peer
from tests.support.ports import free_port
from tests.support.postgres import Postgres
from tests.support.server import PATIENCE_S, Machine
from tests.support.waiting import wait_until
from tidegate import BlockingConsumer, Consumer, Login
from tidegate.errors import RefusedError
from tidegate_admin.install import systemd

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

FIRST_EVENT = '{"edge": "plant-1"}'
FROM_START = ("--from", "earliest", "--count", "1")


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    """A server, the token with which plant-1 has joined, and the reader `dashboards`."""
    directory = tmp_path_factory.mktemp("gateway")
    with Machine(directory / "server") as server, Machine(directory / "plant-1") as plant:
        told = server.must(*server.server_install()).stderr
        assert "sudo tidegate site add" in told
        token = server.token("plant-1")
        assert "the first event has arrived in the core" in plant.must(*plant.edge_join(token)).stderr
        assert "warning" not in server.must("reader", "add", "dashboards", "--stream", "events").stderr
        yield server, token


@pytest.fixture
def server(gateway):
    return gateway[0]


def kcat(file, *options):
    command = [require_peer("kcat"), "-F", file.name, *options]
    return subprocess.run(command, cwd=file.parent, capture_output=True, text=True, timeout=PATIENCE_S, check=False)


def read_with_java(file, servers):
    options = ["--consumer.config", file.name, "--topic", "events", "--from-beginning", "--max-messages", "1"]
    command = java_command(TOOLS["kafka-console-consumer"], "--bootstrap-server", servers, *options)
    done = subprocess.run(command, cwd=file.parent, capture_output=True, text=True, timeout=PATIENCE_S, check=False)
    assert done.stdout, done.stderr
    return done.stdout


def test_keys_are_private_and_no_service_needs_the_cas_folder(server):
    for file in (*server.etc.glob("tls/*.key"), *server.etc.glob("tls/*.pem"), server.home / "dashboards.properties"):
        assert file.stat().st_mode & 0o077 == 0, file
    files = [*server.etc.glob("[bc][ro][ir]*.toml"), *server.root.glob("etc/systemd/system/*")]
    assert [b"/pki" in file.read_bytes() for file in files] == 4 * [False]


@pytest.mark.peer("kcat")
def test_kcat_reads_with_the_readers_file_and_may_do_nothing_else(server):
    file = server.home / "dashboards.properties"
    assert FIRST_EVENT in kcat(file, "-G", "dashboards-2", "-X", "auto.offset.reset=earliest", "-c1", "events").stdout
    assert "authorization failed" in kcat(file, "-C", "-e", "-t", "tidegate.sites").stderr
    assert "authorization failed" in kcat(file, "-P", "-t", "events", "dashboards-ca.crt").stderr


@pytest.mark.long
@pytest.mark.peer("java")
def test_java_reads_with_the_readers_file(server):
    assert FIRST_EVENT in read_with_java(server.home / "dashboards.properties", f"localhost:{server.ports['readers']}")


async def test_the_sdk_reads_with_the_readers_files_in_another_folder(server, tmp_path):
    shutil.copytree(server.home, tmp_path / "copy")
    login = Login.from_properties(tmp_path / "copy/dashboards.properties")
    async with Consumer("events", core=login.core, login=login, group="dashboards-sdk", start="earliest") as consumer:
        assert (await anext(aiter(consumer))).topic == "edge/joined"


def test_a_sink_reads_with_the_readers_file(server, tmp_path):
    server.must("sink", "parquet", "--client-properties", "dashboards.properties", "--to", tmp_path, "--until-end")
    assert list(tmp_path.rglob("*.parquet"))


def test_a_reader_keeps_its_password_until_it_is_renewed_or_removed(server):
    def tail(file):
        return server.run("tail", "events", "--client-properties", file, *FROM_START)

    server.must("reader", "add", "ops", "--stream", "events")
    assert "keeps its credentials" in server.must("reader", "add", "ops", "--stream=plant-*", "--group=night").stderr
    readers = json.loads(server.must("reader", "list", "--json").stdout)["readers"]
    streams = ["events", "plant-*", "tidegate.latest.events", "tidegate.latest.plant-*", "tidegate.mappings.ops"]
    assert {"name": "ops", "streams": streams, "groups": ["night", "ops", "ops-*"], "other_rights": []} in readers
    assert FIRST_EVENT in tail("ops.properties").stdout
    server.must("reader", "add", "ops", "--stream", "events", "--renew", "--output", "new.properties")
    assert tail("ops.properties").returncode == 4
    server.must("reader", "remove", "ops")
    assert tail("new.properties").returncode == 4
    assert "already exists" in server.run("reader", "add", "eve", "--stream=events", "--output=ops.properties").stderr
    server.must("reader", "add", "ops", "--stream", "events")  # replaces the file of the removed reader
    assert "not a reader" in server.run("reader", "add", "bridge-1", "--stream", "events", "--renew").stderr


def test_a_reader_is_added_after_an_attempt_that_left_only_its_denies(server):
    server.must("acl", "add", "halfway", "--deny=read", "--stream=__*")
    server.must("reader", "add", "halfway", "--stream=*")
    assert FIRST_EVENT in server.must("tail", "events", "--client-properties=halfway.properties", *FROM_START).stdout
    server.must("reader", "remove", "halfway")


def test_a_reader_with_completeness_learns_how_far_a_site_is_complete_and_another_gets_the_option(server, caplog):
    def consumer_of(name):
        login = Login.from_properties(server.home / f"{name}.properties")
        return BlockingConsumer("events", core=login.core, login=login, group=f"{name}-hours", completeness=True)

    with pytest.raises(RefusedError) as refused, consumer_of("dashboards"):
        pass
    assert "--completeness" in refused.value.hint
    server.must("reader", "add", "hourly", "--stream", "events", "--completeness")
    with consumer_of("hourly") as consumer:
        batches = consumer.batches(yield_empty=True)
        wait_until(lambda: not next(batches) and consumer.complete_up_to()["plant-1"], PATIENCE_S, "it is complete")
    assert not [record for record in caplog.records if record.name == "tidegate.completeness"]
    server.must("reader", "remove", "hourly")


def test_a_wildcard_leaves_out_internal_streams_also_for_a_reader_of_an_earlier_version(server):
    def may_read(stream):
        result = server.run("tail", stream, "--client-properties", "wide.properties", *FROM_START)
        assert result.returncode == 0 or "does not allow" in result.stderr, result.stderr
        return result.returncode == 0

    server.must("reader", "add", "wide", "--stream", "events")
    server.must("acl", "add", "wide", "--allow", "read", "--stream", "*")  # the ACL that earlier versions added
    assert may_read("tidegate.edges")
    assert "a wildcard lets wide read internal streams" in server.run("doctor").stdout
    assert "reader repair" in server.must("reader", "list").stderr
    assert "repaired" in server.must("reader", "repair").stderr
    assert (may_read("events"), may_read("tidegate.edges")) == (True, False)
    server.must("reader", "add", "wide", "--stream", "tidegate.edges")
    assert (may_read("tidegate.edges"), may_read("tidegate.producers")) == (True, False)
    server.must("acl", "remove", "wide", "--allow", "read", "--stream", "tidegate.edges")
    assert not may_read("tidegate.edges")
    server.must("acl", "add", "wide", "--role", "monitor")
    assert (may_read("tidegate.producers"), may_read("tidegate.outcomes")) == (True, False)
    server.must("reader", "remove", "wide")


def test_readers_and_sites_keep_out_of_each_others_names(server):
    server.must("reader", "add", "app", "--stream", "events")
    assert "app may no longer use the groups app-2" in server.must("reader", "add", "app-2", "--stream=events").stderr
    assert "offsets of the reader app" in server.run("reader", "add", "eve", "--stream=events", "--group=app-1").stderr
    assert "a reader" in server.run("site", "add", "app-2").stderr
    assert "is reserved" in server.run("reader", "add", "core-7", "--stream=events").stderr
    assert "can't be named" in server.run("site", "add", "ANONYMOUS").stderr
    server.must("reader", "remove", "app-2")
    assert "deny" not in server.must("acl", "list", "app").stdout
    server.must("site", "add", "app-2")
    assert "belongs to a site" in server.run("reader", "add", "app-2", "--stream=events", "--renew").stderr


@pytest.mark.peer("postgres")
def test_a_sink_service_gets_its_own_login_and_install_succeeds_only_if_it_works(server):
    with Postgres() as postgres:
        dsn = postgres.new_database()
        refused = server.run("sink", "postgres", "install", f"--set=dsn={dsn}", "--set=table=missing.readings")
        assert (refused.returncode, "is running" in refused.stderr) == (4, False), refused.stderr
        assert "logs in as the reader sink-postgres" in refused.stderr
        assert 'schema "missing"' in refused.stderr

        password = server.root / "home/operator/password"
        password.parent.mkdir(parents=True)
        password.write_text(psycopg.conninfo.conninfo_to_dict(dsn)["password"])
        values = ("table=", f"core=127.0.0.1:{server.ports['core']}", f"dsn_password_file={password}")
        assert "is running" in server.must("sink", "postgres", "install", *(f"--set={one}" for one in values)).stderr
        assert "/home/" not in (server.root / "etc/systemd/system/tidegate-sink-postgres.service").read_text()
        with psycopg.connect(dsn, autocommit=True) as database:
            wait_until(lambda: database.execute("SELECT * FROM readings").fetchall(), PATIENCE_S, "a row arrives")
        assert "keeps no offset in tidegate.losses" in server.run("doctor").stdout
        assert "may not" not in server.run("doctor", "sink-postgres").stdout
        server.must("acl", "remove", "sink-postgres", "--allow", "read", "--stream", "tidegate.losses")
        assert (
            "acl add sink-postgres --allow read --stream tidegate.losses"
            in server.run("doctor", "sink-postgres").stdout
        )

        server.must("stream", "create", "later")
        with psycopg.connect(dsn, autocommit=True) as database:
            followed = "SELECT FROM readings_offsets WHERE stream = 'later'"
            wait_until(lambda: database.execute(followed).fetchall(), PATIENCE_S, "the sink reads a later stream")
        server.must("mapping", "set", "tags/#", "--name", "tag")
        server.must("acl", "remove", "sink-postgres", "--allow", "read", "--stream", "tidegate.mappings")
        remedy = "tidegate reader repair"
        log = server.root / "tidegate-sink-postgres.log"
        wait_until(lambda: remedy in log.read_text(), PATIENCE_S, "the sink names the remedy")
        server.must("sink", "postgres", "uninstall")


def test_doctor_knows_that_the_running_service_holds_its_own_ports(server):
    findings = json.loads(server.run("doctor", "bridge", "--json").stdout)["findings"]
    (uplink,) = (one for one in findings if one["check"] == f"port 127.0.0.1:{server.ports['uplink']}")
    assert (uplink["verdict"], uplink["found"]) == ("ok", "tidegate-bridge listens on it")


def test_a_bridge_that_reaches_no_core_is_not_reported_as_running(tmp_path, monkeypatch):
    monkeypatch.setattr(systemd, "WORKING_WITHIN_S", 0)
    with Machine(tmp_path) as machine:
        done = machine.run("bridge", "install", "--set=listen=127.0.0.1:0", f"--set=core=127.0.0.1:{free_port()}")
        assert (done.returncode, "does not work yet" in done.stderr, "is running" in done.stderr) == (3, True, False)
        status = machine.root / "tidegate-bridge.status"
        wait_until(lambda: "waiting: the core does not answer" in status.read_text(), PATIENCE_S, "systemd knows why")


def test_a_join_that_fails_leaves_nothing(gateway, tmp_path):
    server, used = gateway
    fresh, expired = server.token("plant-2"), server.token("plant-3", "--expires", "0h")
    with Machine(tmp_path) as plant:
        with socket.create_server(("127.0.0.1", plant.ports["devices"])):
            assert f"port {plant.ports['devices']}, which is in use" in plant.run(*plant.edge_join(fresh)).stderr
        for token, reason in {
            used: "another machine has joined as plant-1",
            expired: "the token expired",
            fresh[:-8]: "incomplete or was changed",
            "TOKEN": "this is not a token",
        }.items():
            done = plant.run(*plant.edge_join(token))
            assert (done.returncode, reason in done.stderr, plant.installed()) == (4, True, {}), done.stderr


def test_installing_again_changes_no_file_and_needs_no_ca_key(server, tmp_path):
    def in_etc():
        return {path: content for path, content in server.installed().items() if path.startswith("etc/")}

    server.follow(manual("operate/certificates", "Move the CA's key off the server"))
    server.token("plant-20")  # through the link
    drive = (server.root / "mnt/usb").rename(tmp_path / "unplugged")
    before = in_etc()
    server.must("server", "install", "--host", "localhost")
    assert in_etc() == before
    server.must("device", "add", "plant-1/pump")
    server.must("reader", "add", "late", "--stream", "events")
    assert FIRST_EVENT in server.must("tail", "events", "--client-properties", "late.properties", *FROM_START).stdout
    assert "this command needs the CA's key" in server.run("site", "add", "plant-9").stderr
    drive.rename(server.root / "mnt/usb")


def test_a_reader_gets_a_monitors_rights_as_the_manual_shows(server):
    tail = ("tail", "tidegate.edges", *FROM_START, "--client-properties")
    server.follow(manual("operate/security", "Allow a client"))
    assert "does not allow" in server.run(*tail, "dashboards.properties").stderr
    server.must(*tail, "oncall.properties")


def test_a_certificate_is_replaced_as_the_manual_shows(server):
    server.follow(manual("operate/certificates", "Replace a certificate"))
    assert "core-1" in server.must("pki", "show", server.etc / "tls/core-1.crt").stdout


@pytest.mark.peer("java")
def test_a_released_gateway_that_was_set_up_by_hand_uses_the_new_commands(tmp_path):
    with Machine(tmp_path / "server") as old, Machine(tmp_path / "plant-1") as plant:
        core, uplink, join = (f"127.0.0.1:{old.ports[name]}" for name in ("core", "uplink", "join"))
        pki = old.home / "pki"

        def install(component, name, **settings):
            settings |= {"tls_certificate": pki / f"{name}.crt", "tls_key": pki / f"{name}.key"}
            settings["tls_authorities"] = pki / "authority.crt"
            old.must(component, "install", *(f"--set={setting}={value}" for setting, value in settings.items()))

        old.env["PYTHONPATH"] = V0_6_0.python_path()
        old.must("pki", "init", "pki")
        for name, role in {"admin": "admin", "core-1": "node", "bridge-1": "bridge"}.items():
            old.must("pki", "issue", name, "--dir", "pki", "--role", role, "--host", "127.0.0.1")
        old.must("site", "init", "--join", join, "--uplink", f"mqtts://{uplink}")
        install("core", "core-1", listen=core, join=join)
        install(
            "bridge", "bridge-1", core=core, listen=uplink, join_listen=join, site_authority=pki / "site-authority.pem"
        )
        plant.must(*plant.edge_join(old.token("plant-1")))

        del old.env["PYTHONPATH"]
        assert "already belongs to a gateway" in old.run(*old.server_install()).stderr
        old.must("core", "install")
        old.must("bridge", "install")
        old.follow(manual("install/by-hand-logins", "Use the other commands").replace("10.0.0.1:9092", core))
        file = old.home / "reports.properties"
        assert FIRST_EVENT in kcat(file, "-C", "-e", "-t", "events").stdout
        assert FIRST_EVENT in read_with_java(file, core)
        assert FIRST_EVENT in old.must("tail", "events", "--client-properties", file, *FROM_START).stdout
        assert "warning" not in old.must("reader", "remove", "reports").stderr
        assert json.loads(old.must("site", "list", "--json").stdout) == {"plant-1": "joined", "reports": "revoked"}


def test_a_service_that_does_not_start_undoes_the_installation(tmp_path):
    with Machine(tmp_path) as server:
        script = server.systemctl.read_text().replace("exec", '[ "$*" != "restart tidegate-bridge.service" ] &&\nexec')
        server.systemctl.write_text(script)
        done = server.run(*server.server_install())
        assert "tidegate-core is running" in done.stderr
        assert "the installation was undone" in done.stderr
        assert (done.returncode, server.installed(), server.services()) == (4, {}, [])


@pytest.mark.peer("java")
def test_a_server_on_apache_kafka_has_no_core_node_gives_readers_passwords_and_takes_a_second_bridge(tmp_path):
    port = free_port()
    properties = {
        "sasl.enabled.mechanisms": "SCRAM-SHA-512",
        "listener.name.sasl_plaintext.scram-sha-512.sasl.jaas.config": (
            "org.apache.kafka.common.security.scram.ScramLoginModule required;"
        ),
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT",
        "broker.session.timeout.ms": 60_000,
        "super.users": "User:ANONYMOUS;User:gateway",
    }
    with (
        ApacheKafka(tmp_path, listeners={"SASL_PLAINTEXT": port}, properties=properties) as kafka,
        Machine(tmp_path / "server") as server,
        Machine(tmp_path / "plant-1") as plant,
        Machine(tmp_path / "bridge-2") as second,
        ExitStack() as stack,
    ):
        (server.home / "password").write_text("wet")
        server.must("user", "add", "gateway", "--password-file", "password", "--core", kafka.address)
        (server.home / "secrets").write_text("password=wet")
        (server.home / "kafka.properties").write_text(
            f"bootstrap.servers=127.0.0.1:{port}\nsecurity.protocol=SASL_PLAINTEXT\n"
            "sasl.username=gateway\nsasl.password=${file:secrets:password}\n"
        )
        server.must(*server.server_install("--client-properties", "kafka.properties", core=False))
        assert server.services() == ["tidegate-bridge"]
        (server.home / "secrets").unlink()
        plant.must(*plant.edge_join(server.token("plant-1")))
        assert "warning" not in server.must("reader", "add", "dashboards", "--stream", "events").stderr
        read = server.must("tail", "events", "--client-properties", "dashboards.properties", *FROM_START)
        assert FIRST_EVENT in read.stdout

        assert "takes no core node" in server.run("server", "add", "node", "--host", "127.0.0.1").stderr
        token, _ = added(server, stack, "bridge")
        shutil.copy(server.home / "kafka.properties", second.home)
        (second.home / "secrets").write_text("password=wet")
        assert "bridge-2 has joined" in joined(second, "bridge", token, "--client-properties", "kafka.properties")
        edge_log, uplink = plant.root / "tidegate-edge.log", f"127.0.0.1:{second.ports['uplink']}"
        wait_until(lambda: uplink in edge_log.read_text(), PATIENCE_S, "the edge learns of the second bridge")
        server.must("bridge", "uninstall")
        publish.single("pumps/1", "through the second bridge", 1, hostname="127.0.0.1", port=plant.ports["devices"])
        read = server.must(
            "tail", "events", "--client-properties=dashboards.properties", "--from=earliest", "--count=2"
        )
        assert "through the second bridge" in read.stdout
