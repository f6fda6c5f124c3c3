"""Checks retention and old timestamps on a real Apache Kafka. `test_apache_kafka_as_core` runs them on its node."""

import asyncio
import json
import time
from dataclasses import replace
from functools import partial
from random import Random

import pytest
from structlog.testing import capture_logs

from tests.bridge.batches import TIME_MS, cut
from tests.bridge.conftest import stop
from tests.bridge.fake_edge import FakeEdge
from tests.cli.commands.stream_checks import DAY_MS, Operator
from tests.cli.commands.tidegate import in_process
from tests.interop import kafka_duplicate_checks as duplicates
from tests.sdk.streams import Core
from tests.support.commits import V0_2_0, parts_of
from tests.support.gateway import Gateway
from tests.support.waiting import until, wait_until
from tidegate.kafka_admin import KafkaAdmin, stream_safety, streams
from tidegate.kafka_admin.access import add_acls, remove_acls
from tidegate.kafka_admin.errors import RequestRefused
from tidegate_admin.observe.doctor.core import judge_core, measure_core
from tidegate_bridge.errors import CoreUnreachable
from tidegate_bridge.kafka import api, retention_store
from tidegate_bridge.kafka.client import KafkaClient
from tidegate_bridge.kafka.ownership import StreamOwnership
from tidegate_bridge.kafka.producer_connection import ProducerConnection
from tidegate_bridge.kafka.retention import Retention
from tidegate_runtime.kafka_client.connection import KafkaConnection
from tidegate_wire.kafka.acls import Acl, AclFilter


def deliver_old_events(gateway, stream, count=10):
    async def deliver():
        async with FakeEdge("edge-late", gateway.ports["bridge"]) as edge:
            welcome = await edge.say_hello(stream)
            ack = await edge.send_and_wait(cut(welcome.producer_id, 0, [b"old"] * count, edge=edge.edge), stream=stream)
            assert ack.error is None

    asyncio.run(deliver())


def held(operator, stream):
    return operator.json(f"stream describe {stream}")["events"]


def wait_for_kafkas_retention(operator):
    """Return when Kafka has deleted old events that were written after this call began."""
    control = Core(operator.core).new_stream(1)
    Core(operator.core).produce(control, 1, partitions=1)
    wait_until(lambda: held(operator, control) == 0, 60, "Kafka deletes old events from an ordinary topic")


def check_retention_follows_arrival(gateway):
    operator = Operator(gateway.address("core"))
    assert (
        operator.json("stream create brief --retention 2s --set cleanup.policy=compact,delete")["retention_ms"] == 2_000
    )
    Core(operator.core).produce("brief", 8, time_ms=int(time.time() * 1000) + 9_000 * DAY_MS)
    deliver_old_events(gateway, "late")
    wait_for_kafkas_retention(operator)
    wait_until(lambda: held(operator, "brief") == 0, 60, "the bridge deletes events from the future")
    assert [event.event_time_ms for event in gateway.read("late")] == list(range(TIME_MS, TIME_MS + 10))
    for stream in ("late", "tidegate.losses"):
        described = operator.json(f"stream describe {stream}")
        assert stored_retention(operator.core, stream) == "-1"
        assert (described["retention_ms"], described["settings"]["flush.messages"]) == (7 * DAY_MS, "1")
        assert [one["setting"] for one in described["problems"]] == ["replication factor"]

    operator.run("stream alter late --retention 1s --yes")
    wait_until(lambda: held(operator, "late") == 0, 60, "the bridge applies a shorter retention")
    assert operator.json("stream alter late --unset retention.ms --yes")["retention_ms"] == 7 * DAY_MS
    operator.run("stream delete brief late --yes")


def check_existing_stream_is_fixed(gateway):
    operator, core = Operator(gateway.address("core")), Core(gateway.address("core"))
    stream = core.new_stream(
        retention_ms=str(30 * DAY_MS), max_message_bytes="5000", unclean_leader_election_enable="true"
    )
    foreign = core.new_stream()

    def doctor():
        return in_process("doctor", "--core", operator.core).stdout

    def alerts():
        return json.dumps(operator.json("status")["attention"])

    operator.run(f"stream adopt {stream}")
    wait_until(lambda: stream in doctor(), 60, "doctor finds the stream")
    wrong = {"flush.messages", "unclean.leader.election.enable", "max.message.bytes", "message.timestamp.after.max.ms"}
    said = doctor()
    assert [words for words in (*wrong, "retention counts", "tidegate stream fix --core") if words not in said] == []
    wait_until(lambda: "tidegate stream fix" in alerts(), 60, "status shows the bridge's warning")
    assert f"tidegate stream fix {stream}" in gateway.part("bridge").output()

    planned = operator.json("stream fix --dry-run")
    assert {(one["stream"], one["setting"]) for one in planned["changes"]} == {
        (stream, one) for one in {*wrong, "retention.ms"}
    }
    assert foreign not in planned["checked"]
    assert "30d after arrival" in operator.run("stream fix").stdout
    again = operator.json("stream fix")
    assert again["changes"] == []
    assert [one["setting"] for one in again["left"]] == ["replication factor", "producer.id.expiration.ms"]
    assert "retention" not in doctor()
    assert operator.json(f"stream describe {stream}")["retention_ms"] == 30 * DAY_MS
    deliver_old_events(gateway, stream)
    wait_for_kafkas_retention(operator)
    assert held(operator, stream) == 10
    wait_until(lambda: "tidegate stream fix" not in alerts(), 60, "the warning ends")


