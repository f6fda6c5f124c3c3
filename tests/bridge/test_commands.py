"""Commands from the SDK through a real core, bridges and edges to paho clients."""

import asyncio
import contextlib
import json
import shutil

import pytest
from paho.mqtt.client import Client, MQTTv5, MQTTv311
from paho.mqtt.enums import CallbackAPIVersion
from structlog.testing import capture_logs

from tests.bridge.conftest import stop
from tests.bridge.real_site import EDGE, TIMEOUT_S, InProcessRig, mosquitto
from tests.support.tmpfs import small_disk
from tests.support.waiting import until
from tidegate import Gateway
from tidegate.errors import ConfigError
from tidegate_bridge.commands import downlink, ledger
from tidegate_core.cluster import backup
from tidegate_edge.event_log.storage.space import Reserve
from tidegate_runtime.backoff import Backoff
from tidegate_wire.uplink.commands import COMMANDS_STREAM, OUTCOMES_STREAM, Outcome


@pytest.fixture
async def site(stage, monkeypatch):
    monkeypatch.setattr(ledger, "SKEW_MS", 0)
    monkeypatch.setattr(downlink, "TICK_S", 0.1)
    monkeypatch.setattr("tidegate_edge.commands.downlink.TICK_S", 0.1)
    monkeypatch.setattr("tidegate_edge.commands.downlink.ASK_FIRST_S", TIMEOUT_S)
    with capture_logs() as logs:
        site = InProcessRig(stage, logs)
        await site.start_core()
        yield site


@contextlib.asynccontextmanager
async def sender(site, channel=""):
    await until(lambda: any(line["topic"] == COMMANDS_STREAM for line in site.said("topic_created")))
    async with asyncio.timeout(TIMEOUT_S), Gateway(str(site.core), channel=channel, timeout_s=TIMEOUT_S) as gateway:
        yield gateway


@contextlib.asynccontextmanager
async def device(edge, name, *, hears=None, qos=1, answers=False, **options):
    """Gives the client once it has subscribed; `got` has the payloads."""
    client = Client(CallbackAPIVersion.VERSION2, name, **options)
    client.got, granted = [], []

    def take(_client, _data, message):
        client.got.append(message.payload)
        if answers:
            topic = getattr(message.properties, "ResponseTopic", None) or message.topic.replace("commands", "answers")
            client.publish(topic, b"did " + message.payload, 1)

    client.on_message, client.on_subscribe = take, lambda *_: granted.append(True)
    client.connect("127.0.0.1", edge.addresses["listen"].port)
    client.subscribe(hears or f"tidegate/commands/{name}/+", qos)
    client.loop_start()
    try:
        await until(lambda: granted)
        yield client
    finally:
        client.disconnect()
        await asyncio.to_thread(client.loop_stop)
        client.on_message = None
        await until(lambda: name not in edge.endpoint.connected)


async def end_of(sent):
    return [outcome async for outcome in sent.outcomes()][-1]


async def accepted(*sents):
    await until(lambda: all(EDGE in sent.last and sent.last[EDGE].status == "accepted" for sent in sents))


@pytest.mark.slow
async def test_commands_wait_in_the_core_and_on_the_disk_and_arrive_once_and_in_order(site):
    bridge = await site.bridge()
    async with sender(site) as gateway:
        sents = await asyncio.gather(*(gateway.send(EDGE, "valve", n, once=n % 50 == 0) for n in range(150)))
        with pytest.raises(TimeoutError, match="waits in the core"):
            await anext(sents[0].outcomes(0.01))
        async with site.edge():
            await accepted(*sents)
        await stop(bridge)
        await site.bridge()
        async with site.edge() as edge, device(edge, "valve") as valve:
            assert {(await end_of(sent)).status for sent in sents} == {"delivered"}
            assert (await gateway.command(EDGE, "valve", 1, id=sents[1].id)).ok
            for other in ("pump", "*"):
                reused = await gateway.command(EDGE, other, 1, id=sents[1].id)
                assert (reused.device, reused.status) == (other, "refused")
                assert reused.reason == "an earlier command to valve has this id"
            await gateway.command(EDGE, "valve", 150)
            assert valve.got == [b"%d" % n for n in range(151)]
        steps = [[outcome.status for outcome in outcomes] for _, outcomes in await gateway.history()]
        assert steps[:2] == [["sent", "accepted", "claimed", "delivered"], ["sent", "accepted", "delivered"]]


