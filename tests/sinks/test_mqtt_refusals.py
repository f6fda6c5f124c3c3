"""The MQTT sink skips an event that the broker refuses, however it does so, and only if the event is the cause."""

import json
import random
from contextlib import contextmanager

import pytest
from structlog.testing import capture_logs

from tests.sinks import proxies
from tests.sinks.mqtt_rig import broker, opened, shorten_pauses, subscriber, write
from tests.sinks.rig import DEADLINE_S, batch_of, copy_to_end, event, sink, tidegate
from tests.support.processes import TidegatePart
from tests.support.waiting import until, wait_until
from tidegate_devtools.local import topology
from tidegate_sinks.target import NothingAcceptedError, TargetUnavailableError

pytestmark = pytest.mark.peer("mosquitto")

REFUSALS = [
    *(fault for fault in proxies.MQTT_FAULTS if fault.startswith(("PUBACK", "DISCONNECT"))),
    *("request lost", "MQTT 3.1.1"),
]
"""With the last two, the broker closes the connection without a word."""


@pytest.fixture(scope="module")
def port(tmp_path_factory):
    with broker(tmp_path_factory.mktemp("broker"), "set_tcp_nodelay true") as port:
        yield port


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch):
    shorten_pauses(monkeypatch)


@contextmanager
def refusing(port, fault, refuses):
    """Yield the port of a broker that answers each PUBLISH packet for which `refuses` is true with the fault."""

    class Refusing(proxies.Mqtt):
        def serve(self, request):
            if fault == "MQTT 3.1.1" and b"MQTT\x05" in request[:10]:
                return False
            is_refused = request[0] >> 4 == 3 and refuses(request)
            return self.answer(request, fault.replace("MQTT 3.1.1", "request lost") if is_refused else "")

    with proxies.proxy(Refusing, port) as server:
        yield server.port


async def arrived(port, messages):
    """Return the payloads that the broker has accepted so far, without duplicates."""
    async with opened(port) as direct:
        await direct.write(batch_of([event(0, b"end")]))
    await until(lambda: messages and messages[-1].payload == b"end")
    return {one.payload for one in messages[:-1]}


@pytest.mark.parametrize("fault", REFUSALS)
async def test_refused_events_are_reported_and_a_later_refusal_of_everything_loses_nothing(port, fault):
    payloads = [b"poison 0", b"first", b"poison 2", b"poison 3", b"second", b"poison 5", b"third", b"fourth"]
    events, is_down = [event(offset, payload) for offset, payload in enumerate(payloads)], False
    with subscriber(port) as messages, capture_logs() as logs:
        with refusing(port, fault, lambda packet: is_down or b"poison" in packet) as front:
            async with opened(front) as target:
                await write(target, events[:5])
                await write(target, events[5:6])
                is_down, last = True, batch_of(events[6:])
                for _ in range(20):
                    with pytest.raises(TargetUnavailableError):
                        await target.write(last)
                is_down = False
                await target.write(last)
        assert await arrived(port, messages) == {b"first", b"second", b"third", b"fourth"}
    reported = [line["id"] for line in logs if line["event"] == "sink_event_rejected"]
    assert reported == [one.id for one in events if b"poison" in one.payload]
    assert (target.counts.written, target.counts.rejected) == (4, 4)


async def test_an_event_that_the_broker_never_acknowledges_blocks_nothing(port, monkeypatch):
    monkeypatch.setattr("tidegate_sinks.mqtt.target.ACKNOWLEDGEMENT_TIMEOUT_S", 0.2)
    with subscriber(port) as messages, refusing(port, "silence", lambda packet: b"poison" in packet) as front:
        async with opened(front) as target:
            await write(target, [event(0, b"before"), event(1, b"poison"), event(2, b"after")])
        monkeypatch.undo()
        assert await arrived(port, messages) == {b"before", b"after"}


