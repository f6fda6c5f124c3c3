"""Tests commands in the monitor: the tracker, the screen, and a command from the keyboard to a real device."""

import asyncio
from dataclasses import replace
from itertools import permutations

import pytest

from tests.support.device import Device
from tests.support.gateway import Gateway
from tests.support.waiting import until
from tests.tui import pictures
from tests.tui.driving import ROOMY, SMALL, feed_of, monitor, screen_text
from tidegate_admin.observe.state.commands import SHOWN_MAX, CommandTracker
from tidegate_admin.observe.state.kafka_feed import KafkaFeed
from tidegate_admin.observe.state.model import Source
from tidegate_tui.app import MonitorApp
from tidegate_wire.mqtt.packets import Puback, Publish, Suback, Subscribe, Subscription
from tidegate_wire.uplink.commands import COMMANDS_STREAM, OUTCOMES_STREAM, Command, Status

OPEN = Command(edge="oslo-3", device="valve-3", id="1", payload=b'{"open":true}', sender="heating")


def book_of(records):
    book = CommandTracker()
    for one in records:
        book.take(
            COMMANDS_STREAM if isinstance(one, Command) else OUTCOMES_STREAM, 0, one.time_ms, one.edge, one.encode()
        )
    return book


async def shows(app, words):
    await until(lambda: words in "".join(strip.text for strip in app.screen._compositor.render_strips()))


@pytest.mark.parametrize(("last", "waiting"), [(Status.ACCEPTED, 1), (Status.DELIVERED, 0)])
def test_the_order_in_which_streams_are_read_makes_no_difference(last, waiting):
    books = [
        book_of(order) for order in permutations([OPEN, OPEN, OPEN.outcome(Status.SENT, 1), OPEN.outcome(last, 2)])
    ]
    ((view,),) = {book.views() for book in books}
    assert (view.status, view.payload, books[0].on_their_way) == (last, '{"open":true}', waiting)


def test_what_ended_long_ago_does_not_seem_to_wait():
    commands = [replace(OPEN, id=str(number)) for number in range(3 * SHOWN_MAX)]
    book = book_of([*(one.outcome(Status.DELIVERED, int(one.id)) for one in commands), *commands])
    book.take(COMMANDS_STREAM, 0, 0, "oslo-3", b"no command")
    assert (book.on_their_way, len(book.views()), book.views()[0].id) == (0, SHOWN_MAX, commands[-1].id)


@pytest.mark.slow
@pytest.mark.parametrize("size", [ROOMY, SMALL], ids=["roomy", "small"])
def test_an_operator_sees_where_each_command_waits(snap_compare, size):
    sent = [replace(OPEN, id=str(n), device=f"valve-{n}", time_ms=pictures.NOW_MS - 90_000 * (6 - n)) for n in range(5)]
    sent[4] = replace(sent[4], device="", topic="settings", payload=b'{"version":7}')
    ends = [
        sent[1].outcome(Status.ACCEPTED, 0),
        sent[2].outcome(Status.ANSWERED, pictures.NOW_MS - 9_000, answer=b"[b]open\x1b[2J"),
        sent[3].outcome(Status.DELIVERED, pictures.NOW_MS - 7_000),
        sent[4].outcome(Status.REFUSED, pictures.NOW_MS - 4_000, reason="went back from version 7"),
    ]
    book = book_of([*sent, *ends])
    picture = replace(pictures.healthy_picture(), commands=book.views(), commands_on_their_way=book.on_their_way)
    assert snap_compare(monitor(picture), terminal_size=size, press=["9"])


@pytest.mark.slow
async def test_broken_json_is_not_sent():
    app = monitor(pictures.healthy_picture(), write=True)
    async with app.run_test(size=SMALL) as pilot:
        await pilot.press("2", "enter", "m")
        await shows(app, "Expires in s")
        await pilot.press("{", "enter")
        await shows(app, "starts like JSON")
        assert [field.value for field in app.screen.query("Input")] == ["bergen-1", "bergen-1/boiler-4", "{", "3600"]
    assert feed_of(app).changes == []


async def test_without_write_nothing_is_asked():
    app = monitor(pictures.healthy_picture())
    async with app.run_test(size=ROOMY, notifications=True) as pilot:
        await pilot.press("9", "m")
        await shows(app, "This monitor is read-only")
        assert "Send a command" not in screen_text(app)


@pytest.mark.slow
@pytest.mark.timeout(300)
async def test_a_command_is_sent_only_after_asking_and_is_followed_to_its_end(tmp_path):
    with Gateway(tmp_path) as gateway, Device(gateway.ports["edge"], "v") as valve:
        gateway.start("core", "bridge", "edge")
        valve.connect()
        valve.send(Subscribe(packet_id=1, subscriptions=(Subscription(topic_filter="tidegate/commands/v/#", qos=1),)))
        valve.receive(Suback)
        feed = KafkaFeed(gateway.address("core"))
        app = MonitorApp(feed, core=gateway.address("core"), write=True, first="commands")
        async with app.run_test(size=ROOMY) as pilot:
            await until(lambda: feed.snapshot.edges and feed.snapshot.freshness[Source.COMMANDS].read_at_ms)
            for payload, answer in (("0", ["escape"]), ("1", ["v", "enter"])):
                await pilot.press("m")
                await shows(app, "Expires in s")
                app.focused.value = "edge-1"
                await pilot.press("enter", "v", "enter", payload, "enter")
                await shows(app, f"Device v at edge-1 will get {payload}")
                await pilot.press(*answer)
                await until(lambda: len(app.screen_stack) == 1)
            await shows(app, "at the edge")
            message = await asyncio.to_thread(valve.receive, Publish, 90)
            assert bytes(message.payload) == b"1"
            valve.send(Puback(packet_id=message.packet_id))
            await shows(app, "delivered")
            await until(
                lambda: feed.snapshot.freshness[Source.COMMANDS].read_at_ms > feed.snapshot.commands[0].since_ms + 1_500
            )