async def test_devices_and_the_edge_answer_and_only_who_subscribed_is_commanded(site):
    await site.bridge()
    async with (
        site.edge() as edge,
        sender(site) as gateway,
        device(edge, "new", answers=True, protocol=MQTTv5, qos=2) as new,
        device(edge, "old", answers=True, protocol=MQTTv311, qos=0),
        device(edge, "logger", hears="#") as logger,
    ):
        logger.publish("tidegate/commands/new/1", b"from next door", 1)
        logger.publish("done", b"done", 1)
        await until(lambda: logger.got)
        await site.report(lambda report: report.online)
        sent = await gateway.send("*", "*", b"\xff", answer=True)
        *each, whole = [outcome async for outcome in sent.outcomes()]
        assert {one.device: one.answer for one in each} == {"new": b"did \xff", "old": b"did \xff"}
        assert (whole.device, whole.status, whole.reason) == ("*", "answered", "2 answered")
        assert (await gateway.command(EDGE, None, bytes(65_536), topic="ping")).answer == bytes(65_536)
        assert (await gateway.command(EDGE, "logger", expires_s=0.3)).status == "expired"
        assert "did not fetch" in (await gateway.command("nowhere", "new", expires_s=0.1)).reason
        assert (new.got, logger.got[0], b"\xff" in logger.got) == ([b"\xff"], b"done", False)
        assert [value for value in await site.values() if value != b"done"] == []
        with pytest.raises(ConfigError, match="expires_s"):
            await gateway.send(EDGE, "new", expires_s=float("nan"))


async def test_a_command_without_a_puback_comes_again_unless_it_must_not(site):
    await site.bridge()
    async with site.edge() as edge, sender(site) as gateway:
        first, second = await gateway.send(EDGE, "pump", "dose", once=True), await gateway.send(EDGE, "pump", "stop")
        for expected in (b"dose", b"stop"):
            async with device(edge, "pump", manual_ack=True, clean_session=False) as pump:
                await until(lambda: pump.got)
            assert pump.got == [expected]
        async with device(edge, "pump", clean_session=False) as pump:
            assert (await end_of(second)).ok
        given_up = await end_of(first)
        assert (pump.got, given_up.status, given_up.in_doubt) == ([b"stop"], "refused", True)
        assert edge.endpoint.stats.queued_bytes == 0


async def test_an_edge_that_is_stopped_waits_for_the_puback_of_a_command(site, monkeypatch):
    monkeypatch.setattr("tidegate_edge.commands.downlink.FINISH_TIMEOUT_S", TIMEOUT_S)
    await site.bridge()
    async with sender(site) as gateway, contextlib.AsyncExitStack() as running:
        edge = await running.enter_async_context(site.edge())
        async with device(edge, "pump", manual_ack=True) as pump:
            messages = []
            pump.on_message = lambda _client, _data, message: messages.append(message)
            sent = await gateway.send(EDGE, "pump", "dose", once=True)
            await until(lambda: messages)
            stopping = asyncio.create_task(running.aclose())
            await asyncio.wait([stopping], timeout=0.3)
            pump.ack(messages[0].mid, 1)
            await stopping
        async with site.edge():
            assert (await end_of(sent)).status == "delivered"


