"""Tests listeners and user logins, with this project's Kafka client and with third-party ones."""

import asyncio
from dataclasses import replace

import confluent_kafka
import pytest
from aiokafka import AIOKafkaProducer

from tests.core.server.guarded import OFFICE, REQUESTS, admin_at, cluster_at, listener, tls_settings
from tests.core.server.harness import RawClient, batch_of, produce_fields, running_cluster, running_core, values_of
from tests.support.certificates import Authority
from tidegate import Consumer
from tidegate.errors import RefusedError
from tidegate.kafka_admin import RequestRefused
from tidegate.kafka_admin.access import add_acls, list_users, remove_user, set_password
from tidegate.kafka_settings import login_settings
from tidegate_core.cluster.metadata.image import MetadataImage, listeners_registered, node_unregistered, user_changed
from tidegate_core.cluster.metadata.metadata_log import decode_snapshot, encode_snapshot
from tidegate_core.cluster.replication.transport.messages import PEER_API
from tidegate_core.errors import NodeIsolated
from tidegate_core.front.access.logins import LoginExchange
from tidegate_core.protocol.versions import Api
from tidegate_core.settings import CoreSettings
from tidegate_runtime.address import Address
from tidegate_runtime.kafka_client.conversation import CoreUnreachable, LoginRefused
from tidegate_runtime.kafka_client.login import Login
from tidegate_values.event import StreamPartition
from tidegate_wire.kafka.acls import Acl
from tidegate_wire.kafka.messages import ErrorCode
from tidegate_wire.kafka.scram import Credential, Scram

MECHANISMS = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512")
ANNA = Login(protocol="SASL_PLAINTEXT", username="anna", password="pass, wörd=")


def allow(operation, resource, name):
    return Acl.from_words([resource, "literal", name, "User:anna", "*", operation, "allow"])


@pytest.fixture
async def core(tmp_path):
    """Anna may write `events`."""
    async with running_core(tmp_path, listeners=OFFICE, superusers=("root",)) as address:
        async with admin_at(address) as admin, RawClient.connect(address) as raw:
            await raw.create_topic("events")
            await set_password(admin, "anna", ANNA.password)
            await add_acls(admin, [allow("write", "topic", "events")])
        yield address


@pytest.fixture
def office(core, tmp_path):
    return listener(tmp_path)


async def stored(core):
    async with RawClient.connect(core) as raw:
        return values_of((await raw.fetch("events", 0)).records)


async def log_in(raw):
    await raw.ask(Api.SASL_HANDSHAKE, mechanism="PLAIN")
    answer = await raw.ask(Api.SASL_AUTHENTICATE, auth_bytes=f"\0anna\0{ANNA.password}".encode())
    assert answer.error_code is ErrorCode.none


def first_word_of_librdkafka(address, login):
    """None if a record was delivered."""
    heard = []
    settings = {"bootstrap.servers": str(address), "error_cb": heard.append, "log_level": 0}
    producer = confluent_kafka.Producer(settings | login_settings(login))
    producer.produce("events", b"librdkafka", on_delivery=lambda error, _: heard.append(error))
    while not heard:
        producer.poll(0.05)
    return heard[0]


@pytest.mark.slow
@pytest.mark.parametrize("mechanism", MECHANISMS)
async def test_clients_log_in_and_are_held_to_their_acls(core, office, mechanism):
    login = replace(ANNA, mechanism=mechanism)
    assert await asyncio.to_thread(first_word_of_librdkafka, office, login) is None
    async with AIOKafkaProducer(
        bootstrap_servers=str(office),
        security_protocol="SASL_PLAINTEXT",
        sasl_mechanism=mechanism,
        sasl_plain_username="anna",
        sasl_plain_password=ANNA.password,
    ) as producer:
        await producer.send_and_wait("events", b"aiokafka")
    assert await stored(core) == [b"librdkafka", b"aiokafka"]
    async with admin_at(office, login) as admin:
        with pytest.raises(RequestRefused, match="to read the stream events"):
            await admin.fetch_batches(StreamPartition("events", 0), 0, 1000)
    for wrong in (replace(login, password="other"), replace(login, username="nobody")):
        with pytest.raises(LoginRefused, match="wrong name or password"):
            await cluster_at(office, wrong)