@pytest.mark.parametrize("fault", ["PUBACK 97", "DISCONNECT 96"])
async def test_a_broker_that_refuses_half_of_all_messages_at_random_gets_every_event(port, fault):
    chance, events = random.Random(1), [event(offset, b"%03d" % offset) for offset in range(100)]
    with subscriber(port) as messages, refusing(port, fault, lambda _: chance.random() < 0.5) as front:
        async with opened(front) as target:
            for start in range(0, len(events), 10):
                await write(target, events[start : start + 10])
        assert await arrived(port, messages) == {one.payload for one in events}


async def test_a_quota_of_bytes_that_has_room_only_for_the_control_loses_nothing(port):
    events = [event(0, b"a" * 5_000), event(1, b"small"), event(2, b"b" * 5_000)]
    refusals_left = 25  # those of twelve trials

    def refuses(packet):
        nonlocal refusals_left
        refusals_left -= b"bbbb" in packet[-10:]
        return b"bbbb" in packet[-10:] and refusals_left >= 0

    with subscriber(port) as messages, refusing(port, "PUBACK 97", refuses) as front:
        async with opened(front) as target:
            await write(target, events)
        assert await arrived(port, messages) == {one.payload for one in events}


async def test_a_used_up_quota_does_not_make_the_runner_start_the_batch_again(port):
    with refusing(port, "PUBACK 97", lambda packet: sent.append(packet) or len(sent) > 1) as front:
        sent = []
        async with opened(front) as target:
            with pytest.raises(TargetUnavailableError, match="Quota exceeded") as raised:
                await target.write(batch_of([event(0), event(1)]))
    assert not isinstance(raised.value, NothingAcceptedError)


@pytest.mark.slow
def test_one_run_passes_a_first_event_that_an_edge_refuses_as_over_its_quota(core, tmp_path):
    stream, producer = core.new_stream(), core.producer()
    for payload in [b"x" * 11_000, *(b"%d" % number for number in range(300))]:
        producer.produce(stream, payload, "hub", partition=0)
    assert producer.flush(DEADLINE_S) == 0
    arguments = [*topology.edge("office", "127.0.0.1:0", "127.0.0.1:1", tmp_path / "edge"), "--message-bytes-max=10000"]
    with TidegatePart(arguments, tmp_path) as edge:
        address = edge.wait_ready()["listen"]
        with subscriber(int(address.rpartition(":")[2])) as messages:
            done = copy_to_end("mqtt", core, stream, "--broker", f"mqtt://{address}")
            wait_until(lambda: len({one.payload for one in messages[:]}) == 300, DEADLINE_S, "the readings arrive")
    assert done.stderr.count("sink_event_rejected") == 1
    attention = json.loads(tidegate("status", "--core", core.address, "--json").stdout)["attention"]
    assert any("has set 1 event aside" in one["text"] for one in attention), attention


@pytest.mark.slow
@pytest.mark.parametrize("first", ["denied", "large"])
def test_a_running_sink_whose_first_event_is_refused_publishes_the_later_ones(core, tmp_path, first):
    def produce(key, payload):
        producer.produce(stream, payload, key)
        assert producer.flush(DEADLINE_S) == 0

    stream, producer = core.new_stream(1), core.producer()
    (acl := tmp_path / "acl").write_text(f"topic deny {stream}/denied\ntopic readwrite #\n")
    produce(first, b"x" * (5_000 if first == "large" else 1))
    with (
        broker(tmp_path, f"acl_file {acl}\nmessage_size_limit 2000") as port,
        subscriber(port) as messages,
        sink("mqtt", core, stream, tmp_path, "--broker", f"mqtt://127.0.0.1:{port}") as process,
    ):
        process.wait_for_log("sink_waits_for_target", DEADLINE_S)
        for payload in (b"one", b"two"):
            produce("allowed", payload)
        wait_until(lambda: {one.payload for one in messages} == {b"one", b"two"}, DEADLINE_S, "the later events arrive")
        process.wait_for_log("sink_event_rejected", DEADLINE_S)
        assert process.terminate() == 0
