"""On Apache Kafka, a gateway touches only the topics that it owns, and no retention ends its state."""

import asyncio
import json
import shlex
import time
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from random import Random

import pytest
from paho.mqtt import publish

from tests.bridge.batches import cut
from tests.bridge.fake_edge import FakeEdge
from tests.bridge.receipt_edge import ReceiptEdge
from tests.cli.commands.stream_checks import DAY_MS, Operator
from tests.cli.commands.tidegate import in_process, tidegate
from tests.interop.kafka_retention_checks import deliver_old_events, held
from tests.interop.providers import PROVIDERS, Provider
from tests.interop.shared_kafka import PATIENCE_S, SharedKafka
from tests.sdk.streams import Core
from tests.support.commits import V0_3_0, V0_5_0, parts_of
from tests.support.gateway import BRIDGES, Gateway
from tests.support.waiting import wait_until
from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.stream_tail import StreamTail
from tidegate.kafka_admin.user_streams import UserStreams
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.ownership import StreamOwnership
from tidegate_bridge.uplink.batch_checks import StreamPolicy
from tidegate_bridge.uplink.stream_finder import StreamFinder
from tidegate_runtime.enrolment.site_list import SiteList
from tidegate_wire.uplink.receipts import CHECK_AGAIN
from tidegate_wire.uplink.status_report import StreamStatus

