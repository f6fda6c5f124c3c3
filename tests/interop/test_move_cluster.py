"""docs/operate/move.md as an operator types it: from the core to Apache Kafka and back, while events flow."""

import asyncio
import json
import subprocess
import threading
from contextlib import ExitStack, contextmanager

import paho.mqtt.client as paho
import pytest

from tests.support.apache_kafka import ApacheKafka
from tests.support.markdown import manual
from tests.support.ports import free_port
from tests.support.server import Machine
from tests.support.tls_clients import ACCEPTED, CONNECT, heard
from tests.support.waiting import wait_until
from tidegate import Consumer, Gateway, Login
from tidegate_admin.trust.enrolment import enrol
from tidegate_runtime.tls.identity import TlsIdentity

pytestmark = [pytest.mark.long, pytest.mark.peer("java"), pytest.mark.timeout(600)]

PATIENCE_S = 120
TO_KAFKA = manual("operate/move", "Move to Apache Kafka")
TO_CORE = manual("operate/move", "Move to the built-in core")


@contextmanager
def kafka_with_logins(directory, server):
    """The user `gateway` may do anything, and `bridge` has only a bridge's rights."""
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
    with ApacheKafka(directory, listeners={"SASL_PLAINTEXT": port}, properties=properties) as kafka:
        (server.home / "password").write_text("wet")
        for user, file in {"gateway": "kafka.properties", "bridge": "bridge.properties"}.items():
            server.must("user", "add", user, "--password-file", "password", "--core", kafka.address)
            login = f"security.protocol=SASL_PLAINTEXT\nsasl.username={user}\nsasl.password=wet\n"
            (server.home / file).write_text(f"bootstrap.servers=127.0.0.1:{port}\n{login}")
        server.must("acl", "add", "bridge", "--role", "bridge", "--core", kafka.address)
        yield Login(core=str(kafka.address))


class Device(paho.Client):
    """Publishes numbered events until it is stopped, and collects its commands."""

    def __init__(self, machine, name, **login):
        super().__init__(paho.CallbackAPIVersion.VERSION2, client_id=name, clean_session=False)
        self.commands, self.published, self._is_stopped = [], [], threading.Event()
        self.on_message = lambda _client, _data, message: self.commands.append(message.payload)
        self.on_connect = lambda *_: self.subscribe(f"tidegate/commands/{name}/+", qos=1)
        if login:
            self.username_pw_set(**login)
        self.connect_async("127.0.0.1", machine.ports["devices"])
        self.reconnect_delay_set(1, 1)
        self._publisher = threading.Thread(target=self._publish, daemon=True)

    def __enter__(self):
        self.loop_start()
        wait_until(self.is_connected, PATIENCE_S, "the device is connected")
        return self

    def __exit__(self, *_):
        self._is_stopped.set()
        self.disconnect()
        self.loop_stop()

    def start_publishing(self):
        self._publisher.start()

    def stop_publishing(self):
        self._is_stopped.set()
        self._publisher.join()

    def _publish(self):
        while not self._is_stopped.wait(0.05):
            payload = b"%d" % len(self.published)
            self.publish("readings", payload, qos=1).wait_for_publish(PATIENCE_S)
            self.published.append(payload)


def readings(login):
    async def read():
        async with Consumer("events", core=login.core, login=login, start="earliest", until_end=True) as consumer:
            return [event.payload async for event in consumer if event.topic == "readings"]

    return asyncio.run(read())


def history(login):
    """Each command with its deadline, and its outcomes."""

    async def read():
        async with Gateway(login.core, login=login) as gateway:
            return await gateway.history()

    return asyncio.run(read())


def waiting(login):
    return [command for command, outcomes in history(login) if not any(outcome.final for outcome in outcomes)]


def systemctl(machine, *words):
    subprocess.run([machine.systemctl, *words], env=machine.env, check=True)


def joined_site(server, name):
    enrol(server.token(name), server.home / name)
    return TlsIdentity(*(server.home / name / file for file in ("site.crt", "site.key", "authority.crt")))


def follow_without_the_bridges_copy(server, section):
    """The bridge's own copy of the site list is deleted first, so that only the cluster can know of a revocation."""
    must = server.run

    def run(*words):
        if words[:2] == ("cluster", "move") and "--dry-run" not in words:
            (copy,) = (file for file in server.root.rglob("*-site-list.jsonl"))
            copy.unlink()
        return must(*words)

    server.run = run
    server.follow(section)
    del server.run


