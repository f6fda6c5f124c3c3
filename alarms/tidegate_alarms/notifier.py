"""Does the I/O for each recipient's outbox: reads the journal, sends the messages, and stores what is left."""

import asyncio
import time
from collections.abc import Coroutine, Mapping, Sequence
from datetime import UTC, tzinfo
from pathlib import Path
from typing import Final

import structlog

from tidegate.alarms import STATUS_RULE, Alarm, Severity
from tidegate.errors import UnreachableError
from tidegate_admin.fleet.desired.label_reader import LabelReader
from tidegate_alarms.cluster import Cluster, wall_ms
from tidegate_alarms.delivery.notice_file import NoticeFile
from tidegate_alarms.delivery.outbox import Batch, Entry, Outbox
from tidegate_alarms.delivery.outbox_store import PARTITION, Saved, Slot, hand_over, reader, records_in
from tidegate_alarms.delivery.pacing import Failure
from tidegate_alarms.delivery.recipients import ANSWER_S, recipients_of
from tidegate_alarms.delivery.routing import Route
from tidegate_alarms.destination import Destination
from tidegate_alarms.journal import Journal
from tidegate_alarms.notify import Notify
from tidegate_alarms.rules import Rule
from tidegate_alarms.setting_types import duration_ms
from tidegate_alarms.severities import from_rules
from tidegate_runtime.daemon_threads import on_daemon_thread

_TICK_S: Final = 1.0
_LABELS_S: Final = 10.0
_SENDING_S_MAX: Final = 10.0
_RECORDS_AT_ONCE: Final = 10_000
_TEST_FIRES_S: Final = 2.0
_TEST_AGE_MS: Final = 600_000
"""Alertmanager skips its group_wait for an alert that is older than that wait."""
_FAILURE_REPORT: Final = Alarm(id="", state="raised", rule=STATUS_RULE, text="", began_ms=0, raised_ms=0)
"""It is routed like the alarm that reports a failing recipient."""

_log = structlog.get_logger()


def notifiers_of(tables: Sequence[Notify], zone: tzinfo = UTC, folder: Path | None = None) -> list[Notifier]:
    """Return a notifier for each recipient, so that one that fails neither blocks nor floods the others.

    In `folder`, each keeps the records of `Notifier.send` for the next process.
    """
    notifiers = []
    for number, table in enumerate(tables, 1):
        recipients = recipients_of(table.url.get_secret_value())
        for place, recipient in enumerate(recipients, 1):
            destination, which = Destination(recipient, zone), f", recipient {place}" if len(recipients) > 1 else ""
            name = f"{table.name or f'destination {number}'} ({destination.kind}{which})"
            slot = Slot(table, recipient, number, place)
            file = NoticeFile(folder / f"notice-{Path(slot.key).name}") if folder else None
            notifiers.append(Notifier(name, destination, Route(table, tables), slot, file))
    return notifiers


def is_somebody_told(notifiers: Sequence[Notifier]) -> bool:
    """Whether working recipients get the alarm about the failing ones, or else each alarm that those are missing."""
    working = [one for one in notifiers if not one.failure]
    if len(working) in (0, len(notifiers)):
        return len(working) == len(notifiers)

    def arrives(alarm: Alarm) -> bool:
        return any(one.wants(alarm) for one in working)

    return arrives(_FAILURE_REPORT) or all(arrives(alarm) for one in notifiers if one.failure for alarm in one.unsent)


async def resumed(
    notifiers: Sequence[Notifier], cluster: Cluster, journal: Journal, rules: Mapping[str, Rule] = {}
) -> list[Coroutine[None, None, None]]:
    """Return each notifier's work, for the caller to start. Call it after `journal.load`, before any publish.

    The open alarms first get the severities and messages of today's `rules`, so that all notifiers route them alike.
    """
    outboxes = await hand_over(cluster, journal, [one.slot for one in notifiers])
    await journal.refresh({key: from_rules(one, rules) for key, one in journal.open.items()})
    return [
        one.run(cluster, journal, saved, dict(journal.open)) for one, saved in zip(notifiers, outboxes, strict=True)
    ]