pytestmark = [pytest.mark.peer("java"), pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with SharedKafka(tmp_path_factory.mktemp("kafka")) as kafka:
        yield kafka


@pytest.fixture
def kafka(cluster):
    cluster.clear()
    cluster.create("orders", {"retention.ms": str(DAY_MS)})
    return cluster


@pytest.fixture
def operator(kafka):
    return Operator(kafka.bootstrap)


def refusal(gateway, stream):
    """Report a stream, ask for it, and send to it all the same. Return why it is refused, or None."""

    async def send():
        async with FakeEdge("shop", gateway.ports["bridge"]) as edge:
            edge.be_present(online=True, streams=(StreamStatus(name=stream, stored=5, freed=5),))
            welcome = await edge.say_hello("events", stream)
            ack = await edge.send_and_wait(cut(welcome.producer_id, 0, [b"1"], edge=edge.edge), stream=stream)
            assert (ack.error and ack.error.code) == (welcome.refused_streams.get(stream) and "stream_not_allowed")
            return welcome.refused_streams.get(stream)

    return asyncio.run(send())


def ask(kafka, question):
    async def run():
        async with KafkaAdmin(kafka.bootstrap) as admin:
            return await question(admin)

    return asyncio.run(run())


def said(operator):
    status = operator.json("status")
    return json.dumps([status["attention"], status["notes"]])


def assert_no_command_touches(operator, stream):
    for line in ("alter {} --retention 1s --yes", "fix {}", "move {} 0=1 --yes", "delete {} --yes --force"):
        assert f"tidegate stream adopt {stream}" in operator.run(f"stream {line.format(stream)}", 4).stderr
    assert stream not in operator.json("stream fix")["checked"]


def test_a_topic_is_used_only_between_its_adoption_and_its_end(kafka, operator, tmp_path):
    before = kafka.settings("orders")
    with Gateway(tmp_path, cluster=kafka.bootstrap) as gateway:
        gateway.options["bridge"] = ["--streams", "events,o*"]
        gateway.start("bridge")
        assert "tidegate stream adopt orders" in refusal(gateway, "orders")
        wait_until(lambda: "`tidegate stream adopt orders`" in said(operator), PATIENCE_S, "status has the command")
        assert_no_command_touches(operator, "orders")
        assert ask(kafka, lambda admin: UserStreams(admin).find()) == {"events"}
        assert (kafka.settings("orders"), held(operator, "orders")) == (before, 1)

        operator.run("stream adopt orders")
        assert kafka.settings("orders") == before
        assert refusal(gateway, "orders") is None
        assert "orders" in operator.json("stream fix")["checked"]
        wait_until(lambda: "stream adopt" not in said(operator), PATIENCE_S, "the warning ends")

        operator.run("stream disown orders")
        wait_until(lambda: not is_granted(gateway, "orders"), PATIENCE_S, "the bridge learns of it")
        assert refusal(gateway, "orders")

        operator.run("stream adopt orders")
        asyncio.run(send_across_a_replacement(gateway, kafka))
        assert refusal(gateway, "orders")
        assert held(operator, "orders") == 1

        gateway.options["bridge"] = ["--streams", "events,orders"]
        gateway.restart("bridge")
        assert refusal(gateway, "orders") is None
        operator.run("stream alter orders --retention 2d --yes")


async def send_across_a_replacement(gateway, kafka):
    async with FakeEdge("shop", gateway.ports["bridge"]) as edge:
        producer_id = (await edge.say_hello("orders")).producer_id
        assert (await edge.send_and_wait(cut(producer_id, 0, [b"1"], edge="shop"), stream="orders")).error is None
        await asyncio.to_thread(kafka.delete, "orders")
        await asyncio.to_thread(kafka.create, "orders")
        assert (await edge.send_and_wait(cut(producer_id, 1, [b"2"], edge="shop"), stream="orders")).error


@pytest.mark.parametrize("creator", BRIDGES)
def test_a_site_learns_of_a_deletion_before_it_writes_to_the_topic_that_came_back(kafka, operator, tmp_path, creator):
    """Otherwise the site would count its new batch among the deleted events, and a resend would duplicate it."""

    async def write_across_a_deletion():
        async with ReceiptEdge("shop", gateway.ports["bridge"]) as edge:
            await edge.start()
            await asyncio.to_thread(kafka.delete, "events")
            if creator != "bridge":
                async with ReceiptEdge("depot", gateway.ports[creator]) as other:
                    await other.start()
            assert await edge.write_until_settled() == CHECK_AGAIN
            await edge.start()
            await edge.write(1)

    with Gateway(tmp_path, cluster=kafka.bootstrap) as gateway:
        gateway.start(*BRIDGES)
        asyncio.run(write_across_a_deletion())
        assert held(operator, "events") == 2


def test_state_that_a_retention_will_end_needs_attention_and_a_cap_does_not(kafka, operator, tmp_path):
    kafka.restrict(Provider({"*": "any", "cleanup.policy": None, "retention.ms": (1, 30 * DAY_MS)}))
    with Gateway(tmp_path, cluster=kafka.bootstrap) as gateway:
        gateway.start("bridge")
        deliver_old_events(gateway, "events")
        wait_until(lambda: "tidegate.streams" in said(operator), PATIENCE_S, "the bridge warns of every stream")
        assert "backlog may be" not in said(operator)
        assert "a backlog may be at most 30 days old" in json.dumps(operator.json("status")["weakened"])


def is_granted(gateway, stream):
    async def say_hello():
        async with FakeEdge("shop", gateway.ports["bridge"]) as edge:
            return stream not in (await edge.say_hello(stream)).refused_streams

    return asyncio.run(say_hello())


async def test_a_bridge_that_dies_after_a_creation_still_owns_the_topic(kafka):
    connect = partial(KafkaClient, [kafka.address], request_timeout_ms=30_000, chance=Random(1).random)
    first, second = connect(), connect()

    async def die():
        if "new" in (await first.refresh(["new"])).topics:
            raise SystemError

    try:
        first.after_creation = die
        with pytest.raises(SystemError):
            await StreamFinder(first, StreamPolicy(["*"], partitions=1), edge_streams_max=1).find("shop", ["new"])
        assert (await StreamOwnership(second).refusals(["new", "orders"])).keys() == {"orders"}
    finally:
        await first.close()
        await second.close()


@pytest.mark.long
def test_after_an_upgrade_writes_go_on_and_nothing_else_touches_a_doubtful_topic(kafka, operator, tmp_path):
    with Gateway(tmp_path, cluster=kafka.bootstrap) as gateway:
        with parts_of(V0_5_0.python_path()):
            gateway.start("bridge")
            assert refusal(gateway, "orders") is None
            gateway.stop("bridge")
        for line in ("events --retention 1d", "orders --retention 1s"):
            words = ["stream", "alter", *line.split(), "--yes", "--core", kafka.bootstrap]
            assert tidegate(*words, env={"PYTHONPATH": V0_5_0.python_path()}).returncode == 0
        before = kafka.settings("orders")
        gateway.start("bridge")
        assert refusal(gateway, "orders") is None
        wait_until(lambda: "nothing is deleted from orders," in said(operator), PATIENCE_S, "the bridge warns")
        assert "sites may write to orders as before the upgrade" in said(operator)
        assert_no_command_touches(operator, "orders")

        deliver_old_events(gateway, "events")
        operator.run("stream alter events --retention 1s --yes")
        wait_until(lambda: held(operator, "events") == 0, PATIENCE_S, "the bridge deletes from the stream it created")
        assert (kafka.settings("orders"), held(operator, "orders")) == (before, 3)
        operator.run("stream adopt orders")
        wait_until(lambda: held(operator, "orders") == 0, PATIENCE_S, "the retention applies again")

        for name in ("payroll", "wages"):
            kafka.create(name)
            assert refusal(gateway, name)
        assert "`tidegate stream adopt payroll wages`" in said(operator)


@pytest.mark.long
def test_a_site_of_a_version_without_records_of_streams_goes_on_writing(kafka, operator, tmp_path):
    """Only the producers' records show that version 0.3.0 has used a topic that an administrator created."""
    kafka.create("events")
    with Gateway(tmp_path, cluster=kafka.bootstrap) as gateway:
        for count, source in ((2, parts_of(V0_3_0.python_path())), (3, nullcontext())):
            with source:
                gateway.restart("bridge", "edge")
            publish.single("freezers/1", "-20", 1, hostname="127.0.0.1", port=gateway.ports["edge"])
            wait_until(lambda count=count: held(operator, "events") == count, PATIENCE_S, "the event arrives")
        assert "sites may write to events as before the upgrade" in said(operator)


@pytest.mark.long
def test_an_administrator_creates_the_printed_topics_for_a_bridge_that_may_not(kafka, operator, tmp_path):
    kafka.restrict(PROVIDERS["confluent-cloud"])
    kafka.run_script(operator.run("acl plan bridge --no-create").stdout)
    login = ["--client-properties", kafka.login("bridge")]
    assert "has not checked the settings" in in_process("stream", "plan", *login).stdout
    assert "may not create events" in in_process("doctor", *login).stdout
    script = operator.run("stream plan").stdout
    assert kafka.topics() == {"orders"}
    kafka.run_script(script)
    for line in (line for line in script.splitlines() if line.startswith("#")):
        operator.run(shlex.join(shlex.split(line.partition(": tidegate ")[2])))
    assert operator.run("stream plan").stdout == ""
    with Gateway(tmp_path, cluster=Path(login[1]).read_text().split()[0].partition("=")[2]) as gateway:
        gateway.options["bridge"] = login
        gateway.start("bridge")
        deliver_old_events(gateway, "events")
        assert operator.json("stream describe events")["retention_ms"] == 7 * DAY_MS
        assert "can't create" not in gateway.part("bridge").output()
    assert held(operator, "events") == 10


@pytest.mark.long
@pytest.mark.parametrize("who", ["bridge", "operator"])
def test_the_site_list_outlasts_a_capped_retention_and_compaction_after_an_upgrade(kafka, operator, tmp_path, who):
    """The cluster refuses a compaction lag, and compacts at once, so only the copies can save the earlier records."""
    kafka.restrict(PROVIDERS["ibm-standard"]._replace(limits={"*": "any", "min.compaction.lag.ms": None}))
    kafka.create("tidegate.sites", {"retention.ms": str(30 * DAY_MS)}, records=0)
    (plain := tmp_path / "client.properties").write_text("security.protocol=PLAINTEXT\n")

    def join_and_revoke(name):
        gateway.enrolled(name, tmp_path / name)
        gateway.site_command("revoke", name)

    def keys():
        return [record.key for record in site_records(kafka)]

    with Gateway(tmp_path, cluster=kafka.bootstrap) as gateway:
        gateway.prepare_sites()
        for name in BRIDGES:
            gateway.options[name] += ["--client-properties", str(plain)]
        with parts_of(V0_5_0.python_path()):
            gateway.start("bridge")
        join_and_revoke("north")
        assert keys().count(b"north") > 1
        if who == "operator":
            assert "admit no site" in json.dumps(operator.json("status")["weakened"])
            assert "tidegate.sites" in operator.run("stream fix").stdout
        else:
            gateway.start("bridge-2")
        wait_until(lambda: kafka.settings("tidegate.sites")["cleanup.policy"] == "compact", PATIENCE_S, "it migrates")
        assert sum(key.startswith(b"north ") for key in keys()) == keys().count(b"north")
        gateway.restart(*BRIDGES)
        gateway.wait_for_bridges()

        join_and_revoke("south")
        before = site_list(kafka)
        kafka.alter("tidegate.sites", {"segment.ms": 1, "min.cleanable.dirty.ratio": 0.0})

        def roll():
            Core(kafka.bootstrap).produce("tidegate.sites", 1, partitions=1, time_ms=time.time_ns() // 10**6)

        wait_until(lambda: roll() or keys().count(b"north") == 1, PATIENCE_S, "it is compacted")
        after = site_list(kafka)
        assert (after.records, after.is_revoked("north"), after.is_revoked("south")) == (before.records, True, True)

        gateway.restart(*BRIDGES)
        gateway.wait_for_bridges()
        kafka.delete("tidegate.sites")
        gateway.part("bridge-2").wait_for_log("site_list_out_of_date", PATIENCE_S)


def site_records(kafka):
    async def read(admin):
        return [record async for record in StreamTail(admin, "tidegate.sites").read_on()]

    return ask(kafka, read)


def site_list(kafka):
    listed = SiteList()
    listed.add_unverified(record.value for record in site_records(kafka))
    return listed
