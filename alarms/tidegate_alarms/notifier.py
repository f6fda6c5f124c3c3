"""Sends the journal's records to one destination: in order, at least once, and within a rate limit."""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import structlog

from tidegate import StreamPartition
from tidegate.alarms import ALARMS_STREAM, STATUS_RULE, Alarm
from tidegate.errors import PayloadError, UnreachableError
from tidegate_alarms.cluster import Cluster, wall_ms
from tidegate_alarms.destination import Destination
from tidegate_alarms.journal import Journal
from tidegate_alarms.notify import Notify
from tidegate_runtime.backoff import Backoff
from tidegate_runtime.token_bucket import TokenBucket

BURST_MESSAGES: Final = 10
RETRY_S: Final = Backoff(first=1.0, longest=60.0)
SENT_KEY: Final = "sent/"

_log = structlog.get_logger()


def rate_limit(per_hour: int) -> TokenBucket:
    """Return a bucket with a token for each message. Its clock counts seconds."""
    return TokenBucket(burst=min(BURST_MESSAGES, per_hour), rate=per_hour / 3600)


def notifiers_of(tables: Sequence[Notify]) -> list[Notifier]:
    """Each recipient of mail is a destination, so that a rejected address neither blocks nor floods the others."""
    return [
        Notifier(number, table, recipient)
        for number, table in enumerate(tables, 1)
        for recipient in range(Destination(table.url.get_secret_value()).recipients)
    ]


class Notifier:
    """One destination. Each has its own place in the journal, so one that is down delays no other."""

    def __init__(self, number: int, settings: Notify, recipient: int = 0) -> None:
        url = settings.url.get_secret_value()
        self._destination = Destination(url, recipient)
        which = f", recipient {recipient + 1}" if self._destination.recipients > 1 else ""
        self.name = f"destination {number} ({self._destination.kind}{which})"
        # The URL may hold a weak password, so its digest is slow to guess.
        self.key = (
            SENT_KEY + hashlib.pbkdf2_hmac("sha256", (url + which).encode(), b"tidegate-alarms", 100_000, 8).hex()
        )
        self.sent = 0
        self.failure = ""
        self._settings = settings
        self._records_max, per_hour = (100, 3600) if self._destination.is_webhook else (10_000, 60)
        self._limit = rate_limit(settings.messages_per_hour_max or per_hour)
        self._lock = asyncio.Lock()

    async def run(self, cluster: Cluster, journal: Journal, open_alarms: Sequence[Alarm]) -> None:
        """Work until cancelled. A new destination first gets the alarms that were open at `journal.load`."""
        if self.key not in journal.state:
            for first in range(0, len(open_alarms), self._records_max):
                await self.send(open_alarms[first : first + self._records_max])
            await journal.store({self.key: journal.loaded_end.encode()})
        partition, start = StreamPartition(ALARMS_STREAM, 0), journal.state[self.key].decode()
        async with cluster.consumer(ALARMS_STREAM, on_assign=lambda _: {partition: start}) as consumer:
            async for events in consumer.batches(self._records_max, wait_s=1.0):
                alarms = []
                for event in events:
                    with suppress(PayloadError):
                        alarms.append(Alarm.decode(event.payload))
                await self.send(alarms)
                await journal.store({self.key: consumer.checkpoints[partition].encode()})
                await asyncio.sleep(self._limit.wait(time.monotonic()))  # meanwhile, the next message collects records

    async def send(self, alarms: Sequence[Alarm]) -> None:
        """Send one message about the records that this destination wants, and try until it is confirmed."""
        if not (wanted := [alarm for alarm in alarms if self._settings.wants(alarm.rule)]):
            return
        async with self._lock:
            await asyncio.sleep(self._limit.wait(time.monotonic()))
            delay_s = RETRY_S.first
            while not await self._attempt(wanted):
                await asyncio.sleep(delay_s)
                delay_s = RETRY_S.after(delay_s)
            self._limit.refill(time.monotonic())
            self._limit.take(1)

    def send_test(self) -> None:
        """Try once to send a test message. Raises `UnreachableError`."""
        text, now_ms = "This is a test of Tidegate's notifications. Nothing is wrong.", wall_ms()
        test = Alarm(
            id=f"test-{now_ms}",
            state="raised",
            rule=STATUS_RULE,
            field="test",
            text=text,
            began_ms=now_ms,
            raised_ms=now_ms,
        )
        self._destination.send([test])

    async def _attempt(self, alarms: Sequence[Alarm]) -> bool:
        try:
            await asyncio.to_thread(self._destination.send, alarms)
        except UnreachableError as error:
            if self.failure != str(error):
                _log.warning("notification_failed", to=self.name, reason=str(error))
            self.failure = str(error)
            return False
        self.sent, self.failure = self.sent + 1, ""
        _log.info("notification_sent", to=self.name, records=len(alarms))
        return True
