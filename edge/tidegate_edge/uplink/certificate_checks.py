"""Sends an edge's routine certificate checks over its uplink, and decides when they go to the join port instead.

The answer to a check can revoke devices, and a false "nothing has changed" hides revocations and CA rotations. So the
uplink carries checks only if its peer has offered them in its CONNACK, and TLS has verified that peer either for the
host in the setting `join` or as a bridge. Another broker gets none. A bridge on another host may have been stolen, so
the edge confirms its answers at the join port at least once a week.
"""

import asyncio
import math
import random
import secrets
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

from tidegate_edge.uplink.broker_client import BrokerClient, BrokerUnreachable
from tidegate_runtime.address import Address, MqttUrl
from tidegate_runtime.enrolment import ANSWER_TIMEOUT_S, WAIT_S
from tidegate_runtime.enrolment.renewal import Ask
from tidegate_runtime.tasks import first_of
from tidegate_wire.uplink.certificate_check import OFFER, Check, CheckAnswer
from tidegate_wire.uplink.topics import UplinkKind, topic

UPLINK_WAIT_S: Final = 300.0
"""How long a check waits for an uplink whose attempts time out.

It outlasts the return of 10,000 sites, because a second handshake would slow their bridge further.
"""

DAY_S: Final = 86_400.0
CONFIRM_S: Final = 7 * DAY_S
"""The join port confirms the answer of a bridge on another host at a random time within this period.

If that fails, the edge tries again a day later, and meanwhile goes on checking at its own bridge.
"""

Answer = Mapping[str, Any]


class CertificateChecks:
    """Routes the requests of `keep_renewed`. The uplink reports its connections and their messages to it."""

    def __init__(self, edge: str, uplink: str = "", join: str | None = None) -> None:
        """The arguments are the settings `id`, `uplink` and `join`."""
        url = MqttUrl.parse(uplink) if join else None
        self._topic = topic(edge, UplinkKind.CHECK)
        self._trusted_host = Address.parse(join).host.lower() if join and url and url.is_tls else None
        self._is_expected = self._trusted_host is not None
        """Whether the uplink's next connection may carry checks, so that they wait for it."""
        self._is_at_other_host = False
        self._confirm_s = math.inf
        self._client: BrokerClient | None = None
        """The connection that carries checks."""
        self._closed_ports = 0
        self._token, self._step = "", 0
        self._answer: CheckAnswer | None = None
        self._is_notified = False
        self._changed = asyncio.Event()

    def connected(self, client: BrokerClient, address: Address) -> None:
        """Note the uplink's new connection."""
        self._is_at_other_host = address.host.lower() != self._trusted_host
        is_trusted = self._trusted_host is not None and (not self._is_at_other_host or client.peer_role == "bridge")
        self._is_expected = is_trusted and OFFER in client.mqtt.granted.user_properties
        self._client = client if self._is_expected else None
        self._changed.set()

    def disconnected(self) -> None:
        """Note that the connection has ended."""
        self._client = None
        self._changed.set()

    def failed(self, error: BrokerUnreachable, *, has_untried: bool = False) -> None:
        """Note a failed attempt to connect. `has_untried` means that the uplink tries another bridge at once.

        If the last bridge's port is closed, only the waiting check goes to the join port. Usually that is closed too,
        because the bridge restarts, and the next check should then wait for the uplink again. A reset counts as a
        timeout, because that is how a busy bridge's kernel ends the connections for which its queue had no room.
        """
        if isinstance(error.__cause__, ConnectionRefusedError):
            self._closed_ports += not has_untried
        elif not isinstance(error.__cause__, TimeoutError | ConnectionResetError):
            self._is_expected = False
        self._changed.set()

    def received(self, answer: CheckAnswer) -> None:
        """Take a bridge's answer or notification."""
        if self._client is None:
            return
        if answer.token == self._token:
            self._answer = answer
        else:
            self._is_notified = True
        self._changed.set()

    def step_announced(self, step: int) -> None:
        """Note the rotation step in a bridge's list of bridges."""
        self._is_notified |= step != self._step
        self._changed.set()

    async def ask(self, join_port: Ask, question: Mapping[str, Any]) -> Answer:
        """Return the answer to a request, in the join port's form. Raises what `join_port` raises."""
        if question["ask"] != "check" or "successor" in question:
            return await join_port(question)
        while True:
            if time.monotonic() >= self._confirm_s:
                return await self._confirm(join_port, question)
            if (client := await self._wait_for_uplink()) is None:
                answer = await self._check_at_join_port(join_port, question)
            else:
                answer = await self._check_on_uplink(client, join_port, question)
            if answer is not None:
                return answer

    async def _confirm(self, join_port: Ask, question: Mapping[str, Any]) -> Answer:
        """Ask for all revocations again, because a false answer may have had the right mark."""
        self._confirm_s = time.monotonic() + DAY_S
        answer = await join_port({**question, "wait": False, "seen": question["seen"] and 0})
        self._confirm_s = math.inf
        return {**answer, "again_s": 0} if question["wait"] else answer

    async def _wait_for_uplink(self) -> BrokerClient | None:
        before = self._closed_ports
        await self._until(
            lambda: self._client is not None or not self._is_expected or self._closed_ports != before, UPLINK_WAIT_S
        )
        return self._client

    async def _check_at_join_port(self, join_port: Ask, question: Mapping[str, Any]) -> Answer | None:
        """Return None if a long poll was given up, because the uplink carries checks now."""
        if not question["wait"]:
            return await join_port(question)
        answers: list[Answer] = []

        async def poll() -> None:
            answers.append(await join_port(question))

        await first_of(poll(), self._until(lambda: self._client is not None, None))
        return answers[0] if answers else None

    async def _check_on_uplink(
        self, client: BrokerClient, join_port: Ask, question: Mapping[str, Any]
    ) -> Answer | None:
        """Return None if the check has to be repeated: the connection has ended, or the bridge has news."""
        self._token, self._step, self._answer, self._is_notified = secrets.token_hex(4), question["step"], None, False
        check = Check(token=self._token, step=self._step, version=question.get("version"), seen=question["seen"])
        if self._is_at_other_host and self._confirm_s == math.inf:
            self._confirm_s = time.monotonic() + random.uniform(0, CONFIRM_S)
        client.publish(self._topic, check.encode())
        await self._until(lambda: self._answer is not None or self._client is not client, ANSWER_TIMEOUT_S)
        if (answer := _join_port_form(self._answer, self._step)) is None:
            if self._client is not client:
                return None
            answer = await join_port({**question, "wait": False})
        if not question["wait"] or answer.get("step", 0) != self._step:
            return answer
        if answer.keys() & {"revoked", "certificate", "version"}:
            return {**answer, "again_s": 0}
        pause_s = min(max(answer.get("again_s", WAIT_S), 1.0), WAIT_S)
        await self._until(lambda: self._is_notified or self._client is not client, pause_s)
        return None

    async def _until(self, condition: Callable[[], bool], timeout_s: float | None) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not condition():
                    self._changed.clear()
                    await self._changed.wait()


def _join_port_form(answer: CheckAnswer | None, step: int) -> Answer | None:
    """Return None if the join port has to answer. Revocations don't wait for that, because another check follows."""
    if answer is None or (answer.use_join_port and answer.seen is None):
        return None
    revocations = {} if answer.seen is None else {"revoked": answer.revoked, "seen": answer.seen}
    version = {} if answer.version is None else {"version": answer.version}
    return {"again_s": min(answer.again_s, DAY_S), "step": step, **revocations, **version}
