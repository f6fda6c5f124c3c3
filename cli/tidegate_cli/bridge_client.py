"""Sends a request to the join listeners of several bridges, and takes the first answer."""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Final

from tidegate_runtime.address import Address
from tidegate_runtime.enrolment import ask
from tidegate_wire.errors import RefusedError, UnreachableError

PAUSES_S: Final = (0.5, 1.0, 2.0, 4.0, 8.0)
"""The pauses between rounds over all bridges. They add up to longer than an election in the core takes."""
_HEAD_START_S: Final = 2.0
"""How long to wait for one bridge before asking the next one as well."""


class BridgeClient:
    """A client of several bridges. Every request must be idempotent, because more than one bridge may act on it."""

    def __init__(
        self, bridges: Iterable[Address], context: ssl.SSLContext, pauses_s: Iterable[float] = PAUSES_S
    ) -> None:
        self._bridges = list(dict.fromkeys(bridges))
        self._context = context
        self._pauses_s = tuple(pauses_s)

    def ask(self, question: Mapping[str, object]) -> dict[str, Any]:
        """Return the first answer. The bridge that gave it is asked first the next time.

        Raises:
            RefusedError: a bridge refused, and none answered.
            UnreachableError: no bridge answered in any round; the message has the reason for each.
        """
        for pause_s in self._pauses_s:
            with suppress(UnreachableError):
                return asyncio.run(self._ask_all(question))
            time.sleep(pause_s)
        return asyncio.run(self._ask_all(question))

    async def _ask_all(self, question: Mapping[str, object]) -> dict[str, Any]:
        waiting = list(self._bridges)
        asked: dict[asyncio.Task[dict[str, Any]], Address] = {}
        failures: list[RefusedError | UnreachableError] = []
        try:
            while waiting or asked:
                if waiting:
                    bridge = waiting.pop(0)
                    asked[asyncio.create_task(ask(bridge, self._context, question))] = bridge
                done, _ = await asyncio.wait(asked, timeout=_HEAD_START_S, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    bridge = asked.pop(task)
                    try:
                        answer = task.result()
                    except (RefusedError, UnreachableError) as error:
                        failures.append(error)
                    else:
                        self._bridges.sort(key=bridge.__ne__)
                        return answer
        finally:
            for task in asked:
                task.cancel()
            await asyncio.gather(*asked, return_exceptions=True)
        for failure in failures:
            if isinstance(failure, RefusedError):
                raise failure
        raise UnreachableError("\n".join(map(str, failures)), hint=failures[0].hint)
