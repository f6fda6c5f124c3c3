"""Tests the limits of a bridge's certificate checks on the uplink."""

import asyncio

import pytest

from tests.support.waiting import until
from tidegate_bridge.uplink.certificate_checks import CHECKS_BURST, CertificateChecks
from tidegate_wire.errors import RefusedError
from tidegate_wire.uplink.certificate_check import NOTIFICATION, Check, CheckAnswer
from tidegate_wire.uplink.json_fields import UplinkMessageError


class Bridge:
    def __init__(self):
        self.revoked, self.sent = {"north": {}, "south": {}, "east": {}}, []
        self.checks = CertificateChecks(self._answer, lambda edge: len(self.revoked[edge]), self._send)

    async def _answer(self, edge, check):
        if edge not in self.revoked:
            raise RefusedError("its certificate is revoked")
        return CheckAnswer(token=check.token, seen=len(self.revoked[edge]), revoked=self.revoked[edge])

    def _send(self, edge, payload):
        self.sent.append((edge, payload))

    async def check(self, edge, token="a", seen=None):
        self.sent.clear()
        self.checks.put(edge, edge, Check(token=token, seen=seen))
        await until(lambda: self.sent, "the check is answered")
        return CheckAnswer.decode(self.sent.pop()[1])


async def test_only_an_edge_that_waits_for_its_own_revocations_is_notified():
    bridge = Bridge()
    for edge, seen in (("north", 0), ("south", 0), ("east", None)):
        await bridge.check(edge, seen=seen)
    bridge.revoked |= {"north": {"north/pump": 1}, "east": {"east/pump": 1}}
    bridge.checks.notify()
    assert bridge.sent == [("north", NOTIFICATION)]


async def test_a_refusal_and_a_long_list_are_left_to_the_join_port():
    bridge = Bridge()
    bridge.revoked["north"] = {f"north/device-{number}": 1 for number in range(10_000)}
    for edge in ("north", "stolen"):
        assert await bridge.check(edge) == CheckAnswer(token="a", use_join_port=True)


async def test_an_edge_beyond_its_share_waits_alone_and_gets_the_answer_to_its_newest_check():
    bridge = Bridge()
    for number in range(10 * CHECKS_BURST):
        bridge.checks.put("north", "north", Check(token=str(number)))
        await asyncio.sleep(0)
    assert len(bridge.sent) < 2 * CHECKS_BURST
    assert (await bridge.check("south", "own")).token == "own"
    assert (await bridge.check("north", "newest")).token == "newest"


@pytest.mark.parametrize(
    "payload",
    [b"", b"[]", b'{"token": "\\ud800"}', b'{"token": "a", "seen": "x"}', b'{"token": "%s"}' % (5_000 * b"a")],
    ids=range(5),
)
def test_a_malformed_check_is_rejected(payload):
    with pytest.raises(UplinkMessageError):
        Check.decode(payload)