class Notifier:
    """One recipient."""

    def __init__(self, name: str, destination: Destination, route: Route, slot: Slot, file: NoticeFile | None) -> None:
        self.name, self.slot, self.sent = name, slot, 0
        self._destination, self._route, self._file = destination, route, file
        per_hour = route.table.messages_per_hour_max or destination.limits.messages_per_hour_max
        limits = destination.limits._replace(messages_per_hour_max=per_hour)
        self._limits = limits._replace(remind_ms=duration_ms(route.table.remind_every))
        self._direct = Outbox(limits._replace(hold_ms=0), route.wants_directly, file.loaded if file else (), wall_ms())
        self._direct_lock = asyncio.Lock()
        self._outbox: Outbox | None = None
        self._stored: str | None = None
        self._hanging = self._logged = ""

    @property
    def failure(self) -> str:
        """Why messages don't get out, or the empty text."""
        failure = self._outbox.failure if self._outbox else ""
        return self._destination.problem or failure or self._direct.failure or self._hanging

    @property
    def severities(self) -> list[Severity]:
        """Those that this recipient asks for, the lowest first."""
        return self._route.table.severities

    @property
    def unsent(self) -> list[Alarm]:
        """The raises of the journal's alarms that have a message waiting."""
        return [one.raised for one in self._outbox.entries if one.unsent] if self._outbox else []

    @property
    def unended(self) -> list[Alarm]:
        """The raises that `send` was given, also in an earlier process, and whose clears it was not."""
        return [one.raised for one in self._direct.entries if not one.cleared]

    def wants(self, alarm: Alarm) -> bool:
        """Whether this recipient gets an alarm of the journal."""
        return self._outbox is not None and self._outbox.is_wanted(alarm)

    async def run(self, cluster: Cluster, journal: Journal, saved: Saved, open_alarms: dict[str, Alarm]) -> None:
        """Work until cancelled. `open_alarms` is a copy of those at the start. Raises `TidegateError`."""
        outbox = Outbox(self._limits, self._route.wants, saved.entries, wall_ms())
        needs_labels = self._limits.refresh_ms or any(one.labels for one in self._route.tables)
        labels, labels_at_s = LabelReader(cluster.admin) if needs_labels else None, 0.0
        position, self._outbox, self._stored = saved.position, outbox, None
        try:
            if labels:
                outbox.relabel(await labels.read_on())
            position = await self._catch_up(cluster, journal, outbox, position, open_alarms)
            outbox.reconcile(open_alarms, wall_ms())
            async with reader(cluster, position, until_end=False) as consumer:
                async for events in consumer.batches(_RECORDS_AT_ONCE, wait_s=_TICK_S, yield_empty=True):
                    if labels and (events or time.monotonic() > labels_at_s):
                        outbox.relabel(await labels.read_on())
                        labels_at_s = time.monotonic() + _LABELS_S
                    outbox.take(records_in(events), wall_ms())
                    position = consumer.checkpoints[PARTITION] if events else position
                    await self._deliver(journal, outbox, position)
        finally:
            self._outbox = None

    async def send(self, alarms: Sequence[Alarm]) -> None:
        """Send records that are not in the journal, if this recipient gets them, and try until they are confirmed."""
        async with self._direct_lock:
            self._direct.take(alarms, wall_ms())
            while True:
                batch = self._direct.next_batch(wall_ms())
                if self._file:  # before the attempt, because a message can arrive and stay unconfirmed
                    await self._file.store(self._direct.entries)
                if self._direct.is_idle:
                    break
                await (self._attempt(self._direct, batch) if batch else asyncio.sleep(_TICK_S))
            self._direct.changes()  # the file has whole entries

    def send_test(self) -> None:
        """Try once to send a test message. Raises `UnreachableError`."""
        text, now_ms = "This is a test of Tidegate's notifications. Nothing is wrong.", wall_ms()
        stays_open = self._limits.refresh_ms > 0
        test = Alarm(
            id=f"test-{now_ms}",
            state="raised",
            rule=STATUS_RULE,
            field="test",
            severity=self.severities[-1],
            text=text,
            began_ms=now_ms - _TEST_AGE_MS if stays_open else now_ms,
            raised_ms=now_ms,
        )
        entry = Entry(raised=test, labels={"severity": test.severity})
        failure = self._destination.send(Batch([entry], self._limits.bytes_max))
        if stays_open and not failure:
            try:
                time.sleep(_TEST_FIRES_S)
            finally:
                entry.cleared = test.model_copy(update={"state": "cleared", "ended_ms": now_ms})
                failure = self._destination.send(Batch([entry], self._limits.bytes_max))
        if failure:
            raise UnreachableError(failure.reason)

    async def _catch_up(
        self, cluster: Cluster, journal: Journal, outbox: Outbox, position: str, open_alarms: dict[str, Alarm]
    ) -> str:
        """Read to the journal's end, keep `open_alarms` in sync with that, and return the new position."""
        async with reader(cluster, position, until_end=True) as consumer:
            async for events in consumer.batches(_RECORDS_AT_ONCE):
                outbox.take(records := records_in(events), wall_ms())
                for record in records:
                    open_alarms.setdefault(record.id, record)  # the known one has the edits of its rule
                    if record.state == "cleared":
                        del open_alarms[record.id]
                position = consumer.checkpoints[PARTITION]
                if outbox.is_full:
                    await self._deliver(journal, outbox, position)
        return position

    async def _deliver(self, journal: Journal, outbox: Outbox, position: str) -> None:
        """Send what may go now, and go on until the outbox has room. Repetitions don't keep new records waiting."""
        until_s = time.monotonic() + _SENDING_S_MAX
        while True:
            batch = outbox.next_batch(wall_ms(), journal.mutes)
            await self._store(journal, outbox, position)
            if batch:
                await self._attempt(outbox, batch._replace(current=journal.open))
            if not outbox.is_full and (not batch or time.monotonic() > until_s):
                await self._store(journal, outbox, position)
                return
            if not batch:
                await asyncio.sleep(_TICK_S)

    async def _store(self, journal: Journal, outbox: Outbox, position: str) -> None:
        if (changes := outbox.changes()) or self._stored != position:
            await journal.store(self.slot.values(changes, position))
            self._stored = position

    async def _attempt(self, outbox: Outbox, batch: Batch) -> None:
        if (failure := await self._send_on_thread(batch)) is None:
            self._logged, records = "", len(batch.records)
            if outbox.confirm(batch, wall_ms()):
                self.sent += 1
                _log.info("notification_sent", to=self.name, records=records)
            return
        if lost := outbox.fail(batch, failure, wall_ms()):
            _log.error("notification_given_up", to=self.name, id=lost.id, rule=lost.rule, site=lost.site)
        if self._logged != (reason := outbox.failure or failure.reason):
            _log.warning("notification_failed", to=self.name, reason=reason)
            self._logged = reason

    async def _send_on_thread(self, batch: Batch) -> Failure | None:
        """In the loop's pool, a destination that hangs would take a thread from others, and delay the exit."""
        answer = on_daemon_thread(lambda: self._destination.send(batch), "tidegate-notify")
        try:
            await asyncio.wait([answer], timeout=ANSWER_S)
            if not answer.done():
                self._hanging = f"It has not answered for over {ANSWER_S:.0f} s."
            return await answer
        finally:
            self._hanging = ""
            answer.cancel()