async def test_the_edges_rules_say_which_channel_commands_whom(site, tmp_path):
    await site.bridge(command_channels=("lights",))
    (tmp_path / "acl").write_text("topic read cmnd/lamp-1/POWER\n")
    rules = [{"channel": "lights", "devices": ["lamp-*"], "topics": ["cmnd/#"]}]
    async with (
        site.edge(commands=rules, acl_file=tmp_path / "acl") as edge,
        sender(site) as plain,
        sender(site, "lights") as lights,
        device(edge, "lamp-1", hears="cmnd/lamp-1/#") as lamp,
    ):
        for gateway, whom, topic, why in [
            (plain, "lamp-1", "cmnd/lamp-1/POWER", "no rule"),
            (lights, "valve", "", "no rule"),
            (lights, None, "ping", "no rule"),
            (lights, "lamp-1", "other", "no rule"),
            (lights, "lamp-1", "cmnd/lamp-1/Reset", "acl_file"),
            (lights, "*", "", "no device"),
        ]:
            outcome = await gateway.command(EDGE, whom, "OFF", topic=topic)
            assert (outcome.status, why in outcome.reason) == ("refused", True), outcome
        outcome = await lights.command(EDGE, "lamp-1", "ON", topic="cmnd/lamp-1/POWER")
        assert (outcome.ok, outcome.channel, lamp.got) == (True, "lights", [b"ON"])


async def test_an_edge_from_a_backup_repeats_nothing_and_fetches_what_it_lacks(site, tmp_path):
    await site.bridge()
    async with sender(site) as gateway:
        async with site.edge():
            done = [await gateway.send(EDGE, "pump", "old", once=once) for once in (False, True)]
            await accepted(*done)
        shutil.copytree(tmp_path / "card", tmp_path / "backup")
        async with site.edge() as edge:
            async with device(edge, "pump"):
                assert all([(await end_of(sent)).ok for sent in done])
            await accepted(await gateway.send(EDGE, "pump", "lost", once=True))
        last = await gateway.send(EDGE, "pump", "new")
        async with site.edge(card="backup") as edge, device(edge, "pump") as pump:
            await end_of(last)
            assert pump.got == [b"lost", b"new"]


@pytest.mark.slow
async def test_a_core_from_a_backup_repeats_nothing_and_is_told_again(site, tmp_path):
    await site.bridge()
    async with sender(site) as gateway:
        await gateway.send(EDGE, "pump", "first", id="first")
    await stop(site.core_task)
    shutil.copytree(tmp_path / "core", tmp_path / "backup")
    await site.start_core()
    async with site.edge() as edge, device(edge, "pump") as pump:
        async with sender(site) as gateway:
            await gateway.command(EDGE, "pump", "second")
        await stop(site.core_task)
        shutil.rmtree(tmp_path / "core")
        (tmp_path / "backup").rename(tmp_path / "core")
        await site.start_core()
        async with sender(site) as gateway:
            assert (await gateway.command(EDGE, "pump", "third")).ok
            assert [outcomes[-1].status for _, outcomes in await gateway.history()] == ["delivered"] * 2
        assert pump.got == [b"first", b"second", b"third"]


async def test_core_and_edge_from_backups_give_up_what_must_not_come_twice(site, tmp_path):
    await site.bridge()
    async with sender(site) as gateway, site.edge():
        await accepted(await gateway.send(EDGE, "pump", "dose", once=True))
    shutil.copytree(tmp_path / "card", tmp_path / "copy")
    copy = await asyncio.to_thread(backup.back_up, tmp_path / "core", tmp_path / "backup")
    async with site.edge() as edge, device(edge, "pump") as pump:
        await until(lambda: pump.got)
    await stop(site.core_task)
    backup.restore(tmp_path / "backup", copy, tmp_path / "core", replace=True)
    await site.start_core()
    async with site.edge(card="copy") as edge, device(edge, "pump") as pump, sender(site) as gateway:
        assert (await gateway.command(EDGE, "pump", "next", once=True)).ok
        (_, outcomes), _ = await gateway.history()
        assert (pump.got, outcomes[-1].status, outcomes[-1].in_doubt) == ([b"next"], "refused", True)


