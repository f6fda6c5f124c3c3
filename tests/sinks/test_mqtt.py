"""The MQTT sink against mosquitto."""

import json
import subprocess
import time
from dataclasses import replace

import pytest

from tests.sinks.mqtt_rig import broker, opened, subscriber, write
from tests.sinks.proxies import OnlyMqtt311, proxy
from tests.sinks.rig import DEADLINE_S, batch_of, event, hostile_events, sink, tidegate
from tests.support.peers import require_peer
from tests.support.relay import Relay
from tests.support.waiting import until, wait_until
from tidegate_sinks.target import NothingAcceptedError
from tidegate_wire.uplink.event import HEADER_CLOCK, HEADER_EXPIRY, HEADER_RECEIVED, HEADER_RETAIN

pytestmark = pytest.mark.peer("mosquitto")


async def test_any_payload_and_name_is_published_under_its_edge(tmp_path):
    events = hostile_events()
    with broker(tmp_path) as port, subscriber(port) as messages:
        async with opened(port) as target:
            await target.write(batch_of(events))
        await until(lambda: len(messages) == len(events))
    assert [message.payload for message in messages] == [one.payload for one in events]
    assert {"plant-7/t", "plant-7/%2B/%23", "plant-7/a%00b"} <= {message.topic for message in messages}
    assert ("tidegate-id", events[0].id) in messages[0].properties.UserProperty


async def test_a_broker_that_hangs_up_on_mqtt_5_gets_mqtt_311(tmp_path):
    with broker(tmp_path) as port, proxy(OnlyMqtt311, port) as server:
        async with opened(server.port) as target:
            assert (await target.check()).endswith("3.1.1")
            await target.write(batch_of([event(0), event(1)]))
    assert target.counts.written == 2


async def test_a_prefix_and_retained_messages(tmp_path):
    with broker(tmp_path) as port:
        async with opened(port, topic_prefix="sites", retain=True) as target:
            await target.write(batch_of([event(0, b"old"), event(1, b"new")]))
        with subscriber(port) as messages:
            await until(lambda: messages)
    assert (messages[0].topic, messages[0].payload) == ("sites/plant-7/t", b"new")


@pytest.mark.parametrize(
    ("config", "bad"),
    [
        ("max_packet_size 1000", {"payload": bytes(2000)}),
        ("message_size_limit 1000", {"payload": bytes(2000)}),
        ("", {"topic": "level/" * 300}),
        ("", {"topic": "x" * 70_000}),
    ],
    ids=["announced limit", "silent limit", "too many levels", "too long"],
)
async def test_an_event_that_the_broker_never_takes_blocks_nothing(tmp_path, config, bad):
    with broker(tmp_path, config) as port, subscriber(port) as messages:
        async with opened(port) as target:
            await write(target, [event(0, b"before"), event(1, **bad), event(2, b"after")])
        await until(lambda: messages and messages[-1].payload == b"after")
    assert list(dict.fromkeys(message.payload for message in messages)) == [b"before", b"after"]
    assert (target.counts.written, target.counts.rejected) == (2, 1)


async def test_a_refused_event_is_skipped_also_as_the_first_or_the_only_one_of_a_batch(tmp_path):
    with broker(tmp_path) as port, subscriber(port) as messages:
        async with opened(port) as target:
            await write(target, [event(0, topic="level/" * 300), event(1, b"between")])
            await write(target, [event(2, topic="level/" * 300)])
            await write(target, [event(3, b"after")])
        await until(lambda: messages and messages[-1].payload == b"after")
    assert list(dict.fromkeys(message.payload for message in messages)) == [b"between", b"after"]
    assert (target.counts.written, target.counts.rejected) == (2, 2)


def acl_config(directory):
    """With `max_queued_messages 0`, some versions of mosquitto disconnect a client after each denial."""
    return f"max_queued_messages 10000\nacl_file {directory / 'acl'}"


async def test_a_denied_topic_blocks_nothing_if_the_broker_also_disconnects(tmp_path):
    (tmp_path / "acl").write_text("topic readwrite plant-7/t\n")
    with broker(tmp_path, f"acl_file {tmp_path / 'acl'}") as port, subscriber(port) as messages:
        async with opened(port) as target:
            await write(target, [event(0, b"before"), event(1, topic="a"), event(2, topic="b"), event(3, b"after")])
        await until(lambda: messages and b"after" in [one.payload for one in messages])
    assert target.counts.rejected == 2


async def test_a_topic_that_the_acl_denies_blocks_nothing_and_causes_no_duplicates(tmp_path):
    (tmp_path / "acl").write_text("topic read #\npattern write plant-7/%c\n")
    events = [event(offset, b"%d" % offset, topic="mine" if offset % 3 == 2 else "other") for offset in range(600)]
    with broker(tmp_path, acl_config(tmp_path)) as port, subscriber(port) as messages:
        async with opened(port, client_id="mine") as target:
            for batch in (events[:597], events[597:598], events[598:]):
                await target.write(batch_of(batch))
        await until(lambda: messages and messages[-1].payload == b"599")
    assert [message.payload for message in messages] == [one.payload for one in events[2::3]]
    assert (target.counts.written, target.counts.rejected) == (200, 400)