async def test_a_consumer_is_refused_for_a_wrong_password_and_does_not_show_it(office):
    with pytest.raises(RefusedError, match="wrong name or password") as refused:
        await Consumer("events", core=str(office), login=replace(ANNA, password="hunter2"), timeout_s=60).__aenter__()
    assert "hunter2" not in str(refused.value)


async def test_a_consumer_goes_on_when_a_connection_ends_in_its_login(core, office, monkeypatch):
    async with admin_at(core) as admin:
        await add_acls(admin, [allow("read", "topic", "events")])
    assert await asyncio.to_thread(first_word_of_librdkafka, office, ANNA) is None
    answer, cuts = LoginExchange.answer, [NodeIsolated("it has just started") for _ in range(2)]

    def cut_at_first(exchange, frame):
        if cuts:
            raise cuts.pop()
        return answer(exchange, frame)

    monkeypatch.setattr(LoginExchange, "answer", cut_at_first)
    async with Consumer("events", core=str(office), login=ANNA, timeout_s=60) as consumer:
        assert (await anext(consumer)).payload == b"librdkafka"
    assert not cuts


async def test_a_login_where_there_is_none_and_none_where_there_is_one_are_told(core, office):
    with pytest.raises(LoginRefused, match="no login at this address"):
        await cluster_at(core, ANNA)
    error = await asyncio.to_thread(first_word_of_librdkafka, core, ANNA)
    assert error.code() == confluent_kafka.KafkaError._AUTHENTICATION
    with pytest.raises(CoreUnreachable, match="requires a login"):
        await cluster_at(office)
    with pytest.raises(CoreUnreachable, match="does not speak TLS") as caught:
        await cluster_at(office, replace(ANNA, protocol="SASL_SSL"))
    assert "SASL_PLAINTEXT" in caught.value.hint


async def test_nothing_is_done_before_a_login_or_behind_one_that_fails(tmp_path):
    async with running_core(tmp_path, listeners=OFFICE) as core, RawClient.connect(core) as operator:
        await operator.create_topic("events")
        requests = REQUESTS | {Api.PRODUCE: produce_fields("events", batch_of(b"early"))}
        for api in requests.keys() - {Api.API_VERSIONS, Api.SASL_HANDSHAKE}:
            async with RawClient.connect(listener(tmp_path)) as raw:
                with pytest.raises((EOFError, ConnectionError)):
                    await raw.ask(api, **requests[api])
        async with RawClient.connect(listener(tmp_path)) as raw:
            raw.send(Api.SASL_HANDSHAKE, mechanism="PLAIN")
            raw.send(Api.SASL_AUTHENTICATE, auth_bytes=b"\0\0")
            raw.send(Api.PRODUCE, **requests[Api.PRODUCE])
            assert await raw.closed_by_peer()
        assert await stored(core) == []


async def test_a_user_is_no_node_and_reads_no_credentials(core, office):
    async with admin_at(core) as admin, RawClient.connect(office) as raw:
        await add_acls(admin, [allow("read", "topic", "*")])
        await log_in(raw)
        assert (await raw.fetch("events", 0)).error_code is ErrorCode.none
        assert (await raw.fetch("__cluster_metadata", 0)).error_code is ErrorCode.topic_authorization_failed
        raw.writer.write((10).to_bytes(4) + PEER_API.to_bytes(2, signed=True) + bytes(8))
        assert await raw.closed_by_peer()
        await add_acls(admin, [allow("alter", "cluster", "kafka-cluster")])
    async with admin_at(office, ANNA) as anna:
        await set_password(anna, "ben", "his")
        with pytest.raises(RequestRefused, match="only a superuser"):
            await set_password(anna, "root", "hers")


async def test_old_clients_log_in_with_bare_messages(office):
    async with RawClient.connect(office) as raw:
        await raw.ask(Api.SASL_HANDSHAKE, 0, mechanism="PLAIN")
        message = f"anna\0anna\0{ANNA.password}".encode()
        raw.writer.write(len(message).to_bytes(4) + message)
        assert await raw.receive_frame() == b""
        assert (await raw.produce("events", batch_of(bytes(100_000)))).error_code is ErrorCode.none


