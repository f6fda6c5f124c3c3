"""Tests when an edge's certificate check stops waiting for the uplink, and goes to the join port."""

import asyncio
import ssl

import pytest

from tidegate_edge.uplink.broker_client import BrokerUnreachable
from tidegate_edge.uplink.certificate_checks import CertificateChecks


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
