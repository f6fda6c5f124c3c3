"""Tests that arbitrary or oversized input to the parsers of the uplink and of Tidegate's own streams affects nothing
else.
"""

import asyncio
import contextlib
import json
import time
from dataclasses import replace
from random import Random
from types import SimpleNamespace

import pytest
import zstandard
from structlog.testing import capture_logs

from tests.bridge.batches import SENT_MS, cut
from tests.bridge.raw_records import record, seal
from tests.support.waiting import until
from tidegate_bridge.settings import BridgeSettings
from tidegate_bridge.uplink.producer_progress import ProducerRecord
from tidegate_bridge.uplink.service import UplinkService
from tidegate_wire.records import RecordBatchBuilder
from tidegate_wire.uplink.commands import COMMANDS_STREAM, OUTCOMES_STREAM, Command, Poll, Reply, Status
from tidegate_wire.uplink.event import EDGES_STREAM, PRODUCERS_STREAM
from tidegate_wire.uplink.messages import Ack, AckError, Batch, Hello, StreamInfo, UplinkMessageError, Welcome
from tidegate_wire.uplink.resumption import Behind, Delivered, Epoch, Mark, Reach, StreamLog
from tidegate_wire.uplink.status_report import WATCHES_STREAM, Call, DeviceStatus, StatusReport, StreamStatus, Watch
from tidegate_wire.uplink.topics import UplinkKind, topic

EDGE = "edge-1"
EPOCHS = (Epoch("one", 1, 9),)
COMMAND = Command(edge=EDGE, device="valve", id="c1", payload=b"open", sender="me")
OUTCOME = COMMAND.outcome(Status.ANSWERED, 1, answer=b"\xff", reason="why")
HELLO = Hello(
    edge=EDGE,
    session="s",
    streams=("a",),
    wants_producer_id=True,
    instance="i",
    features=("commands", "partition-window"),
    logs={"a": StreamLog(1, True, EPOCHS)},
)
POLL = Poll(word="w", outcomes=(OUTCOME,), asks=(COMMAND.key,), again_after="c1")
REPORT = StatusReport(
    edge=EDGE,
    online=True,
    session="s",
    time_ms=1,
    started_ms=1,
    watched=False,
    streams=(StreamStatus(name="a", stored=2, freed=1),),
    devices=(DeviceStatus(name="valve", connected=True, events=1, last_event_time_ms=1),),
)
PRODUCER = ProducerRecord(EDGE, 1, "cluster", {"a": Reach(EPOCHS, 1, {0: Mark(1, 1)})})
WELCOME = Welcome(
    session="s",
    producer_id=1,
    producer_epoch=0,
    streams=(StreamInfo(name="a", partitions=1),),
    batch_bytes_max=9,
    window_batches_max=9,
    behind={"a": Behind(1, 1, (Delivered(1, 1),))},
)
MESSAGES = [
    HELLO,
    WELCOME,
    POLL,
    OUTCOME,
    REPORT,
    PRODUCER,
    Watch(edges=(EDGE,)),
    Call(watched_for_ms=1),
    Reply(word="w", time_ms=1, commands=(COMMAND,), known=(("c1", "valve", Status.SENT),), granted=(COMMAND.key,)),
    Batch(stream="a", partition=0, record_batch=cut(1, 0, [b"event"]), sent_ms=SENT_MS),
    Ack(
        stream="a",
        partition=0,
        producer_id=1,
        producer_epoch=0,
        base_sequence=0,
        offset=None,
        records=1,
        error=AckError(code="c", reason="r", retriable=True),
    ),
]
ODD_VALUES = [
    None,
    True,
    -1,
    0,
    2**63 - 1,
    -(2**63),
    10**400,
    1e308,
    float("nan"),
    "",
    "\ud800",
    "\0",
    "x" * 70_000,
    [],
    {},
    [[]],
    {"\ud800": 1},
]


def mutate(chance, value):
    """Replace or remove one value somewhere in a JSON document."""
    if not (value and isinstance(value, dict | list)) or chance.random() < 0.05:
        return chance.choice(ODD_VALUES)
    value = value.copy()
    place = chance.choice(list(value)) if isinstance(value, dict) else chance.randrange(len(value))
    if chance.random() < 0.1:
        del value[place]
    else:
        value[place] = mutate(chance, value[place])
    return value


def spoiled(chance, good, count):
    """Yield `count` variations of a good message, and a few inputs that are nothing like it."""
    yield from (b"", b"[" * 100_000, b'{"edge":' + b"[" * 900 + b"]" * 900 + b"}", good + b" " * 400_000)
    for _ in range(count):
        if good.startswith(b"{") and chance.random() < 0.85:
            yield json.dumps(mutate(chance, json.loads(good))).encode()
        else:
            at = chance.randrange(len(good))
            yield good[:at] + chance.randbytes(chance.randrange(4)) + good[at + chance.choice((1, 4, len(good))) :]


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_a_parser_raises_only_its_own_error(message):
    refused = 0
    for payload in spoiled(Random(1), message.encode(), 500):
        try:
            message.decode(payload)
        except UplinkMessageError:
            refused += 1
    assert refused
    assert message.decode(message.encode()) == message