@pytest.mark.slow
async def test_a_removed_user_loses_its_connections(core, office):
    async with admin_at(core) as admin, RawClient.connect(office) as raw:
        await log_in(raw)
        await remove_user(admin, "anna")
        assert await raw.closed_by_peer()
        assert await list_users(admin) == {}
    with pytest.raises(LoginRefused):
        await cluster_at(office, ANNA)


async def test_a_login_in_tls_needs_no_certificate_and_outlives_a_restart(tmp_path, monkeypatch):
    authority = Authority(tmp_path / "pki")
    node = authority.identity("core-1")
    settings = tls_settings(node, "core-1") | {"listeners": ("office=sasl_ssl://127.0.0.1:0",)}
    async with running_core(tmp_path, **settings) as core, admin_at(core, Login(identity=node)) as admin:
        await set_password(admin, "anna", ANNA.password)
    assert not any(b"pass, w" in file.read_bytes() for file in (tmp_path / "data").rglob("*") if file.is_file())
    async with running_core(tmp_path, **settings):
        office, login = listener(tmp_path), replace(ANNA, protocol="SASL_SSL")
        assert (await cluster_at(office, replace(login, authorities=authority.certificate))).nodes == {1: office}
        with pytest.raises(CoreUnreachable, match="not signed by a CA that this system trusts") as caught:
            await cluster_at(office, login)
        assert "core_authorities" in caught.value.hint
        monkeypatch.setenv("SSL_CERT_FILE", str(authority.certificate))
        assert (await cluster_at(office, login)).nodes == {1: office}


async def test_every_node_tells_a_client_the_addresses_of_the_listener_it_came_by(tmp_path):
    settings = {"listeners": (*OFFICE, "plant=127.0.0.1:0"), "advertised_listeners": ("plant=localhost:0",)}
    async with running_cluster(tmp_path, election_timeout_ms=2000, **settings) as nodes, asyncio.timeout(60):
        async with admin_at(nodes.addresses[await nodes.controller() % 3 + 1]) as admin:
            await set_password(admin, "anna", ANNA.password)
        office, plant = ({n: listener(tmp_path / str(n), name) for n in (1, 2, 3)} for name in ("office", "plant"))
        assert {address.host for address in plant.values()} == {"localhost"}
        for told, login in ((nodes.addresses, None), (plant, None), (office, replace(ANNA, mechanism="PLAIN"))):
            for address in told.values():
                while True:  # until this node has heard of everything
                    (cluster,) = await asyncio.gather(cluster_at(address, login), return_exceptions=True)
                    if len(getattr(cluster, "nodes", ())) == 3:
                        break
                assert cluster.nodes == told
        async with RawClient.connect(plant[1]) as raw:
            while True:
                found = (await raw.ask(Api.FIND_COORDINATOR, coordinator_keys=tuple("abcdefgh"))).coordinators
                if not any(one.error_code for one in found):
                    break
        assert all(Address(one.host, one.port) == plant[one.node_id] for one in found)


def test_a_snapshot_holds_users_and_listeners():
    image, copy = MetadataImage(1), MetadataImage(1)
    credentials = {scram: Credential.of(scram, b"salted", b"salt", 4096) for scram in Scram}
    image.apply(*user_changed("a:ü", credentials))
    for node in (1, 2):
        image.apply(*listeners_registered(node, {"office": Address("::1", 9)}))
    image.apply(*node_unregistered(2))
    copy.begin_anew(decode_snapshot(encode_snapshot(image)))
    assert (copy.users, copy.listeners) == ({"a:ü": credentials}, {1: {"office": Address("::1", 9)}})


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"listeners": ["a=http://h:1"]}, "is not NAME="),
        ({"listeners": ["a=h:1", "A=h:2"]}, "twice"),
        ({"listeners": ["a=0.0.0.0:1"]}, "advertised_listeners needs a="),
        ({"listeners": ["a=sasl_ssl://h:1"]}, "set tls_certificate"),
        ({"advertised_listeners": ["b=h:1"]}, "there is no b"),
        ({"listeners": ["a=h:1"], "superusers": ["root"]}, "superusers needs"),
    ],
)
def test_listeners_that_can_not_work_are_refused(tmp_path, settings, words):
    with pytest.raises(ValueError, match=words):
        CoreSettings(data_dir=tmp_path, **settings)
