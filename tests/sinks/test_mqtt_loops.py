"""An MQTT sink does not feed itself, and still republishes whatever may be a device's own event."""

from contextlib import ExitStack
from dataclasses import replace
from urllib.request import ProxyHandler, build_opener

import pytest
from paho.mqtt.publish import single

from tests.sinks import proxies
from tests.sinks.mqtt_rig import broker, opened, subscriber
from tests.sinks.rig import DEADLINE_S, batch_of, copy_to_end, create_stream, sink
from tests.support.processes import TidegatePart
from tests.support.waiting import until, wait_until
from tidegate import Event
from tidegate_admin.settings.loading import load_settings
from tidegate_devtools.local import topology
from tidegate_sinks.mqtt import loops
from tidegate_sinks.mqtt.loops import LoopGuard, Publication, has_mark
from tidegate_sinks.mqtt.messages import message_of
from tidegate_sinks.mqtt.settings import MqttSettings
from tidegate_sinks.target import Source

READING = Event.of(b"1", edge="plant-7", topic="t")


def stored(message, edge="plant-7", *, mqtt5=True):
    """The event that an edge makes of a message."""
    event = Event.of(message.payload, edge=edge, topic=message.topic, device="a-bridge")
    properties = [(name, value.encode()) for name, value in message.user_properties if mqtt5]
    return replace(event, headers=[*event.headers, *properties])


def republished(guard, event, sink="a", prefix=None):
    """The message that a sink publishes for the event, or None if it skips the event."""
    if has_mark(event, sink) or guard.is_copy(event):
        return None
    guard.remember(Publication(event.topic, message_of(event, None).topic, hash(event.payload)), 0)
    return message_of(event, prefix, sink=sink)


@pytest.mark.parametrize("prefix", [None, "sites/all"])
@pytest.mark.parametrize(
    ("edges", "mqtt5", "copies"),
    [
        (["plant-7"], True, 1),
        (["plant-7", "office"], True, 2),
        (["plant-7"], False, 2),
        (["office"], False, 2),
        (["7"], False, 2),
        (["plant-7", "office"], False, 6),
        ([f"site-{number}" for number in range(10)], False, 110),
    ],
)
def test_a_loop_through_these_edges_ends(edges, mqtt5, copies, prefix):
    stream, guard = [READING], LoopGuard()
    for event in stream:
        if message := republished(guard, event, prefix=prefix):
            stream += [stored(message, edge, mqtt5=mqtt5) for edge in edges]
        assert len(stream) <= 1 + copies
    assert len(stream) == 1 + copies


@pytest.mark.parametrize(("mqtt5", "copies"), [(True, 4), (False, 10)])
def test_a_loop_ends_with_a_sink_for_each_of_two_edges(mqtt5, copies):
    stream, guards = [READING], {"plant-7": LoopGuard(), "office": LoopGuard()}
    for event in stream:
        messages = {edge: republished(guard, event, edge) for edge, guard in guards.items()}
        stream += [stored(message, edge, mqtt5=mqtt5) for edge, message in messages.items() if message]
        assert len(stream) <= 1 + copies


def test_a_loop_ends_although_it_has_more_messages_than_the_sink_remembers(monkeypatch):
    monkeypatch.setattr(loops, "REMEMBERED_MAX", 50)
    stream, guard = [replace(READING, payload=b"%d" % number) for number in range(200)], LoopGuard()
    for event in stream:
        if message := republished(guard, event):
            stream.append(stored(message, mqtt5=False))
        assert len(stream) <= 1_000


def test_a_mark_survives_a_new_topic_and_does_not_apply_to_a_derived_payload():
    message = message_of(READING, None, sink="a")
    assert has_mark(stored(message._replace(topic="t")), "a")
    assert not has_mark(stored(message._replace(payload=b"too warm")), "a")


@pytest.mark.parametrize(
    ("edge", "topics"),
    [
        ("plant-7", ["state"]),
        ("plant-7", ["state", "plant-7/state"]),
        ("plant-7", ["plant-7/plant-7/state", "plant-7/plant-7/plant-7/state"]),
        ("mill", ["spBv1.0/mill/DDATA/mill/mill", "mill/" * 12]),
        ("1", ["knx/1/1/1", "1/1/1/1/1/1/1/1/1"]),
        ("", ["////////"]),
    ],
)
def test_a_device_may_name_its_site_in_its_topics_and_repeat_its_payload(edge, topics):
    guard = LoopGuard()
    assert all(republished(guard, Event.of(b"ON", edge=edge, topic=topic)) for topic in topics * 3)


def test_no_topic_is_skipped_with_a_payload_that_the_sink_has_not_published_there():
    guard, topics = LoopGuard(), ["plant-7/" * depth + "state" for depth in range(12)]
    assert all(republished(guard, Event.of(topic, edge="plant-7", topic=topic)) for topic in topics * 3)


def test_settings_with_the_deleted_option_still_open(tmp_path):
    (file := tmp_path / "sink.toml").write_text('core = ["a:1"]\nbroker = "mqtt://b:1"\nskip_looped = false\n')
    environment = {"TIDEGATE_SINK_MQTT_SKIP_LOOPED": "false"}
    loaded = load_settings(MqttSettings, component="sink-mqtt", flags={}, environment=environment, file=file)
    assert loaded.settings == MqttSettings(core=["a:1"], broker="mqtt://b:1")


@pytest.mark.slow
@pytest.mark.peer("mosquitto")
def test_a_loop_over_mqtt_311_ends_although_the_sink_restarts_in_each_round(core, tmp_path):
    stream, producer, topic = core.new_stream(), core.producer(), "t"
    with broker(tmp_path) as port, subscriber(port) as messages, proxies.proxy(proxies.OnlyMqtt311, port) as server:
        for number in range(3):
            headers = {"edge": "plant-7", "topic": topic, "sequence": str(number + 1)}
            producer.produce(stream, b"1", "a-bridge", partition=number % 2, headers=headers)
            assert producer.flush(DEADLINE_S) == 0
            done = copy_to_end("mqtt", core, stream, "--broker", f"mqtt://127.0.0.1:{server.port}")
            topic = f"plant-7/{topic}"
        single("end", qos=1, hostname="127.0.0.1", port=port)
        wait_until(lambda: messages and messages[-1].topic == "end", DEADLINE_S, "all messages have arrived")
    assert [one.topic for one in messages] == ["plant-7/t", "plant-7/plant-7/t", "end"]
    assert "sink_loop_stopped" in done.stderr


@pytest.mark.peer("mosquitto")
@pytest.mark.parametrize("prefix", [None, "sites"])
async def test_a_running_sink_ends_a_loop_over_mqtt_311_and_publishes_each_repeated_reading(tmp_path, prefix):
    with broker(tmp_path) as port, subscriber(port) as messages, proxies.proxy(proxies.OnlyMqtt311, port) as server:
        async with opened(server.port, topic_prefix=prefix) as target:
            for _ in range(3):
                event = Event.of(b"1", edge="plant-7", topic="t", sequence=1)
                for _ in range(3):
                    await target.write(replace(batch_of([event]), next_offsets={}))
                    await until(lambda: len(messages) == target.counts.written)
                    event = Event.of(b"1", edge="plant-7", topic=messages[-1].topic)
    assert (target.counts.written, target.counts.looped) == (6, 3)
    assert sum(one.topic.removeprefix("sites/") == "plant-7/t" for one in messages) == 3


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
