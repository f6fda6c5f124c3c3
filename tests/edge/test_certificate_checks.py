"""Tests when an edge's certificate check stops waiting for the uplink, and goes to the join port."""

import asyncio
import ssl
from contextlib import suppress
from types import SimpleNamespace

import pytest

from tidegate_edge.uplink import certificate_checks
from tidegate_edge.uplink.broker_client import BrokerUnreachable
from tidegate_edge.uplink.certificate_checks import DAY_S, CertificateChecks
from tidegate_runtime.address import Address
from tidegate_wire.errors import UnreachableError
from tidegate_wire.uplink.certificate_check import OFFER, Check, CheckAnswer


@pytest.mark.parametrize(
    ("cause", "asks_join_port"),
    [(TimeoutError, False), (ConnectionResetError, False), (ConnectionRefusedError, True), (ssl.SSLError, True)],
)
async def test_a_busy_bridge_is_spared_a_second_handshake(cause, asks_join_port):
    async def join_port(_question):
        return {}

    checks = CertificateChecks("north", "mqtts://gateway:8883", "gateway:8884")
    check = asyncio.create_task(checks.ask(join_port, {"ask": "check", "wait": False, "step": 0, "seen": None}))
    await asyncio.sleep(0)
    failure = BrokerUnreachable("no connection")
    failure.__cause__ = cause()
    checks.failed(failure)
    done, _ = await asyncio.wait([check], timeout=10 if asks_join_port else 0.1)
    check.cancel()
    assert bool(done) == asks_join_port


async def test_the_sites_of_a_lost_bridge_do_not_ask_the_join_port_while_they_fail_over():
    async def join_port(_question):
        return {}

    checks = CertificateChecks("north", "mqtts://bridge-2:8883", "gateway:8884")
    check = asyncio.create_task(checks.ask(join_port, {"ask": "check", "wait": False, "step": 0, "seen": None}))
    await asyncio.sleep(0)
    failure = BrokerUnreachable("no connection")
    failure.__cause__ = ConnectionRefusedError()
    checks.failed(failure, has_untried=True)
    assert not (await asyncio.wait([check], timeout=0.1))[0]
    checks.failed(failure, has_untried=False)
    await asyncio.wait_for(check, 10)


@pytest.mark.parametrize(("host", "days"), [("gateway", []), ("bridge-2", [7, 8, 16])])
async def test_a_bridge_on_another_host_can_hide_news_for_only_a_week(monkeypatch, host, days):
    day, asked = 0, []
    monkeypatch.setattr(certificate_checks, "time", SimpleNamespace(monotonic=lambda: day * DAY_S))
    monkeypatch.setattr(certificate_checks, "random", SimpleNamespace(uniform=max))

    async def join_port(question):
        asked.append((day, question["seen"]))
        if len(asked) == 1:
            raise UnreachableError("the first bridge is offline")
        return {"again_s": DAY_S}

    def deny_news(_topic, payload):
        checks.received(CheckAnswer(token=Check.decode(payload).token, again_s=10**9))

    checks = CertificateChecks("north", "mqtts://gateway:8883", "gateway:8884")
    mqtt = SimpleNamespace(granted=SimpleNamespace(user_properties=[OFFER]))
    checks.connected(SimpleNamespace(mqtt=mqtt, publish=deny_news, peer_role="bridge"), Address(host, 8883))
    while day < 20:
        with suppress(UnreachableError):
            answer = await checks.ask(join_port, {"ask": "check", "wait": False, "step": 0, "seen": 5})
        day += answer["again_s"] / DAY_S
    assert (asked, day) == ([(one, 0) for one in days], 20)
