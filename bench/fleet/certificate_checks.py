"""Simulates the certificate checks of one edge.

The retries follow `tidegate_runtime.enrolment.renewal`, and the choice between the uplink and the join port follows
`tidegate_edge.uplink.certificate_checks`. An edge of version 0.3.0 always uses the join port.
"""

import json
import random
import secrets
import ssl
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from bench.fleet.connection import Connection
from bench.fleet.link import PORT_CLOSED, TIMED_OUT, Link, Route
from bench.fleet.loop import Loop
from bench.fleet.tally import Tally
from tidegate_edge.uplink.certificate_checks import UPLINK_WAIT_S
from tidegate_runtime.enrolment import ANSWER_TIMEOUT_S
from tidegate_runtime.enrolment.renewal import RETRY_S
from tidegate_wire.uplink.certificate_check import OFFER, Check, CheckAnswer
from tidegate_wire.uplink.topics import UplinkKind, topic


@dataclass(frozen=True, slots=True)
class Habits:
    """What all edges of a run have in common."""

    uses_uplink: bool
    needs_revocations: bool
    """Devices log in with certificates, so the edge waits for revocations all the time."""
    version: str
    """The signed version of the site list."""
    anonymous: ssl.SSLContext
    """The context of a request without a certificate."""


class _Request(Link):
    """One request at the join port."""

    def __init__(
        self,
        loop: Loop,
        route: Route,
        question: dict[str, Any],
        *,
        sent: Callable[[], None],
        ended: Callable[[str], None],
    ) -> None:
        """`ended` gets the reason for a failure, or an empty text."""
        super().__init__(loop, route, ended)
        self._question, self._sent, self._line = question, sent, b""
        self._open(ANSWER_TIMEOUT_S, ANSWER_TIMEOUT_S)

    def _begin(self) -> None:
        self.stage = "answer"
        self._write(json.dumps(self._question).encode() + b"\n")
        if not self._question.get("wait"):
            self._limit(ANSWER_TIMEOUT_S, "answer")
        self._sent()

    def _received(self, data: bytes) -> None:
        self._line += data
        if self._line.endswith(b"\n"):
            self.fail("refused" if "error" in json.loads(self._line) else "")


class CertificateChecks:
    """Checks at the start. An edge that needs revocations checks again whenever it loses the connection for that."""

    def __init__(self, name: str, loop: Loop, tally: Tally, join_port: Route, habits: Habits) -> None:
        self._name, self._loop, self._tally, self._join_port, self._habits = name, loop, tally, join_port, habits
        self._seen = 0 if habits.needs_revocations else None
        self._uplink: Connection | None = None
        self._request: _Request | None = None
        self._is_expected = habits.uses_uplink
        self._state = "idle"
        self._began_s, self._retry_s = 0.0, 0.0

    def start(self) -> None:
        self._tally.certified.discard(self._name)
        self._began_s = time.monotonic()
        if self._uplink is not None:
            self._state = "on the uplink"
            check = Check(token=secrets.token_hex(4), version=self._habits.version, seen=self._seen)
            self._uplink.publish(topic(self._name, UplinkKind.CHECK), check.encode())
        elif self._is_expected:
            self._state = "waiting"
            self._loop.at(self._began_s + UPLINK_WAIT_S, partial(self._stop_waiting, self._began_s))
        else:
            self._ask_join_port()

    def close(self) -> None:
        if self._request is not None:
            self._request.close()

    def connected(self, uplink: Connection) -> None:
        self._is_expected = self._habits.uses_uplink and OFFER in uplink.offers
        self._uplink = uplink if self._is_expected else None
        if self._state == "waiting" or (self._state == "polling" and self._uplink is not None):
            self.close()
            self.start()

    def lost(self, stage: str, reason: str) -> None:
        """Note that the uplink's connection has failed in this stage."""
        self._uplink = None
        if self._state == "on the uplink":
            self.start()
        elif stage != "open" and reason not in (TIMED_OUT, ConnectionResetError.__name__):
            self._is_expected &= reason == PORT_CLOSED
            self._stop_waiting(self._began_s)

    def answered(self, answer: CheckAnswer) -> None:
        assert (answer.use_join_port, answer.version, answer.seen) == (False, None, None), answer
        self._tally.certified.add(self._name)
        self._state, self._retry_s = "on the uplink" if self._habits.needs_revocations else "idle", 0.0

    def _stop_waiting(self, began_s: float) -> None:
        if self._state == "waiting" and began_s == self._began_s:
            self._ask_join_port()

    def _ask_join_port(self) -> None:
        wait = self._habits.needs_revocations
        question = {"ask": "check", "seen": self._seen, "wait": wait, "step": 0, "version": self._habits.version}
        self._state = "polling" if wait else "asking"
        self._request = _Request(self._loop, self._join_port, question, sent=self._sent, ended=self._ended)

    def _sent(self) -> None:
        if self._state == "polling":  # a long poll has no answer while nothing is revoked
            self._tally.certified.add(self._name)

    def _ended(self, reason: str) -> None:
        assert self._request is not None
        self._state = "idle"
        if not reason:
            self._tally.certified.add(self._name)
            return
        self._tally.certified.discard(self._name)
        self._tally.setbacks[f"join port, {self._request.stage}: {reason}"] += 1
        if reason in (TIMED_OUT, PORT_CLOSED, "refused"):
            self._retry()
        else:  # the edge suspects a CA rotation
            route = replace(self._join_port, tls=self._habits.anonymous)
            self._request = _Request(self._loop, route, {"ask": "rotations"}, sent=self._sent, ended=self._retry)

    def _retry(self, _reason: str = "") -> None:
        now_s = time.monotonic()
        self._retry_s = RETRY_S.first if now_s - self._began_s > RETRY_S.longest else RETRY_S.after(self._retry_s)
        self._loop.at(now_s + self._retry_s * random.uniform(0.5, 1.0), self.start)
