"""Logins at an Apache Kafka that is set up as hosted ones are, with each mechanism; and Kafka's tools at the core."""

import asyncio
import subprocess
import sys
import time
from base64 import b64encode
from dataclasses import replace
from random import Random
from types import SimpleNamespace
from urllib.parse import quote_plus

import pytest
from kio.schema.alter_client_quotas.v0.request import AlterClientQuotasRequest
from structlog.testing import capture_logs

from tests.admin.observe.looking import see
from tests.cli.commands.tidegate import tidegate
from tests.core.server.guarded import OFFICE, admin_at, cluster_at, listener
from tests.core.server.harness import batch_of, running_core
from tests.support.apache_kafka import BRIEF, DOWNLOAD_TIMEOUT_S, ApacheKafka, KafkaTools
from tests.support.certificates import Authority
from tests.support.gateway import Gateway
from tests.support.ports import free_ports
from tests.support.token_server import TokenServer
from tests.support.waiting import until
from tidegate import Consumer
from tidegate.errors import RefusedError
from tidegate.kafka_admin.access import add_acls, list_acls, list_users, remove_acls, remove_user, set_password
from tidegate_admin.observe.state.kafka_feed import KafkaFeed
from tidegate_bridge.kafka.api import TopicSpec
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_core.protocol.translate import compose
from tidegate_runtime.address import Address
from tidegate_runtime.kafka_client.conversation import CoreUnreachable, LoginRefused
from tidegate_runtime.kafka_client.login import MECHANISMS, PROTOCOLS, Login
from tidegate_wire.kafka.acls import Acl, AclFilter
from tidegate_wire.kafka.messages import ErrorCode

pytestmark = pytest.mark.timeout(DOWNLOAD_TIMEOUT_S + 120)

SECRET = "s3cret+/="
SECURITY = "org.apache.kafka.common.security"
ONE = TopicSpec(partitions=1, configs={})
SESSION_S = 10


@pytest.fixture(scope="module")
def hosted(tmp_path_factory):
    """Anna may do everything, the guest only write."""
    directory = tmp_path_factory.mktemp("hosted")
    authority = Authority(directory / "pki")
    identity, keys = authority.identity("kafka"), directory / "keys.json"
    (directory / "kafka.pem").write_text(identity.key.read_text() + identity.certificate.read_text())
    ports = dict(zip(("SASL_PLAINTEXT", "SASL_SSL"), free_ports(2), strict=True))
    properties = {
        "sasl.enabled.mechanisms": ",".join(MECHANISMS),
        "sasl.oauthbearer.jwks.endpoint.url": keys.as_uri(),
        "sasl.oauthbearer.expected.audience": "kafka",
        "sasl.oauthbearer.expected.issuer": "tests",
        "sasl.oauthbearer.jwt.validator.class": f"{SECURITY}.oauthbearer.BrokerJwtValidator",
        "ssl.keystore.type": "PEM",
        "ssl.keystore.location": directory / "kafka.pem",
        "listener.security.protocol.map": ",".join(["CONTROLLER:PLAINTEXT", *(f"{name}:{name}" for name in PROTOCOLS)]),
        "broker.session.timeout.ms": 60_000,
        "message.max.bytes": 100_000,
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:ANONYMOUS;User:anna",
    }
    for prefix in (f"listener.name.{protocol.lower()}" for protocol in ports):
        users = f'user_anna="{SECRET}" user_guest="{SECRET}"'
        properties |= {
            f"{prefix}.plain.sasl.jaas.config": f"{SECURITY}.plain.PlainLoginModule required {users};",
            f"{prefix}.scram-sha-256.sasl.jaas.config": f"{SECURITY}.scram.ScramLoginModule required;",
            f"{prefix}.scram-sha-512.sasl.jaas.config": f"{SECURITY}.scram.ScramLoginModule required;",
            f"{prefix}.oauthbearer.sasl.jaas.config": f"{SECURITY}.oauthbearer.OAuthBearerLoginModule required;",
            f"{prefix}.oauthbearer.connections.max.reauth.ms": 3_600_000,
            f"{prefix}.oauthbearer.sasl.server.callback.handler.class": (
                f"{SECURITY}.oauthbearer.OAuthBearerValidatorCallbackHandler"
            ),
        }

    def way(mechanism, protocol="SASL_SSL"):
        login = Login(
            protocol=protocol,
            mechanism=mechanism,
            username="anna",
            password=SECRET,
            token_url=tokens.url if mechanism == "OAUTHBEARER" else "",
            scope="kafka",
            authorities=authority.certificate,
        )
        return Address("127.0.0.1", ports[protocol]), login

    async def set_up():
        quota = {
            "entity": [{"entity_type": "user", "entity_name": "guest"}],
            "ops": [{"key": "producer_byte_rate", "value": 1024.0}],
        }
        async with admin_at(kafka.address) as admin, asyncio.timeout(60):
            await admin.call_any(compose(AlterClientQuotasRequest, {"entries": [quota]}))
            await add_acls(admin, [Acl.from_words(["topic", "literal", "*", "User:guest", "*", "write", "allow"])])
            await set_password(admin, "anna", SECRET)

            async def logged_in():
                try:
                    return await cluster_at(*way("SCRAM-SHA-512"))
                except LoginRefused, CoreUnreachable:  # the broker still loads the accounts, or what TLS needs
                    return None

            return await until(logged_in, "the login works", 300, every_s=0.05)

    with TokenServer("anna", SECRET) as tokens:
        keys.write_text(tokens.key_set())
        allowed = f"-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={keys.as_uri()}"
        with ApacheKafka(directory, java_options=(*BRIEF, allowed), listeners=ports, properties=properties) as kafka:
            asyncio.run(set_up())
            yield SimpleNamespace(way=way, tokens=tokens, kafka=kafka, authority=authority)