def stored_retention(address, stream):
    """Return `retention.ms` as Kafka's own tools show it."""

    async def read():
        async with KafkaAdmin(address, request_timeout_ms=30_000) as admin:
            return (await streams._settings(admin, [stream]))[stream]["retention.ms"].value

    return asyncio.run(read())


def check_upgrade(address, directory):
    """A bridge of the release with format 1 creates a stream and notes its arrivals. Then a new bridge replaces it."""
    operator = Operator(str(address))
    for name in ("old", "new"):
        (directory / name).mkdir()
    with Gateway(directory / "old") as old, Gateway(directory / "new") as new:
        old.ports["core"] = new.ports["core"] = address.port
        with parts_of(V0_2_0.python_path()):
            old.start("bridge")
        deliver_old_events(old, "upgraded")
        wait_until(
            lambda: any(one.device.startswith("upgraded/") for one in old.read("tidegate.arrivals")), 60, "noted"
        )
        assert stored_retention(operator.core, "upgraded") == "8433000604800000"
        assert operator.json("stream describe upgraded")["retention_ms"] == 7 * DAY_MS
        brief = Core(operator.core).new_stream(1, retention_ms="8433000000008000")
        Core(operator.core).produce(brief, 3, partitions=1)

        old.stop("bridge")
        new.start("bridge")
        deliver_old_events(new, "upgraded", 1)
        assert "sites may write to upgraded as before" in json.dumps(operator.json("status")["notes"])
        operator.run(f"stream adopt upgraded {brief}")
        for stream in ("upgraded", brief):
            wait_until(lambda: stored_retention(operator.core, stream) == "-1", 60, "it is converted")  # noqa: B023
        assert operator.json(f"stream describe {brief}")["retention_ms"] == 8_000
        wait_until(lambda: held(operator, brief) == 0, 60, "the new bridge enforces the converted retention")
        described = operator.json("stream describe upgraded")
        assert (described["retention_ms"], described["events"]) == (7 * DAY_MS, 11)


async def check_records_follow_their_topics(address, monkeypatch):
    monkeypatch.setattr(retention_store, "SETTLE_S", 0)
    connect = partial(KafkaClient, [address], request_timeout_ms=30_000, chance=Random(1).random)
    client, core = connect(), Core(str(address))
    deny = Acl.from_words(["topic", "literal", "tidegate.retention", "User:ANONYMOUS", "*", "all", "deny"])

    async def retention_of(name):
        (report,) = await streams.describe_streams(admin, [await streams.find_stream(admin, name)])
        return report.settings["retention.ms"].value if "retention.ms" in report.settings else None

    async with KafkaAdmin(str(address), request_timeout_ms=30_000) as admin, asyncio.timeout(90):
        try:
            await client.refresh(())
            stream = await asyncio.to_thread(core.new_stream, retention_ms="8433000000060000")
            retention = Retention(client, connect, StreamOwnership(client, [stream]))
            (problem,) = [
                one
                for one in (await streams.read_problems(admin, [await streams.find_stream(admin, stream)]))[stream]
                if one.setting == "retention.ms"
            ]
            assert await stream_safety.correct(admin, stream, problem, only_check=False) == ""
            assert await asyncio.to_thread(stored_retention, str(address), stream) == "-1"
            assert await retention_of(stream) == "60000"

            await add_acls(admin, [deny])
            # The retention is unknown, and not "forever".
            await until(lambda: retention_of(stream), "it is unknown", 300, every_s=0.05, holds=lambda ms: ms is None)
            with pytest.raises(RequestRefused, match=r"tidegate\.retention"):
                await streams.alter_settings(admin, stream, {"retention.ms": "-1"})
            await remove_acls(admin, [AclFilter(*deny)])
            await until(lambda: retention_of(stream), "it is set", 300, every_s=0.05, holds=lambda ms: ms == "60000")

            # An operator takes the stream over with Kafka's tools, and later makes it unlimited.
            await streams._store(admin, stream, {"retention.ms": "999999999"}, only_check=False)
            await retention.round(client)
            await streams._store(admin, stream, {"retention.ms": "-1"}, only_check=False)
            assert await retention_of(stream) == "-1"
        finally:
            await client.close()