@contextlib.asynccontextmanager
async def running_bridge(stage):
    """Yield the service and what it has published. At the end, none of its tasks may have failed."""
    settings, published = BridgeSettings(core=(str(await stage.core()),), listen="127.0.0.1:0"), []
    failures = []
    asyncio.get_running_loop().set_exception_handler(lambda _loop, context: failures.append(context))
    async with UplinkService(settings, lambda *message: published.append(message), chance=Random(1).random) as service:
        streams = (COMMANDS_STREAM, OUTCOMES_STREAM, EDGES_STREAM, WATCHES_STREAM, PRODUCERS_STREAM)
        await until(lambda: all(map(service.client.partition_count, streams)), "the bridge has its streams")
        yield service, published
        assert [task.exception() for task in service._tasks if task.done() and task.exception()] == []
    assert failures == []


async def write(service, stream, key, values):
    for value in values:
        builder = RecordBatchBuilder()
        builder.append(time.time_ns() // 1_000_000, key, value)
        await service.client.produce(stream, 0, builder.build())


async def assert_serves(service, published):
    """A new edge is welcomed, stores an event, is watched and gets a command."""

    async def answer(kind, word):
        def found():
            return [payload for name, payload in published if name == topic("good", kind) and word in payload]

        await until(found, f"the edge gets {word}")
        return found()[0]

    hello = replace(HELLO, edge="good")
    service.receive("good", UplinkKind.HELLO, hello.encode())
    producer_id = Welcome.decode(await answer(UplinkKind.WELCOME, b"producer_id")).producer_id
    batch = Batch(stream="a", partition=0, record_batch=cut(producer_id, 0, [b"event"], edge="good"), sent_ms=SENT_MS)
    service.receive("good", UplinkKind.BATCH, batch.encode())
    assert Ack.decode(await answer(UplinkKind.ACK, b"")).error is None
    service.receive(
        "good",
        UplinkKind.STATUS_REPORT,
        StatusReport(edge="good", online=True, session="s", time_ms=1, watched=False).encode(),
    )
    await write(service, WATCHES_STREAM, b"", [Watch(edges=("good",)).encode()])
    await answer(UplinkKind.WELCOME, b"watched_for_ms")
    await write(service, COMMANDS_STREAM, b"good", [b'{"device":"valve","id":"next"}'])
    await answer(UplinkKind.COMMAND, b"{}")
    service.receive("good", UplinkKind.POLL, Poll(word="w").encode())
    assert [command.id for command in Reply.decode(await answer(UplinkKind.COMMAND, b"word")).commands] == ["next"]


@pytest.mark.slow
async def test_a_bridge_serves_the_next_edge_after_arbitrary_uplink_messages(stage):
    chance = Random(2)
    goods = {
        UplinkKind.HELLO: HELLO,
        UplinkKind.POLL: POLL,
        UplinkKind.STATUS_REPORT: REPORT,
        UplinkKind.BATCH: MESSAGES[-2],
    }
    with capture_logs() as logs:
        async with running_bridge(stage) as (service, published):
            for kind, good in goods.items():
                for payload in spoiled(chance, good.encode(), 150):
                    service.receive(EDGE, kind, payload)
                    await asyncio.sleep(0.002)
            await assert_serves(service, published)
            assert service.stats.unreadable > 100
    assert [line for line in logs if line["log_level"] == "error"] == []


@pytest.mark.slow
async def test_a_bridge_skips_and_logs_what_it_cannot_read_in_its_own_streams(stage):
    chance = Random(3)
    goods = {
        COMMANDS_STREAM: COMMAND,
        OUTCOMES_STREAM: OUTCOME,
        EDGES_STREAM: REPORT,
        WATCHES_STREAM: Watch(),
        PRODUCERS_STREAM: PRODUCER,
    }
    anonymous = {"producer_id": -1, "producer_epoch": -1, "base_sequence": -1, "attributes": 4}
    unreadable = [
        seal(b"not zstd", 1, **anonymous),
        seal(zstandard.compress(record(0, value=b"0" * 70_000_000)), 1, **anonymous),
    ]
    with capture_logs() as logs:
        async with running_bridge(stage) as (service, published):
            service.roster.note(REPORT, 0)  # a bridge decodes only the reports of its own sites
            for stream, good in goods.items():
                for batch in unreadable if stream in (COMMANDS_STREAM, OUTCOMES_STREAM, WATCHES_STREAM) else ():
                    await service.client.produce(stream, 0, batch)  # The core refuses them in a compacted stream.
                key = b"77" if stream == PRODUCERS_STREAM else EDGE.encode()
                await write(service, stream, key, [*spoiled(chance, good.encode(), 50), b"last"])
            await assert_serves(service, published)
            await until(
                lambda: {line["stream"] for line in logs if "skipped_total" in line} == set(goods), "each reader logs"
            )
    assert [line for line in logs if line["log_level"] == "error"] == []


@pytest.mark.slow
async def test_setting_the_clock_of_the_bridge_expires_no_command(stage, monkeypatch):
    async with running_bridge(stage) as (service, published):
        await assert_serves(service, published)
        service.downlink.greeted(EDGE)
        await write(service, COMMANDS_STREAM, EDGE.encode(), [COMMAND.encode()])
        await until(lambda: (topic(EDGE, UplinkKind.COMMAND), b"{}") in published, "the edge is notified")
        next_year = SimpleNamespace(time_ns=lambda: time.time_ns() + 365 * 86_400 * 10**9)
        monkeypatch.setattr("tidegate_bridge.commands.clock.time", next_year)
        service.receive(EDGE, UplinkKind.POLL, Poll(word="later").encode())
        await until(lambda: any(b"later" in payload for _, payload in published), "the reply")
        reply = next(Reply.decode(payload) for _, payload in published if b"later" in payload)
        assert [command.id for command in reply.commands] == [COMMAND.id]