@pytest.fixture
async def producer():
    clients = []

    def make(address, login):
        clients.append(KafkaClient([address], login=login, request_timeout_ms=30_000, chance=Random(1).random))
        return clients[-1]

    yield make
    for client in clients:
        await client.close()


async def first_record(client, topic, value=b"first"):
    """A new partition's leader may not know yet that it is one."""
    await client.ensure_topics({topic: ONE})
    connection = await client.leader(topic, 0)
    while (code := (await connection.produce(topic, 0, batch_now(value), 30_000)).error_code).retriable:
        pass
    assert code is ErrorCode.none
    return connection


def batch_now(value):
    return batch_of(value, timestamp_ms=time.time_ns() // 1_000_000)


@pytest.mark.parametrize("protocol", ["SASL_PLAINTEXT", "SASL_SSL"])
@pytest.mark.parametrize("mechanism", MECHANISMS)
async def test_the_bridges_client_writes_and_the_sdk_reads(hosted, producer, mechanism, protocol):
    (address, login), topic = hosted.way(mechanism, protocol), f"{mechanism}-{protocol}"
    await first_record(producer(address, login), topic)
    async with Consumer(topic, core=str(address), login=login, timeout_s=60) as consumer:
        assert (await anext(aiter(consumer))).payload == b"first"


@pytest.mark.parametrize("mechanism", ["PLAIN", "SCRAM-SHA-256", "OAUTHBEARER"])
async def test_a_wrong_secret_is_a_refusal_that_does_not_show_it(hosted, mechanism):
    address, login = hosted.way(mechanism)
    wrong = replace(login, password="hunter2")
    with pytest.raises(LoginRefused, match="secret") as ours:
        await cluster_at(address, wrong)
    with pytest.raises(RefusedError) as librdkafkas:
        await Consumer("events", core=str(address), login=wrong, timeout_s=30).__aenter__()
    assert "hunter2" not in f"{ours.value} {librdkafkas.value}"


@pytest.mark.parametrize("encode", [quote_plus, str], ids=["decoding server", "literal server"])
def test_a_secret_with_a_plus_works_in_a_program_that_has_only_librdkafka(hosted, monkeypatch, encode):
    """It is a new process, because the clients of one process share the form of the secret that was accepted."""
    monkeypatch.setattr(
        hosted.tokens, "authorization", "Basic " + b64encode(f"anna:{encode(SECRET)}".encode()).decode()
    )
    address, login = hosted.way("OAUTHBEARER", "SASL_PLAINTEXT")
    program = f"""
import asyncio
from tidegate import Consumer, Login

async def main():
    login = Login(protocol="SASL_PLAINTEXT", username="anna", password="{SECRET}", token_url="{login.token_url}",
                  scope="kafka")
    async with Consumer("none", core="{address}", login=login, wait_for_streams=True, timeout_s=60) as consumer:
        assert await consumer.cluster_id()

asyncio.run(main())
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=120)


async def test_other_mistakes_are_named(hosted):
    address, login = hosted.way("OAUTHBEARER")
    with pytest.raises(LoginRefused, match="rejects the token"):
        await cluster_at(address, replace(login, scope="another"))
    with pytest.raises(CoreUnreachable, match="it speaks TLS"):
        await cluster_at(address)
    with pytest.raises(LoginRefused, match="no login at this address"):
        await cluster_at(hosted.kafka.address, replace(login, protocol="SASL_PLAINTEXT"))
    with pytest.raises(CoreUnreachable, match=r"(wants|requires) a login"):
        await cluster_at(hosted.way("PLAIN", "SASL_PLAINTEXT")[0])


async def test_a_busy_connection_and_a_consumer_outlive_their_tokens(hosted, producer, monkeypatch):
    monkeypatch.setattr(hosted.tokens, "life_s", SESSION_S)
    for share in ("connection.SESSION_SHARE", "oauth.FRESH_SHARE"):  # early, so that a stall has most of a session
        monkeypatch.setattr(f"tidegate_runtime.kafka_client.{share}", 0.1)
    address, login = hosted.way("OAUTHBEARER")
    connection, sent = await first_record(producer(address, login), "long", b"0"), []
    async with Consumer("long", core=str(address), login=login, timeout_s=60) as consumer:
        expired_at = time.monotonic() + SESSION_S + 1.5
        while time.monotonic() < expired_at:
            sent.append(connection.produce("long", 0, batch_now(b"%d" % (len(sent) + 1)), 30_000))
            await asyncio.gather(asyncio.sleep(0.005), *sent[-4:-3])
        assert [result.base_offset for result in await asyncio.gather(*sent)] == list(range(1, len(sent) + 1))
        async for event in consumer:
            assert int(event.payload) == event.offset
            if event.offset == len(sent):
                break


async def test_each_limit_is_told_once_with_what_to_do(hosted, producer):
    address, login = hosted.way("PLAIN")
    anna, guest = producer(address, login), producer(address, replace(login, username="guest"))
    with capture_logs() as lines:
        for _ in range(2):
            await first_record(anna, "limited")
            await guest.ensure_topics({"new": ONE})
        await first_record(guest, "limited", bytes(90_000))
    remedies = [line["remedy"] for line in lines if line["event"] == "core_limit"]
    wanted = ("batch_bytes_max = 100000", "three nodes", "producer.id.expiration.ms", "stream plan --stream=new")
    wanted += ("allow this bridge DescribeConfigs", "producer_byte_rate")
    assert all(words in remedy for words, remedy in zip(wanted, remedies, strict=True))
    assert anna.limits.batch_bytes_max == 100_000


async def test_users_and_acls_of_apache_kafka_are_listed_and_removed(hosted):
    acl = Acl.from_words(["group", "prefixed", "g", "User:ben", "*", "read", "deny"])
    async with admin_at(*hosted.way("PLAIN")) as admin, asyncio.timeout(60):
        await add_acls(admin, [acl])
        await set_password(admin, "ben", SECRET)
        while len((await list_users(admin)).get("ben", ())) < 2 or not await list_acls(admin, AclFilter(*acl)):
            pass  # the broker hears of it after the controller
        assert await remove_acls(admin, [AclFilter(principal="User:ben")]) == [acl]
        await remove_user(admin, "ben")
        while "ben" in await list_users(admin):
            pass


def java_properties(path, address, protocol):
    path.write_text(
        f"bootstrap.servers={address}\nsecurity.protocol={protocol}\nsasl.mechanism=SCRAM-SHA-512\n"
        f'sasl.jaas.config={SECURITY}.scram.ScramLoginModule required \\\n  username="anna" password="{SECRET}";\n'
    )
    return path


def test_one_file_takes_a_gateway_and_its_commands_there(hosted, tmp_path, monkeypatch):
    monkeypatch.setenv("SSL_CERT_FILE", str(hosted.authority.certificate))
    address, _ = hosted.way("PLAIN")
    file = ["--client-properties", str(java_properties(tmp_path / "client.properties", address, "SASL_SSL"))]
    with Gateway(tmp_path, options={"bridge": file}) as gateway:
        gateway.ports["core"] = address.port
        gateway.start("bridge", "edge")
        assert gateway.start_fleet(devices=3, rate_hz=50, seconds=1).wait(60) == 0
        gateway.site.wait_drained()
        said = gateway.part("bridge").output()
        for command, words in (
            (f"verify --ledger {tmp_path}/ledger-d.jsonl --stream events", "lost"),
            ("tail events --from earliest --count 1", " edge-1 "),
            ("doctor", "all with a leader"),
            ("config explain bridge --listen 127.0.0.1:0", str(address)),
        ):
            result = tidegate(*command.split(), *file)
            assert result.returncode == 0, result.stdout + result.stderr
            assert words in result.stdout
            said += result.stdout + result.stderr
        assert SECRET not in said
        asyncio.run(_monitor_sees_the_edge(Login.from_properties(file[1])))


async def _monitor_sees_the_edge(login):
    feed = KafkaFeed(login.core, login=login)
    async with asyncio.TaskGroup() as tasks:
        running = tasks.create_task(feed.run())
        await see(feed, lambda picture: [edge.name for edge in picture.edges] == ["edge-1"])
        running.cancel()


async def test_kafkas_tool_makes_a_user_of_the_core_and_logs_in_as_that(tmp_path):
    async with running_core(tmp_path, listeners=OFFICE) as core:
        users = ("kafka-configs", "--entity-type", "users")
        add = ("--alter", "--entity-name", "anna", "--add-config", f"SCRAM-SHA-512=[iterations=8192,password={SECRET}]")
        await asyncio.to_thread(KafkaTools(str(core)).run, *users, *add)
        office = listener(tmp_path)
        anna = KafkaTools(str(office), java_properties(tmp_path / "anna.properties", office, "SASL_PLAINTEXT"))
        assert "'anna' are SCRAM-SHA-512=iterations=8192" in await asyncio.to_thread(anna.run, *users, "--describe")
