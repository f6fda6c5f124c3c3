"""Tests that a bridge does no work twice when many edges connect at once, and that nothing crowds out the rest."""

import asyncio
import contextlib
from dataclasses import replace
from random import Random

import pytest

from tests.support.waiting import until
from tidegate_bridge.kafka.shared_request import SharedRequest
from tidegate_bridge.settings import BridgeSettings
from tidegate_bridge.status import report_pacing
from tidegate_bridge.status.report_pacing import REPORTS_BURST, REPORTS_PER_S, Report, ReportPacing
from tidegate_bridge.uplink import handshake
from tidegate_bridge.uplink.service import UplinkService
from tidegate_wire.uplink.event import PRODUCERS_STREAM
from tidegate_wire.uplink.messages import Feature, Hello, Welcome
from tidegate_wire.uplink.topics import UplinkKind


@contextlib.asynccontextmanager
async def serving(core):
    """Yield a function that sends a `Hello`, the list of welcomes, and the service's counters."""
    welcomes = []
    settings = BridgeSettings(core=(str(core),), listen="127.0.0.1:0")
    service = UplinkService(settings, lambda _, data: welcomes.append(Welcome.decode(data)), chance=Random(1).random)
    async with service:
        yield lambda hello: service.receive(hello.edge, UplinkKind.HELLO, hello.encode()), welcomes, service.stats


def hello_of(number, token="first"):
    names = {"edge": f"edge-{number}", "session": f"{number}-{token}", "streams": ("events",)}
    return Hello(**names, wants_producer_id=True, features=(Feature.PARTITION_WINDOW,))


async def test_edges_that_repeat_their_handshake_get_one_producer_id_each(stage, monkeypatch):
    monkeypatch.setattr(handshake, "EDGES_AT_ONCE_MAX", 50)
    core = await stage.core()
    async with serving(core) as (send, welcomes, _):
        for number in range(200):
            send(hello_of(number))
        await asyncio.sleep(0)  # The first few are now in progress, and the others wait for their turn.
        for number in range(200):
            send(hello_of(number, "second"))
        await until(lambda: len(welcomes) >= 200, "all edges are welcomed")
    assert sorted(one.session for one in welcomes) == sorted(f"{number}-second" for number in range(200))
    recorded = [int(record.key) for record in await stage.read(core, PRODUCERS_STREAM)]
    assert sorted(recorded) == sorted({one.producer_id for one in welcomes})
    assert len(await stage.read_batches(core, PRODUCERS_STREAM)) < 100, "edges share their writes"


async def test_a_handshake_that_asks_for_something_else_gets_its_own_answer(stage):
    async with serving(await stage.core()) as (send, welcomes, _):
        send(hello_of(1))
        await asyncio.sleep(0)
        send(replace(hello_of(1, "second"), streams=("alarms",)))
        await until(lambda: len(welcomes) == 2, "both are answered")
    assert [(one.session, one.streams[0].name) for one in welcomes] == [("1-first", "events"), ("1-second", "alarms")]


async def test_handshakes_beyond_the_memory_limit_are_counted_and_can_be_repeated(stage, monkeypatch):
    monkeypatch.setattr(handshake, "WAITING_BYTES_MAX", 1)
    async with serving(await stage.core()) as (send, welcomes, stats):
        send(hello_of(1))
        send(hello_of(2))
        assert stats.passed_over == 1
        await until(lambda: len(welcomes) == 1, "the first is answered")
        send(hello_of(2, "second"))
        await until(lambda: len(welcomes) == 2, "the second is answered")


async def test_callers_share_the_next_request_and_never_the_running_one():
    requests, may_finish = [], asyncio.Event()

    async def request(items):
        requests.append(items)
        await may_finish.wait()
        if "bad" in items:
            raise ValueError("refused")
        return items

    shared = SharedRequest(request)
    first = asyncio.create_task(shared.ask(["bad"]))
    await until(lambda: requests, "the first request runs")
    impatient, patient = asyncio.create_task(shared.ask(["a"])), asyncio.create_task(shared.ask(["b"]))
    await asyncio.sleep(0)
    impatient.cancel()
    may_finish.set()
    with pytest.raises(ValueError, match="refused"):
        await first
    assert await patient == ["a", "b"]
    assert len(requests) == 2


def exhausted_pacing():
    handled = []
    pacing = ReportPacing(handled.append)
    for _ in range(REPORTS_BURST):
        pacing.put(Report("early", b"report", is_retained=False))
    assert len(handled) == REPORTS_BURST, "nothing waits below the limit"
    handled.clear()
    return pacing, handled


def test_beyond_the_limit_edges_take_turns_with_their_newest_report():
    pacing, handled = exhausted_pacing()
    for payload in (b"online", b"will"):
        for number in range(2 * REPORTS_PER_S):
            pacing.put(Report(f"edge-{number}", payload, is_retained=False))
    assert handled == []
    pacing.passed(1)
    assert len(handled) == REPORTS_PER_S
    pacing.flush()
    assert handled == [Report(f"edge-{number}", b"will", is_retained=False) for number in range(2 * REPORTS_PER_S)]


def test_no_report_is_dropped_at_the_memory_limit(monkeypatch):
    pacing, handled = exhausted_pacing()
    monkeypatch.setattr(report_pacing, "WAITING_BYTES_MAX", 10)
    for edge in "abc":
        pacing.put(Report(edge, b"12345", is_retained=False))
    assert [report.edge for report in handled] == ["a"]


async def test_a_stopping_bridge_can_ask_again_after_a_waiting_request_was_cancelled():
    async def request(items):
        return items

    shared = SharedRequest(request)
    waiting = asyncio.create_task(shared.ask(["cancelled"]))
    await asyncio.sleep(0)
    await shared.close()
    answers = await asyncio.gather(waiting, shared.ask(["goodbye"]), return_exceptions=True)
    assert (waiting.cancelled(), answers[1]) == (True, ["goodbye"])
