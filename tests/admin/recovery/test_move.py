"""`tidegate cluster move` between two cores: what it carries, what it refuses, and what an interruption leaves."""

import json
import time
from contextlib import AsyncExitStack, aclosing, closing

import pytest

from tests.bridge.conftest import Stage
from tests.bridge.fake_edge import FakeEdge
from tests.cli.commands.tidegate import in_process
from tests.core.server.guarded import acl, grant, tls_settings
from tests.core.server.harness import RawClient
from tests.support.certificates import Authority
from tests.support.waiting import until
from tidegate.kafka_admin.groups import commit_offsets, describe_group
from tidegate.kafka_admin.streams import describe_streams
from tidegate_admin.recovery.move import checks, procedure, streams
from tidegate_admin.recovery.move.cluster import Cluster
from tidegate_admin.recovery.move.comparison import Comparison
from tidegate_runtime.enrolment.lasting_keys import lasting_key
from tidegate_runtime.kafka_client.login import Login
from tidegate_values.event import StreamPartition
from tidegate_wire.errors import ConfigError, RefusedError, UnreachableError
from tidegate_wire.kafka.acls import Operation, ResourceType
from tidegate_wire.records import Record
from tidegate_wire.uplink.commands import Poll, Reply
from tidegate_wire.uplink.topics import UplinkKind, topic

COMMANDS, EDGES = "tidegate.commands", "tidegate.edges"
NOW_MS = time.time_ns() // 1_000_000
COMPACT = {"cleanup.policy": "compact"}


def record(key, value, offset=0, time_ms=NOW_MS):
    return Record(offset, time_ms, key.encode(), None if value is None else json.dumps(value).encode(), ())


def site_record(statement):
    one = record("plant-1", {"statement": statement})
    return one._replace(key=lasting_key(one.key, one.value))


def test_the_new_cluster_must_be_named():
    result = in_process("cluster", "move", "--core", "127.0.0.1:1")
    assert (result.exit_code, "--to-core, --to-client-properties or --to-context" in result.stderr) == (2, True)


class Clusters:
    """Two cores in this process. `a` has a gateway's state."""

    STATE = (
        ("tidegate.sites", {"retention.ms": "-1"}, [site_record("one")]),
        ("tidegate.outcomes", {}, [record("plant-1", {"id": "c1"})]),
        (COMMANDS, {}, [record("plant-1", {"device": "valve", "id": name}, 0, NOW_MS - 60_000) for name in "123"]),
        (f"{COMMANDS}.night", {}, [record("plant-1", {"device": "lamp", "id": "4"}, 0, NOW_MS - 60_000)]),
        (EDGES, COMPACT, [record("plant-1", {"time_ms": 5}), record("plant-1", {"time_ms": 0})]),
        ("tidegate.losses", {}, [record("plant-1", {"count": 3})]),
        ("tidegate.births", COMPACT, [record("birth", "payload")._replace(headers=((b"edge", b"plant-1"),))]),
        ("tidegate.latest.events", COMPACT, [record("plant-1 pump", 7)]),
        ("tidegate.mappings", COMPACT, [record("plant/#", {"version": 1, "mapping": {"name": "tag"}})]),
    )

    async def start(self, stack, directory):
        self.notes, self.stages, self.addresses = [], {}, {}
        for name in "ab":
            (directory / name).mkdir()
            self.stages[name] = stage = Stage(directory / name)
            stack.push_async_callback(stage.close)
            self.addresses[name] = await stage.core()
            setattr(self, name, await stack.enter_async_context(aclosing(self.client("the cluster", name))))
            await getattr(self, name).connect()
        for stream, settings, records in self.STATE:
            await self.add(self.a, stream, records, settings)
        await self.add(self.a, "tidegate.producers", [record("7", {"edge": "plant-1"})], COMPACT)
        await streams.create_if_missing(self.a, "events", 3, {"retention.ms": "1000000000", "tidegate.erased": "x:0"})
        return self

    def client(self, role, name):
        return Cluster(role, str(self.addresses[name]), Login())

    async def add(self, cluster, stream, records, settings=None):
        await streams.create_if_missing(cluster, stream, 1, settings or {})
        await cluster.write(stream, [(0, one) for one in records])

    async def move(self, old="a", new="b", *, merges=False, is_dry_run=False):
        async with aclosing(self.client("the old cluster", old)) as one, aclosing(self.client("the new", new)) as other:
            with closing(Comparison()) as comparison:
                move = procedure.Move(one, other, comparison, self.notes.append)
                await move.check(merges=merges, is_dry_run=is_dry_run)
                if not is_dry_run:
                    await move.run()
                return {row.what: row.copied for row in move.summary() if row.copied}

    async def read(self, cluster, stream):
        found = (await cluster.streams()).get(stream)
        return [one[1:] async for _, records in cluster.read(found, {}) for one in records] if found else []

    async def state(self, cluster):
        return {stream: await self.read(cluster, stream) for stream, _, _ in self.STATE}

    async def is_closed(self, cluster):
        return (last := await cluster.last_move()) is not None and last.closes(cluster.id)