async def test_no_event_is_skipped_if_the_acl_denies_every_topic(tmp_path):
    (tmp_path / "acl").write_text("topic readwrite other/#\n")
    with broker(tmp_path, acl_config(tmp_path)) as port:
        async with opened(port) as target:
            batch = batch_of([event(0), event(1, topic="u")])
            for _ in range(2):
                with pytest.raises(NothingAcceptedError, match="does not allow the sink to publish to 'plant-7/t'"):
                    await target.write(batch)
    assert target.counts.rejected == 0


async def test_messages_are_retained_and_expire_as_at_the_site(tmp_path):
    def published(topic, *, retain=True, expiry_s=None, age_s=100, clock=None):
        headers = {HEADER_RECEIVED: round(1000 * (time.time() - age_s)), HEADER_EXPIRY: expiry_s, HEADER_CLOCK: clock}
        headers[HEADER_RETAIN] = 1 if retain else None
        plain = event(0, topic=topic)
        own = [(name, str(value).encode()) for name, value in headers.items() if value]
        return replace(plain, headers=[*own, *plain.headers])

    events = [
        published("door"),
        published("button", retain=False),
        published("old button", retain=False, expiry_s=5),
        published("alarm"),
        published("alarm", expiry_s=5),
        published("alarm", expiry_s=5),
        published("slow clock", expiry_s=3600, age_s=7200, clock=-7_200_000),
        published("forecast", expiry_s=3600),
    ]
    with broker(tmp_path) as port, subscriber(port) as live:
        async with opened(port, retain_as_published=True) as target:
            await target.write(batch_of(events))
            await until(lambda: live and live[-1].topic == "plant-7/forecast")
            seen = [(one.topic.removeprefix("plant-7/"), one.payload) for one in live]
            with subscriber(port) as late:
                await target.write(batch_of([event(0, topic="end")]))
                await until(lambda: late and late[-1].topic == "plant-7/end")
    assert seen[:3] == [("door", b"1"), ("button", b"1"), ("alarm", b"1")]
    assert seen[3:] == [("alarm", b""), ("slow clock", b"1"), ("forecast", b"1")]
    retained = {one.topic.removeprefix("plant-7/"): one for one in late[:-1]}
    assert retained.keys() == {"door", "slow clock", "forecast"}
    assert 3000 < retained["forecast"].properties.MessageExpiryInterval <= 3501
    assert target.counts.outdated == 3


def test_a_wrong_password_is_a_clear_error_and_doctor_accepts_the_right_one(core, tmp_path):
    subprocess.run([require_peer("mosquitto_passwd"), "-c", "-b", tmp_path / "users", "sink", "right"], check=True)
    with broker(tmp_path, f"password_file {tmp_path / 'users'}", allow_anonymous=False) as port:
        wrong = tidegate("sink", "mqtt", "--core", core.address, "--broker", f"mqtt://sink:wrong@127.0.0.1:{port}")
        right = tidegate(
            "doctor", "sink-mqtt", "--core", core.address, "--broker", f"mqtt://sink:right@127.0.0.1:{port}"
        )
    assert (wrong.returncode, "the broker refused the login" in wrong.stderr) == (4, True), wrong.stderr
    assert (right.returncode, "accepts the login with MQTT 5" in right.stdout) == (0, True), right.stdout


def test_every_event_arrives_in_order_through_an_outage_and_a_kill(core, tmp_path):
    stream = core.new_stream()
    core.produce(stream, 600)
    with broker(tmp_path) as port, subscriber(port) as messages, Relay(port) as link:
        options = ("--broker", f"mqtt://127.0.0.1:{link.port}", "--batch-events-max", "300")

        def wait_for(count):
            wait_until(lambda: len({one.payload for one in messages[:]}) >= count, DEADLINE_S, f"{count} events arrive")

        link.cut()
        with sink("mqtt", core, stream, tmp_path, *options) as first:
            first.wait_for_log("sink_waits_for_target", DEADLINE_S)
            link.mend()
            wait_for(100)
            link.swallow(up=True)
            core.produce(stream, 600, first=601)
            wait_until(lambda: link.bytes_swallowed, DEADLINE_S, "messages are lost on the way")
            link.cut()
            link.mend()
            wait_for(700)
            first.kill()
        with sink("mqtt", core, stream, tmp_path, *options) as second:
            core.produce(stream, 4, first=1_201)
            wait_for(1_204)
            assert second.terminate() == 0
    for device in range(4):
        arrived = [
            json.loads(one.payload)["sequence"] for one in messages if one.topic == f"plant-7/plant/7/d-{device}"
        ]
        assert list(dict.fromkeys(arrived)) == list(range(device or 4, 1_205, 4))


@pytest.mark.slow
def test_status_reports_a_sink_that_has_never_reached_its_broker(core, tmp_path):
    def reported():
        attention = json.loads(tidegate("status", "--core", core.address, "--json").stdout)["attention"]
        return [one["text"] for one in attention if one["subject"] == "group:never"]

    stream = core.new_stream()
    core.produce(stream, 3)
    with broker(tmp_path) as port, subscriber(port) as messages, Relay(port) as link:
        link.cut()
        with sink("mqtt", core, stream, tmp_path, "--broker", f"mqtt://127.0.0.1:{link.port}", "--group", "never"):
            wait_until(
                lambda: any("can't start. It holds 3 events" in text for text in reported()),
                DEADLINE_S,
                "status reports the sink",
            )
            link.mend()
            wait_until(lambda: len(messages) == 3 and not reported(), DEADLINE_S, "every event arrives")