def check_settings_are_read_back(address, monkeypatch):
    """The cluster accepts any `segment.ms`, but stores at most a day."""
    call, asked = KafkaConnection.call, {"segment.ms": str(2 * DAY_MS)}

    def capped(one):
        configs = (replace(it, value=str(DAY_MS)) if it.name == "segment.ms" else it for it in one.configs)
        return replace(one, configs=tuple(configs))

    def capping(self, request, *args, **options):
        field = {"CreateTopicsRequest": "topics", "IncrementalAlterConfigsRequest": "resources"}.get(
            type(request).__name__
        )
        changed = {field: tuple(map(capped, getattr(request, field)))} if field else {}
        return call(self, replace(request, **changed), *args, **options)

    monkeypatch.setattr(KafkaConnection, "call", capping)
    difference = f"segment.ms was set to {2 * DAY_MS}, but the cluster reports {DAY_MS}"
    for line in ("create capped", "create altered", "alter altered"):
        options = ["--set", f"segment.ms={2 * DAY_MS}"] * (line != "create altered")
        result = in_process("stream", *line.split(), *options, "--core", str(address))
        assert (result.exit_code, difference in result.stderr) == (0, bool(options)), result.output

    async def create_as_a_bridge():
        client = KafkaClient([address], request_timeout_ms=30_000, chance=Random(1).random)
        try:
            await client.ensure_topics({"capped-too": api.TopicSpec(partitions=1, configs=asked)})
        finally:
            await client.close()

    with capture_logs() as lines:
        asyncio.run(create_as_a_bridge())
    assert [one["limit"] for one in lines if "was set to" in one.get("limit", "")] == [
        f"stream capped-too: {difference}"
    ]


async def check_missing_permission(address):
    rule = ["topic", "literal", "guarded", "User:ANONYMOUS", "*"]
    allow, deny = Acl.from_words([*rule, "all", "allow"]), Acl.from_words([*rule, "delete", "deny"])
    connect = partial(KafkaClient, [address], request_timeout_ms=30_000, chance=Random(1).random)
    client = connect()
    retention = Retention(client, connect)

    async def events():
        return (await streams.describe_streams(admin, [await streams.find_stream(admin, "guarded")]))[0].events

    async with KafkaAdmin(str(address), request_timeout_ms=30_000) as admin, asyncio.timeout(60):
        await add_acls(admin, [allow, deny])
        await streams.create_stream(admin, "guarded", partitions=4, replicas=None, settings={"retention.ms": "1"})
        await asyncio.to_thread(Core(str(address)).produce, "guarded", 8)
        await client.refresh(())
        running = asyncio.create_task(retention.run())
        try:
            with capture_logs() as lines:
                await until(lambda: bool(retention.warnings), "the bridge warns")
            assert any("--allow delete --stream guarded" in line.get("remedy", "") for line in lines)
            findings = judge_core(await measure_core(str(address), component="bridge"))
            assert any("--allow delete --stream guarded" in finding.remedy for finding in findings)
            assert await events() == 8
            await remove_acls(admin, [AclFilter(*deny)])
            await until(
                events, "the events are deleted", 300, every_s=0.1, holds=lambda left: not (left or retention.warnings)
            )
        finally:
            await stop(running)
            await client.close()


async def check_old_batches_are_stored_once(address, stage, monkeypatch):
    kafka_forgets = partial(duplicates.kafka_forgets, address, "forgotten")
    produce, lost = ProducerConnection.produce, []

    def lose_one_answer(self, topic, partition, batch, timeout_ms):
        async def lose():
            await answer
            await kafka_forgets()
            raise CoreUnreachable("the answer was lost")

        answer = produce(self, topic, partition, batch, timeout_ms)
        if (topic, partition) != ("forgotten", 0) or lost:
            return answer
        lost.append(batch)
        return asyncio.ensure_future(lose())

    async with FakeEdge("edge-1", await stage.bridge_port(address)) as edge, asyncio.timeout(60):
        producer_id = (await edge.say_hello("forgotten")).producer_id
        send = partial(edge.send_and_wait, stream="forgotten")
        await send(cut(producer_id, 0, [b"ready"]), partition=1)
        assert (await send(cut(producer_id, 0, [b"a", b"b"]))).offset == 0
        await kafka_forgets()
        assert (await send(cut(producer_id, 0, [b"a", b"b"]))).offset == 0, "the edge missed the acknowledgement"
        monkeypatch.setattr(ProducerConnection, "produce", lose_one_answer)
        assert (await send(cut(producer_id, 2, [b"c"]))).offset == 2, "the bridge missed Kafka's answer"
        assert (await send(cut(producer_id, 3, [b"d"]))).offset == 3
    assert lost
    assert [record.value for record in await stage.read(address, "forgotten")] == [b"a", b"b", b"c", b"d"]