@pytest.fixture
async def clusters(tmp_path, monkeypatch):
    monkeypatch.setattr(procedure, "FENCE_S", 0)
    monkeypatch.setattr(streams, "SETTLE_S", 0)
    async with AsyncExitStack() as stack:
        yield await Clusters().start(stack, tmp_path)


class Killed(BaseException):
    pass


@pytest.mark.slow
async def test_a_move_that_is_killed_after_each_change_ends_with_one_exact_copy(clusters, monkeypatch):
    a, b, call, seen = clusters.a, clusters.b, Cluster.call, set()
    await a.write("events", [(1, record("pump", 1))])
    await a.call(commit_offsets, "reports", {StreamPartition("events", 0): 0, StreamPartition("events", 1): 0})
    before = await clusters.state(a)

    async def call_and_die(self, ask, *args, **options):
        answer = await call(self, ask, *args, **options)
        if ask.__name__ in ("_produce", "create_stream", "alter_settings", "commit_offsets"):
            detail = args[1][-70:] if ask.__name__ == "_produce" else args[1:]
            is_finish = ask.__name__ == "_produce" and (await self.last_move()).step
            change = repr((self.name, ask.__name__, args[0], is_finish or detail))
            if change not in seen:
                seen.add(change)
                raise Killed
        return answer

    monkeypatch.setattr(Cluster, "call", call_and_die)
    while True:
        try:
            await clusters.move()
            break
        except Killed:
            state = await clusters.state(b)
            assert (
                await clusters.is_closed(b)
                or not any(state.values())
                or (state == before and await clusters.is_closed(a))
            )
    assert len(seen) > 25
    assert await clusters.state(b) == before
    assert (await clusters.is_closed(a), await clusters.is_closed(b)) == (True, False)
    assert await clusters.read(b, "tidegate.producers") == []
    topics = await b.streams()
    events, commands = await b.call(describe_streams, [topics["events"], topics[COMMANDS]])
    assert (len(events.partitions), events.settings["retention.ms"].value) == (3, "1000000000")
    assert "tidegate.erased" not in events.settings
    assert commands.settings["message.timestamp.type"].value == "LogAppendTime"
    assert [one.committed_offset for one in (await b.call(describe_group, "reports")).positions] == [0, 0]
    assert clusters.notes[0].startswith("the group reports has 1 unread event in events")


@pytest.mark.slow
async def test_a_repeat_carries_only_late_commands_and_a_move_back_only_what_is_new(clusters):
    a, b = clusters.a, clusters.b
    await clusters.move()
    await clusters.add(b, EDGES, [record("plant-1", {"time_ms": 9})])
    await clusters.add(b, "tidegate.sites", [site_record("revoked")])
    await clusters.add(a, COMMANDS, [record("plant-1", {"device": "valve", "id": "late"})])
    assert await clusters.move() == {"commands and desired configuration": 1}
    assert (await clusters.read(b, EDGES))[-1][2] == b'{"time_ms": 9}'

    await clusters.add(b, COMMANDS, [record("plant-1", {"device": "valve", "id": "new"})])
    assert sorted((await clusters.move("b", "a")).values()) == [1, 1, 1]
    assert await clusters.state(a) == await clusters.state(b)
    assert (await clusters.is_closed(a), await clusters.is_closed(b)) == (False, True)


@pytest.mark.slow
async def test_a_failed_check_and_a_dry_run_change_nothing(clusters, monkeypatch):
    a, b = clusters.a, clusters.b
    monkeypatch.setattr(checks, "REPORT_WAIT_S", 0)
    with pytest.raises(ConfigError, match="are the same cluster"):
        await clusters.move("a", "a")
    with pytest.raises(RefusedError, match="no gateway has used the old cluster"):
        await clusters.move("b", "a")
    clusters.addresses["offline"] = "127.0.0.1:1"
    with pytest.raises(UnreachableError, match=r"^the new: "):
        await clusters.move("a", "offline")
    await clusters.add(a, "tidegate.bridges", [record("bridge-1", {"online": True})], COMPACT)
    assert (await clusters.move(is_dry_run=True))["commands and desired configuration (4 waiting)"] == 4
    assert clusters.notes[0].startswith("these bridges did not stop cleanly: bridge-1")
    assert not await b.streams()

    await clusters.add(b, "tidegate.sites", [record("stranger", {"statement": "other"})], {"cleanup.policy": "delete"})
    with pytest.raises(RefusedError, match=r"another gateway: 1 in tidegate\.sites"):
        await clusters.move()
    assert (list(await b.streams()), await a.last_move()) == (["tidegate.sites"], None)
    await clusters.move(merges=True)
    (sites,) = await b.call(describe_streams, [(await b.streams())["tidegate.sites"]])
    assert (sites.events, sites.settings["retention.ms"].value) == (2, "-1")


