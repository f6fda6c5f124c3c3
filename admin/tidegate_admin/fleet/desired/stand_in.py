"""Runs the reconciler inside a command, where the gateway can't keep what the command declares.

That is so for a login that may only send commands, and until a bridge has created the streams. The declaration then
ends with the command, and sites that are offline get an ordinary command, which waits for 30 days.
"""

import time
from collections.abc import Collection
from dataclasses import replace
from typing import Final

from tidegate import Gateway
from tidegate.gateway import Sent
from tidegate_admin.fleet.desired.store import Records
from tidegate_runtime.desired.judgement import Pages
from tidegate_runtime.desired.progress import SiteProgress
from tidegate_runtime.desired.reconciler import Reconciler, Sending
from tidegate_runtime.desired.records import ACCOUNT_PAGES_STREAM, page_keys, unstamped
from tidegate_runtime.desired.state import DesiredState

_REPORTS_INTERVAL_S: Final = 2.0


class StandIn:
    """Takes the place of a bridge's reconciler, and of the streams."""

    def __init__(self, gateway: Gateway) -> None:
        self.state = DesiredState()
        self._gateway, self._reconciler = gateway, Reconciler()
        self._reconciler.desired = self.state
        self._pages: dict[str, bytes | None] = {}
        self._sent: list[Sent] = []
        self._reports_due_s = 0.0

    async def write(self, stream: str, records: Records) -> None:
        """Take records that the cluster can't keep. Those of `tidegate.desired` reach `state` through the caller."""
        if stream == ACCOUNT_PAGES_STREAM:
            self._pages |= records

    async def step(self, sites: Collection[str]) -> dict[str, SiteProgress]:
        """Bring these sites a step nearer, and return their progress. Raises `TidegateError`."""
        reconciler, now_ms = self._reconciler, time.time_ns() // 1_000_000
        if time.monotonic() >= self._reports_due_s:
            for name, site in (await self._gateway.sites()).items():
                if name in sites and site.report is not None:
                    reconciler.reported(name, replace(site.report, online=site.online), now_ms)
            self._reports_due_s = time.monotonic() + _REPORTS_INTERVAL_S
        for sent in self._sent:
            for outcome in sent.last.values():
                reconciler.take_outcome(outcome)
            sent.last.clear()
        while True:
            for sending in reconciler.step(now_ms).sendings:
                await self._send(sending)
            if not reconciler.has_work:
                return reconciler.progress

    async def _send(self, sending: Sending) -> None:
        payloads = sending.payloads
        if isinstance(payloads, Pages):
            keys = page_keys(sending.site, len(payloads), of_change=payloads.of_change)
            payloads = unstamped(payloads.accounts.stamp_ms, [self._pages.get(key) for key in keys]) or []
        for one in sending.commands(payloads):
            options = {"topic": one.topic, "expires_s": one.expires_s, "id": one.id}
            self._sent.append(await self._gateway.send(one.edge, None, one.payload, **options))  # type: ignore[arg-type]
