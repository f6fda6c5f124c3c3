"""Tests that ACLs set with Apache Kafka's own tool apply on a cluster of real nodes, also after the controller dies."""

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer
from confluent_kafka.admin import (  # type: ignore[attr-defined]  # its documentation names them there
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
    ResourcePatternType,
    ResourceType,
)
from confluent_kafka.cimpl import NewTopic
from kio.schema.metadata.v9.request import MetadataRequest

from tests.interop.kafka_clients import client_options, tidegate
from tests.support.apache_kafka import KafkaTools
from tests.support.certificates import Authority, tls_options
from tests.support.cluster import Cluster
from tests.support.processes import TidegatePart
from tests.support.waiting import wait_until
from tidegate.kafka_admin import KafkaAdmin
from tidegate_runtime.tls.identity import TlsIdentity

TIMEOUT_S = 60.0
GROUP = "readers"
ANY_ACL: list[Any] = [
    *(ResourceType.ANY, None, ResourcePatternType.ANY),
    *(None, None, AclOperation.ANY, AclPermissionType.ANY),
]


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "pki")


@contextmanager
def guarded(directory: Path, authority: Authority, size: int) -> Iterator[Cluster]:
    """So many nodes, whose administrator is `admin`."""
    with Cluster(directory, size) as cluster:
        superusers = ",".join(["admin", *(f"node-{node}" for node in cluster.plans)])
        for node, plan in cluster.plans.items():
            plan.options = [*tls_options(authority.identity(f"node-{node}")), "--superusers", superusers]
        cluster.start()
        yield cluster
        cluster.stop(*cluster.running())


@pytest.fixture
def cluster(tmp_path: Path, authority: Authority) -> Iterator[Cluster]:
    with guarded(tmp_path, authority, 3) as cluster:
        yield cluster


@pytest.fixture
def admin(authority: Authority) -> TlsIdentity:
    return authority.identity("admin")


@pytest.fixture
def kafka(tmp_path: Path, cluster: Cluster, admin: TlsIdentity) -> KafkaTools:
    pem, config = tmp_path / "admin.pem", tmp_path / "admin.properties"
    pem.write_bytes(admin.key.read_bytes() + admin.certificate.read_bytes())
    config.write_text(
        "security.protocol=SSL\nssl.keystore.type=PEM\nssl.truststore.type=PEM\n"
        f"ssl.keystore.location={pem}\nssl.truststore.location={admin.authorities}\n",
        encoding="utf-8",
    )
    return KafkaTools(cluster.bootstrap, config)


def refusal_of_produce(core: str, identity: TlsIdentity, value: str) -> KafkaError | None:
    """What becomes of an event; None: it is stored."""
    answers: list[KafkaError | None] = []
    producer = Producer({"bootstrap.servers": core, "enable.idempotence": True} | client_options(identity))
    producer.produce("events", value, on_delivery=lambda error, _message: answers.append(error))
    assert producer.flush(TIMEOUT_S) == 0
    return answers[0]


def nodes_that_list_the_topic(cluster: Cluster, identity: TlsIdentity) -> set[int]:
    """Each node applies its own copy of the ACLs, and lists a topic only to a client that has a right to it."""
    request = MetadataRequest(
        topics=None, include_cluster_authorized_operations=False, include_topic_authorized_operations=False
    )

    async def lists_topic(node: int) -> bool:
        async with KafkaAdmin(cluster.addresses([node]), tls=identity) as client:
            return any(topic.name == "events" for topic in (await client.call_node(node, request)).topics)

    return {node for node in cluster.running() if asyncio.run(lists_topic(node))}


def read(core: str, identity: TlsIdentity, count: int) -> list[bytes | None]:
    """So many events, as a member of the group; raises what the core has against it."""
    options: dict[str, Any] = {"bootstrap.servers": core, "group.id": GROUP, "auto.offset.reset": "earliest"}
    consumer = Consumer(options | client_options(identity))
    values: list[bytes | None] = []
    deadline_s = time.monotonic() + TIMEOUT_S
    try:
        consumer.subscribe(["events"])
        while len(values) < count:
            assert time.monotonic() < deadline_s, values
            message = consumer.poll(1.0)
            if message is not None and (error := message.error()) is not None:
                raise KafkaException(error)
            if message is not None:
                values.append(message.value())
    finally:
        consumer.close()
    return values


