"""An MQTT sink does not feed itself, and still republishes whatever may be a device's own event."""

from contextlib import ExitStack
from dataclasses import replace
from urllib.request import ProxyHandler, build_opener

import pytest
from paho.mqtt.publish import single

from tests.sinks.mqtt_rig import broker, opened, subscriber
from tests.sinks.rig import DEADLINE_S, batch_of, create_stream, sink
from tests.support.processes import TidegatePart
from tests.support.waiting import until, wait_until
from tidegate import Event
from tidegate_devtools.local import topology
from tidegate_sinks.mqtt.loops import LoopGuard
from tidegate_sinks.mqtt.messages import message_of
from tidegate_sinks.target import Source

READING = Event.of(b"1", edge="plant-7", topic="t")


def stored(message, edge="plant-7", *, mqtt5=True):
    """The event that an edge makes of a message."""
    event = Event.of(message.payload, edge=edge, topic=message.topic, device="a-bridge")
    properties = [(name, value.encode()) for name, value in message.user_properties if mqtt5]
    return replace(event, headers=[*event.headers, *properties])


@pytest.mark.parametrize("prefix", [None, "sites/all"])
@pytest.mark.parametrize(
    ("edges", "mqtt5", "copies"),
    [
        (["plant-7"], True, 1),
        (["plant-7", "office"], True, 4),
        (["plant-7"], False, 3),
        (["office"], False, 4),
        (["7"], False, 9),
        (["plant-7", "office"], False, 28),
        (["plant-7", "office", "depot"], False, 117),
    ],
)
def test_a_loop_ends_with_a_sink_for_each_of_these_edges(edges, mqtt5, copies, prefix):
    stream, guards = [READING], {edge: LoopGuard(edges) for edge in edges}
    for event in stream:
        publishing = [edge for edge in edges if guards[edge].evidence(event, edge) is None]
        stream += [stored(message_of(event, prefix, sink=edge), edge, mqtt5=mqtt5) for edge in publishing]
        assert len(stream) <= 1 + copies
    assert len(stream) == 1 + copies


def test_a_mark_survives_a_new_topic_and_does_not_apply_to_a_derived_payload():
    message = message_of(READING, None, sink="a")
    assert LoopGuard().evidence(stored(message._replace(topic="t")), "a")
    assert not LoopGuard().evidence(stored(message._replace(payload=b"too warm")), "a")


@pytest.mark.parametrize(
    ("edge", "topic"),
    [
        ("plant-7", "plant-7/hosts/plant-7"),
        ("mill", "spBv1.0/mill/DDATA/mill/mill"),
        ("home", "home1/home2/home3"),
        ("1", "knx/1/1/1"),
        ("", "////////"),
    ],
)
def test_a_device_may_name_its_site_in_its_topic(edge, topic):
    guard = LoopGuard()
    assert [guard.evidence(Event.of(edge=edge, topic=topic), "a") for _ in range(3)] == [None] * 3


def test_a_loop_ends_although_the_sink_restarts_in_each_round():
    stream = [READING]
    while len(stream) < 20 and not LoopGuard().evidence(stream[-1], "a"):
        stream.append(stored(message_of(stream[-1], None, sink="a"), mqtt5=False))
    assert len(stream) == 9


@pytest.mark.peer("mosquitto")
async def test_a_restarted_sink_skips_its_copy_and_the_sink_of_another_gateway_publishes_it(tmp_path):
    async def counts(batch, **settings):
        async with opened(port, **settings) as target:
            await target.write(batch)
        return target.counts.written, target.counts.looped

    with broker(tmp_path) as port, subscriber(port) as messages:
        await counts(batch_of([READING]))
        await until(lambda: messages)
        copy = batch_of(
            [Event.of(b"1", edge="plant-7", topic="plant-7/t", headers=messages[0].properties.UserProperty)]
        )
        assert await counts(copy) == (0, 1)
        assert await counts(copy, skip_looped=False) == (1, 0)
        assert await counts(replace(copy, sources={"events": Source("events", "another cluster", "")})) == (1, 0)


@pytest.mark.slow
def test_a_sink_that_publishes_to_its_own_edge_logs_and_counts_the_copy(core, tmp_path):
    create_stream(core, "events")
    with ExitStack() as stack:
        bridge = stack.enter_context(TidegatePart(topology.bridge("127.0.0.1:0", core.address), tmp_path))
        arguments = topology.edge("plant-7", "127.0.0.1:0", bridge.wait_ready()["listen"], tmp_path / "edge")
        address = stack.enter_context(TidegatePart(arguments, tmp_path)).wait_ready()["listen"]
        port = int(address.rpartition(":")[2])
        messages = stack.enter_context(subscriber(port))
        single("t", b"1", qos=1, hostname="127.0.0.1", port=port)
        options = ("--broker", f"mqtt://{address}", "--metrics-listen", "127.0.0.1:0")
        process = stack.enter_context(sink("mqtt", core, "events", tmp_path, *options))
        wait_until(
            lambda: len(messages) > 2 or (len(messages) == 2 and "sink_loop_stopped" in process.output()),
            DEADLINE_S,
            "the sink has read its copy",
        )
        assert [one.topic for one in messages] == ["t", "plant-7/t"]
        url = f"http://{process.wait_ready()['metrics']}/metrics"
        with build_opener(ProxyHandler({})).open(url, timeout=DEADLINE_S) as answer:
            assert b"\ntidegate_sink_looped_events_total 1" in answer.read()