def test_a_gateway_moves_to_apache_kafka_and_back(tmp_path):
    with ExitStack() as stack:
        server, online, offline = (stack.enter_context(Machine(tmp_path / name)) for name in ("gw", "one", "two"))
        kafka = stack.enter_context(kafka_with_logins(tmp_path, server))
        server.must(*server.server_install())
        admin = TlsIdentity(*(server.etc / "tls" / file for file in ("admin.crt", "admin.key", "authority.crt")))
        core, uplink = (
            Login(identity=admin, core=f"localhost:{server.ports['core']}"),
            f"localhost:{server.ports['uplink']}",
        )
        server.must("stream", "create", "alarms", "--partitions", "5", "--retention", "90d")
        online.must(*online.edge_join(server.token("plant-1")))
        offline.must(*offline.edge_join(server.token("plant-2")))
        stolen, stolen_later = joined_site(server, "plant-3"), joined_site(server, "plant-4")
        server.must("site", "revoke", "plant-3")
        server.must("reader", "add", "dashboards", "--stream", "events")
        server.must("group", "reset", "dashboards", "--stream", "events", "--to", "start", "--yes")

        pump = stack.enter_context(Device(online, "pump"))
        pump.start_publishing()
        server.must("command", "send", "plant-1", "pump", "before", "--once")
        systemctl(offline, "stop", "tidegate-edge")
        for payload in ("open", "close"):
            server.must("command", "send", "plant-2", "valve", payload, "--once", "--wait", "0")
        (server.home / "fleet.toml").write_text("[sites.plant-2.devices.valve]\nsetpoint = 21.5\n")
        server.must("config", "apply", "fleet.toml", "--site", "plant-2", "--no-wait")
        password = server.run("device", "add", "plant-2/valve").stdout.split()[-1]
        waited = waiting(core)
        assert [command.topic for command in waited] == ["", ""]

        too_early = server.run("server", "install", "--client-properties", "kafka.properties")
        assert "the gateway has not moved to" in too_early.stderr
        weak = server.run("cluster", "move", "--to-client-properties", "bridge.properties", "--dry-run")
        assert "does not allow this login to alter-configs tidegate.commands" in weak.stderr
        follow_without_the_bridges_copy(server, TO_KAFKA)

        assert [heard(uplink, site, CONNECT) == ACCEPTED for site in (stolen_later, stolen)] == [True, False]
        assert waiting(kafka) == waited
        alarms = json.loads(server.must("stream", "describe", "alarms", "--json").stdout)
        assert (len(alarms["partitions"]), alarms["settings"]["retention.ms"]) == (5, str(90 * 86_400_000))
        assert "message.timestamp.type LogAppendTime" in " ".join(
            server.must("stream", "describe", "tidegate.commands").stdout.split()
        )
        systemctl(offline, "start", "tidegate-edge")

        def standing():
            return [
                one["state"] for one in json.loads(server.must("site", "desired", "plant-2", "--json").stdout)["sites"]
            ]

        wait_until(lambda: standing() == ["in sync"] * 2, PATIENCE_S, "the desired state has moved too")
        valve = stack.enter_context(Device(offline, "valve", username="valve", password=password))
        wait_until(lambda: not waiting(kafka), PATIENCE_S, "the waiting commands have ended")
        assert "in sync" in server.must("config", "diff", "fleet.toml", "--site", "plant-2").stdout
        server.must("site", "revoke", "plant-4")
        wait_until(lambda: readings(kafka), PATIENCE_S, "events arrive in Kafka")
        ended = history(kafka)

        follow_without_the_bridges_copy(server, TO_CORE)

        newcomer = joined_site(server, "plant-5")
        assert [heard(uplink, site, CONNECT) == ACCEPTED for site in (newcomer, stolen, stolen_later)] == [1, 0, 0]
        assert history(core) == ended
        for site, device in (("plant-1", "pump"), ("plant-2", "valve")):
            server.must("command", "send", site, device, "after")
        assert (pump.commands, valve.commands) == ([b"before", b"after"], [b"open", b"close", b"after"])
        pump.stop_publishing()
        wait_until(lambda: pump.published[-1] in readings(core), PATIENCE_S, "the last event has arrived")
        in_core, in_kafka = readings(core), readings(kafka)
        first = int(in_kafka[0])
        assert in_core[:first] + in_kafka + in_core[first:] == pump.published