def test_kafka_acls_gives_rights_and_takes_them_back_and_all_nodes_keep_to_them(
    cluster: Cluster, authority: Authority, admin: TlsIdentity, kafka: KafkaTools
) -> None:
    writer, reader = authority.identity("writer"), authority.identity("reader")
    client = AdminClient({"bootstrap.servers": cluster.bootstrap} | client_options(admin))
    client.create_topics([NewTopic("events", 3, 3)])["events"].result(TIMEOUT_S)
    refused = refusal_of_produce(cluster.bootstrap, writer, "forged")
    assert refused is not None
    assert refused.code() in {KafkaError.TOPIC_AUTHORIZATION_FAILED, KafkaError.CLUSTER_AUTHORIZATION_FAILED}
    with pytest.raises(KafkaException, match="GROUP_AUTHORIZATION_FAILED"):
        read(cluster.bootstrap, reader, 1)

    asked = ("--consumer", "--topic", "eve", "--resource-pattern-type", "prefixed", "--group", "read")
    kafka.run("kafka-acls", "--add", "--allow-principal", "User:reader", *asked)
    added = kafka.run("kafka-acls", "--add", "--allow-principal", "User:writer", "--producer", "--topic", "events")
    assert "principal=User:writer, host=*, operation=WRITE, permissionType=ALLOW" in added
    # A node applies the changes in order, so a node that has the writer's ACLs also has the reader's.
    wait_until(lambda: len(nodes_that_list_the_topic(cluster, writer)) == 3, TIMEOUT_S, "all nodes have the ACLs")
    assert refusal_of_produce(cluster.bootstrap, writer, "one") is None
    assert read(cluster.bootstrap, reader, 1) == [b"one"]

    killed = client.list_topics(timeout=TIMEOUT_S).controller_id
    cluster.kill(killed)
    wait_until(lambda: refusal_of_produce(cluster.bootstrap, writer, "two") is None, TIMEOUT_S, "others go on")
    listed = kafka.run("kafka-acls", "--list", "--topic", "events", "--resource-pattern-type", "match")
    assert "User:writer" in listed
    assert "User:reader" in listed
    kafka.run("kafka-acls", "--remove", "--force", "--topic", "events")
    wait_until(lambda: not nodes_that_list_the_topic(cluster, writer), TIMEOUT_S, "no node has the writer's ACLs")
    assert refusal_of_produce(cluster.bootstrap, writer, "forged") is not None
    cluster.start(killed)
    assert read(cluster.bootstrap, reader, 1) == [b"two"]


def test_librdkafkas_admin_sets_acls_and_each_part_says_which_one_it_lacks(
    tmp_path: Path, authority: Authority, admin: TlsIdentity
) -> None:
    with guarded(tmp_path, authority, 1) as cluster:
        core = cluster.bootstrap
        client = AdminClient({"bootstrap.servers": core} | client_options(admin))
        options = ["--core", core, *tls_options(authority.identity("bridge-1"))]
        with TidegatePart(["bridge", "--listen", "127.0.0.1:0", *options], tmp_path) as bridge:
            lacks = "a bridge needs ACLs for Write and Create on its topics, and for Read on those named tidegate.*"
            bridge.wait_for_log(lacks, TIMEOUT_S)
            doctor = tidegate("doctor", *options)
            assert "User:bridge-1 may not describe the cluster" in doctor.stdout
            picture = tmp_path / "monitor.svg"

            def monitor_says_why() -> bool:
                watched = tidegate("tui", "--screenshot", str(picture), "--seconds", "3", "--screen", "edges", *options)
                assert watched.returncode == 0, watched.stderr
                return "an&#160;ACL&#160;that&#160;allows&#160;Read" in picture.read_text(encoding="utf-8")

            wait_until(monitor_says_why, 2 * TIMEOUT_S, "the monitor says what it lacks")

            def acl(topic: str, operation: AclOperation) -> AclBinding:
                where, allows = (ResourceType.TOPIC, topic, ResourcePatternType.LITERAL), AclPermissionType.ALLOW
                return AclBinding(*where, "User:bridge-1", "*", operation, allows)

            wanted = [acl("*", AclOperation.WRITE), acl("*", AclOperation.CREATE)]
            wanted.append(acl("tidegate.producers", AclOperation.READ))
            for made in client.create_acls(wanted).values():
                made.result(TIMEOUT_S)
            bridge.wait_for_log("topic_created", TIMEOUT_S)
            assert bridge.terminate() == 0
        everything = AclBindingFilter(*ANY_ACL)
        assert set(client.describe_acls(everything).result(TIMEOUT_S)) == set(wanted)
        (deleted,) = client.delete_acls([everything]).values()
        assert set(deleted.result(TIMEOUT_S)) == set(wanted)