@pytest.mark.slow
async def test_state_that_must_last_arrives_compacted_and_the_site_list_with_lasting_keys(clusters):
    await clusters.add(clusters.a, "tidegate.sites", [record("plant-1", {"statement": "earlier"})])
    await clusters.add(clusters.b, "tidegate.births", [], {"cleanup.policy": "delete"})
    await clusters.move()
    assert await clusters.read(clusters.b, "tidegate.sites") == [site_record(one)[1:] for one in ("one", "earlier")]
    topics = await clusters.b.streams()
    reports = await clusters.b.call(describe_streams, [topics["tidegate.sites"], topics["tidegate.births"]])
    assert [one.settings["cleanup.policy"].value for one in reports] == ["compact", "compact"]


@pytest.mark.slow
async def test_a_bridge_blocks_a_move_and_stays_off_the_old_cluster_until_that_is_reopened(clusters, monkeypatch):
    monkeypatch.setattr("tidegate_bridge.status.own_reports.REPORT_INTERVAL_S", 0.05)
    a, stage, address = clusters.a, Stage(clusters.stages["a"].directory / "bridges"), clusters.addresses["a"]
    stage.directory.mkdir()
    await stage.bridge(address, bridge_id="bridge-1")
    await until(lambda: clusters.read(a, "tidegate.bridges"), "the bridge has reported", 300, every_s=0.05)
    with pytest.raises(RefusedError, match="running on the old cluster: bridge-1; stop"):
        await clusters.move()
    await stage.close()
    await clusters.move()

    before = await clusters.state(a), await clusters.read(a, "tidegate.producers")
    mistaken = await stage.restartable_bridge(address, listen="127.0.0.1:0")
    with pytest.raises(RefusedError, match=f"has moved from this cluster to {clusters.addresses['b']}"):
        await mistaken
    with pytest.raises(RefusedError):
        await stage.close()
    assert (await clusters.state(a), await clusters.read(a, "tidegate.producers")) == before

    risks = []
    assert await procedure.reopen(a, risks.extend)
    assert "may run again" in " ".join(risks)
    async with FakeEdge("plant-1", await clusters.stages["a"].bridge_port(address)) as edge:
        await edge.say_hello("events")
    assert len(await clusters.read(a, "tidegate.producers")) > len(before[1])


@pytest.mark.slow
async def test_a_stream_that_acls_hide_is_not_taken_for_empty(clusters, tmp_path):
    authority, stage = Authority(tmp_path / "pki"), Stage(tmp_path)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(stage.close)
        core = await stage.core(**tls_settings(authority.identity("core-1"), "core-1", "admin"))
        async with RawClient.connect(core, authority.identity("admin")) as admin:
            await grant(admin, acl(ResourceType.TOPIC, EDGES, Operation.READ, user="mover"))
        old = Cluster("the old cluster", str(core), Login(identity=authority.identity("mover")))
        await stack.enter_async_context(aclosing(old))
        move = procedure.Move(old, clusters.b, stack.enter_context(closing(Comparison())), print)
        with pytest.raises(RefusedError, match=r"login to read .*commands\.\*.*sites.*acl add mover") as refusal:
            await move.check(merges=False, is_dry_run=False)
        assert EDGES not in str(refusal.value)
        assert [await old.may(operation, EDGES) for operation in ("write", "alter-configs")] == [False, False]


@pytest.mark.slow
async def test_edges_still_learn_that_the_old_cluster_was_restored_from_a_backup(clusters, monkeypatch):
    monkeypatch.setattr("tidegate_core.front.handlers.configs.restored_ms", lambda path: 77 * (path.parent.name == "a"))
    await clusters.move()
    async with FakeEdge("plant-2", await clusters.stages["b"].bridge_port(clusters.addresses["b"])) as edge:
        await edge.say_hello("events")
        replies, downlink = [], topic("plant-2", UplinkKind.COMMAND)
        edge.client.message_callback_add(downlink, lambda *call: replies.append(Reply.decode(call[2].payload)))
        edge.client.subscribe(downlink)
        edge.publish(UplinkKind.POLL, Poll(word="w").encode())
        await until(lambda: replies, "the bridge replies")
        assert replies[0].restored_ms == 77