@pytest.mark.slow
async def test_commands_and_answers_need_not_one_free_byte(site, tmp_path, monkeypatch):
    monkeypatch.setattr("tidegate_edge.event_log.writer.RETRY_S", Backoff(first=0.1, longest=0.1))
    monkeypatch.setattr("tidegate_broker.listeners.endpoint._CLOSE_TIMEOUT_S", 0.5)
    await site.bridge()
    with small_disk(tmp_path, 64 * 2**20) as disk:
        release = Reserve.release
        async with (
            site.edge(card="disk/card", disk_free_bytes_min=0) as edge,
            sender(site) as gateway,
            device(edge, "pump", answers=True) as pump,
        ):
            monkeypatch.setattr(Reserve, "release", lambda reserve: (release(reserve), disk.fill())[0])
            disk.fill()
            pump.publish("an/event", b"waits", 1)
            await until(lambda: edge.log.blocked)
            in_a_row = 0
            while in_a_row < 25:  # more than the device's window
                disk.fill()  # another program takes whatever the edge gives back
                if not edge.log.out_of_space:
                    await gateway.send(EDGE, "asleep", b"x" * 60_000)
                outcome = await gateway.command(EDGE, "pump", in_a_row, once=in_a_row % 2 == 0, answer=True)
                assert outcome.answer == b"did %d" % in_a_row
                in_a_row = in_a_row + 1 if edge.log.out_of_space else 0
            monkeypatch.setattr(Reserve, "release", release)
            await accepted(await gateway.send(EDGE, "valve", "open", once=True))
        disk.make_room()
        async with site.edge(card="disk/card") as edge, device(edge, "pump") as pump, device(edge, "valve") as valve:
            await until(lambda: valve.got)
            assert (pump.got, valve.got) == ([], [b"open"])


@pytest.mark.peer("mosquitto")
@pytest.mark.parametrize("shared", [True, False])
async def test_two_bridges_behind_a_broker_carry_each_command_once(site, shared):
    with mosquitto(site, "max_packet_size 20000\n") as port:
        first = await site.bridge(port, shared_subscription=shared)
        await site.bridge(port, shared_subscription=shared, metrics_listen=None)
        async with site.edge(port) as edge, sender(site) as gateway, device(edge, "valve") as valve:
            assert "broker takes" in (await gateway.command(EDGE, "valve", "x" * 30_000)).reason
            for number in range(12):
                assert (await gateway.command(EDGE, "valve", number, once=number % 2)).ok
                if number == 8:
                    await stop(first)
            assert valve.got == [b"%d" % number for number in range(12)]


async def test_a_plain_record_is_a_command_and_a_wrong_one_is_refused(site):
    await site.bridge()
    async with site.edge() as edge, device(edge, "valve") as valve, sender(site):
        await site.values(COMMANDS_STREAM)
        for value in ([], {"device": "valve", "id": "typo", "onec": True}, {"device": "valve", "payload": {"a": 1}}):
            await site.write(COMMANDS_STREAM, EDGE, json.dumps(value).encode())
        values = await site.until_read(OUTCOMES_STREAM, lambda values: b"".join(values).count(b'"final":true') == 3)
        ends = {outcome.id.split("-")[0]: outcome for outcome in map(Outcome.decode, values) if outcome.final}
        assert ("not a JSON object" in ends["0"].reason, "'onec'" in ends["typo"].reason) == (True, True)
        assert (ends["2"].status, valve.got) == ("delivered", [b'{"a":1}'])
        assert await site.metric("command_outcomes_total", status="sent") >= 1
        await site.write(COMMANDS_STREAM, EDGE, b"alone")
        await site.until_read(OUTCOMES_STREAM, lambda values: b"is not JSON" in values[-1])
