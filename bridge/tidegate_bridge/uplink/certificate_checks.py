"""Answers the certificate checks that edges send on their uplinks, and notifies edges of new revocations.

`tidegate_wire.uplink.certificate_check` defines the protocol. An edge that waits for revocations costs no task and no
connection, only the mark of what it has seen.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from typing import Final

from tidegate_bridge.uplink.allowance import Allowance
from tidegate_runtime.tasks import spawn_for_client
from tidegate_runtime.tls.certificates import Certificate
from tidegate_wire.errors import TidegateError
from tidegate_wire.uplink.certificate_check import ANSWER_BYTES_MAX, NOTIFICATION, Check, CheckAnswer

CHECKS_BURST: Final = 10
CHECKS_PER_S: Final = 1.0
"""One edge's share of checks. Further ones wait."""


class CertificateChecks:
    """Works on one check of each edge at a time. A newer check replaces one that still waits."""

    def __init__(
        self,
        answer: Callable[[Certificate, Check], Awaitable[CheckAnswer]],
        mark: Callable[[str], int],
        send: Callable[[str, bytes], None],
    ) -> None:
        """`mark(edge)` changes with the edge's revocations. `send(edge, payload)` publishes to an edge."""
        self._answer, self._mark, self._send = answer, mark, send
        self._allowance = Allowance(burst=CHECKS_BURST, per_s=CHECKS_PER_S)
        self._waiting: dict[str, tuple[Certificate, Check]] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._marks: dict[str, int] = {}
        """For each edge that needs revocations, the mark at its last check."""

    def put(self, edge: str, certificate: Certificate, check: Check) -> None:
        """Queue a check. The edge has presented `certificate` on the connection that the check came from."""
        self._waiting[edge] = certificate, check
        if edge not in self._tasks:
            self._tasks[edge] = spawn_for_client(self._work(edge))

    def notify(self) -> None:
        """Notify the edges whose revocations have changed since their last check."""
        for edge in [edge for edge, mark in self._marks.items() if mark != self._mark(edge)]:
            del self._marks[edge]
            self._send(edge, NOTIFICATION)

    def close(self) -> None:
        """Stop answering."""
        for task in self._tasks.values():
            task.cancel()

    async def _work(self, edge: str) -> None:
        try:
            while edge in self._waiting:
                if wait_s := self._allowance.wait_s(edge, time.monotonic()):
                    await asyncio.sleep(wait_s)
                self._allowance.take(edge, time.monotonic())
                certificate, check = self._waiting.pop(edge)
                if check.seen is not None:
                    self._marks[edge] = self._mark(edge)
                self._send(edge, await self._payload(certificate, check))
        finally:
            del self._tasks[edge]

    async def _payload(self, certificate: Certificate, check: Check) -> bytes:
        try:
            payload = (await self._answer(certificate, check)).encode()
        except TidegateError:  # the join port gives the edge the reason, and logs it
            payload = None
        if payload is None or len(payload) > ANSWER_BYTES_MAX:
            return CheckAnswer(token=check.token, use_join_port=True).encode()
        return payload
