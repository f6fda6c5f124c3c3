"""Implements the broker's `Host` at an edge: stores events in the event log, and the broker's state beside them."""

import asyncio
import math
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from typing import Final, NoReturn

import structlog

from tidegate_broker.stats import Warnings
from tidegate_broker.storage import journal
from tidegate_broker.storage.journal import Changes, Loss, Page, Row
from tidegate_edge.commands.downlink import Downlink
from tidegate_edge.devices import withheld
from tidegate_edge.devices.broker_tables import TABLES, encode_note, fold, fold_in_memory, read_tables
from tidegate_edge.devices.forwarding import Forwarding, Topics, is_reading
from tidegate_edge.devices.policy_check import PATIENCE_S, PolicyReport, Use
from tidegate_edge.devices.screening import Screening
from tidegate_edge.devices.table import DeviceTable
from tidegate_edge.errors import EventLogClosed, EventLogFailed
from tidegate_edge.event_log import Change, EventLog, LoseMessage
from tidegate_edge.event_log.event import Event, Incoming
from tidegate_edge.event_log.state import LogStats, LossReason
from tidegate_edge.event_log.transaction import Transaction
from tidegate_edge.settings import MESSAGE_BYTES_DEFAULT, EdgeSettings
from tidegate_runtime.backoff import Backoff
from tidegate_runtime.boot_clock import BootClock
from tidegate_runtime.tasks import spawn, spawn_awaited
from tidegate_wire.errors import TidegateError
from tidegate_wire.mqtt import ReceivedMessage
from tidegate_wire.mqtt.messages import Arrival, find_bursts
from tidegate_wire.uplink.commands import ANSWER_TOPICS, COMMAND_TOPICS
from tidegate_wire.uplink.desired_config import APPLIED_TOPICS, SETTINGS_TOPICS, Applied
from tidegate_wire.uplink.event import batch_bytes
from tidegate_wire.uplink.json_fields import UplinkMessageError

_NEWER_TABLES: Final = ("clock", "retained_scans")
"""Earlier versions skip a whole note that names a table they don't know, so these get a note of their own."""
_LOSS_KINDS: Final[dict[str, LossReason]] = {
    journal.NO_ROOM: "backlog_full",
    journal.FORBIDDEN: "refused",
    withheld.OVER_RATE: "rate_limit",
    withheld.CRASH: "crash",
    withheld.OVERTAKEN: "backlog_full",
}

NOTES_BYTES_MAX: Final = 2 * 1024 * 1024
"""The most bytes of notes between two folds. More means a longer pause and a longer start, and less means more wear."""
_NOTES_SHARE_OF_BACKLOG: Final = 32
APPLIED_MAX: Final = 10_000
"""The most devices whose reported configuration is kept. It is more than a document can name."""
_TOPICS_REMEMBERED: Final = 8_192
_LOOK_INTERVAL_S: Final = 0.05
"""While a start waits for its fold, it checks this often whether the disk has room for the fold."""
RELEASE_INTERVAL_S: Final = 1.0
"""Held events that become due within this time share a commit."""
_LOSS_PAUSE_S: Final = Backoff(first=5.0, longest=600.0)
_CLOSE_TIMEOUT_S: Final = 5.0
_OVER_RATE_HINT: Final = "repair the device, or raise the stream's rate limit or its device_burst_s"

log = structlog.get_logger()


class BrokerStore:
    """The broker's `Host`. `uplink_bytes_max()` returns the uplink's batch size limit, once that is known."""

    is_durable = True
    own_topics: tuple[str, ...] = (ANSWER_TOPICS, APPLIED_TOPICS)

    def __init__(
        self,
        settings: EdgeSettings,
        log: EventLog,
        devices: DeviceTable,
        uplink_bytes_max: Callable[[], int | None],
        downlink: Downlink,
    ) -> None:
        self.applied: dict[str, Applied] = {}
        """The configuration that each device last reported."""
        self.on_arrivals: Callable[[Sequence[Arrival]], None] = lambda _arrivals: None
        """Called with each group of events before it is stored."""
        self.on_left_out: Callable[[str], None] = lambda _topic: None
        """Called with the topic of each message that is no event."""
        self.may_read: Callable[[str, str], bool] = lambda _client_id, _topic: True
        """Whether a connected client may read a reserved topic. Only such a client may answer what is sent there."""
        self.failed_pages: list[Page] = []
        """The pages that a failed disk did not take. The next agent's `load` stores them."""
        self._is_state_read = False
        self._unkept: Changes = {}
        self._warnings = Warnings()
        self._downlink = downlink
        self._pages_in_order = asyncio.Lock()
        self._settings = settings
        self._log = log
        self._devices = devices
        self._uplink_bytes_max = uplink_bytes_max
        self._forwarding = Forwarding(settings)
        self._router = self._forwarding.router
        self.topics = Topics()
        """The topics on which devices have published."""
        self.has_readings = False
        """Whether one of those is forwarded, and says more than that a device is online."""
        self.on_topic: Callable[[str], bool] = lambda _topic: False
        """Called with each new topic. It returns whether to store the topic's messages whatever the settings say."""
        self._router.on_own_time = self._check_time
        self.screening = Screening({})
        """`load` replaces it."""
        self._withheld_lock = asyncio.Lock()
        """The counts of withheld events must reach the disk in order, but a change can overtake a waiting group."""
        self._release_timer: asyncio.TimerHandle | None = None
        self._is_closing = False
        self._releasing: asyncio.Task[None] | None = None
        self._stats = log.stats
        self._boot = BootClock()
        self._loop = asyncio.get_running_loop()
        self._wall_ahead_ms = 0
        self._started_s = self._now_s()
        self._goes_up = lru_cache(_TOPICS_REMEMBERED)(self._judge_topic)
        self._notes_bytes = 0
        self._notes_bytes_max = min(NOTES_BYTES_MAX, settings.backlog_bytes_max // _NOTES_SHARE_OF_BACKLOG)
        is_raised = settings.message_bytes_max > MESSAGE_BYTES_DEFAULT
        self._assumed_bytes_max = settings.endpoint_limits.packet_bytes_max if is_raised else MESSAGE_BYTES_DEFAULT
        """The batch size limit until the uplink knows it: a bridge's default, unless the operator has
        configured more.
        """

    async def load(self, failed_pages: Sequence[Page] = ()) -> dict[str, list[Row]]:
        """Load the broker's stored state with these later pages, even if the disk is full or has failed."""
        folding = spawn_awaited(self._keep_and_fold(failed_pages))
        while not (folding.done() or self._log.out_of_space):
            await asyncio.wait([folding], timeout=_LOOK_INTERVAL_S)
        later = [encode_note(list(page.changes.items())) for page in failed_pages]
        is_folded = folding.done() and folding.result()
        kept: dict[str, list[Row]] = {table: [] for table in TABLES}
        with suppress(EventLogFailed):
            kept = await self._log.query(read_tables if is_folded else partial(fold_in_memory, later))
            self._is_state_read = self._log.is_readable
        self.applied.update((device, Applied(*said)) for device, *said in kept["applied_settings"])
        policies = {stream.name: stream.intake_policy for stream in self._settings.streams}
        self.screening = Screening(policies, self._backlog, kept[withheld.TABLE])
        self._log.oldest_late_ms = self.screening.oldest_late_ms
        if any(policy.exception for policy in policies.values()):
            self._log.on_commit(self._note_losses)
        self._schedule_release()
        return kept

    @property
    def has_room(self) -> bool:
        """See `Host`."""
        return not self._log.blocked

    @property
    def refuses_some(self) -> bool:
        """See `Host`."""
        return bool(self._log.refusing)

    def refuses(self, topic: str, /) -> bool:
        """See `Host`."""
        return self.refuses_some and self._goes_up(topic) and self._router.stream_of(topic) in self._log.refusing

    def stream_of(self, topic: str, /) -> str:
        """See `Host`."""
        return self._router.stream_of(topic) or ""

    @property
    def can_keep(self) -> bool:
        """See `Host`."""
        return not self._log.out_of_space

    @property
    def event_bytes_max(self) -> int:
        """See `Host`."""
        return self._uplink_bytes_max() or self._assumed_bytes_max

    def event_bytes(self, message: ReceivedMessage) -> int:
        """See `Host`."""
        return batch_bytes(self._settings.id, message) + self.screening.added_bytes_max

    def is_event(self, topic: str, /) -> bool:
        """See `Host`."""
        return self._goes_up(topic)

    def note_local(self, topic: str, /) -> None:
        """See `Host`."""
        self.on_left_out(topic)

    def take_own(self, message: ReceivedMessage, /) -> None:
        """See `Host`."""
        device = message.client_id
        if message.topic == APPLIED_TOPICS + device:
            if self.may_read(device, SETTINGS_TOPICS + device):
                self._take_applied(device, message.payload)
        elif self.may_read(device, COMMAND_TOPICS + message.topic.removeprefix(ANSWER_TOPICS)):
            self._downlink.take_answer(message)

    def gather_s(self, *, is_awaited: bool) -> float:
        """See `Host`."""
        return self._log.gather_s(is_awaited=is_awaited)

    async def append(self, messages: Sequence[ReceivedMessage], receipts: Sequence[tuple[Row, Row]]) -> None:
        """See `Host`. If the disk has failed, this waits as on a full disk, so that the clients stay connected."""
        try:
            await self._append(messages, receipts)
        except EventLogFailed, EventLogClosed:
            if self._log.failure is None:
                raise
            await self._loop.create_future()

    async def _append(self, messages: Sequence[ReceivedMessage], receipts: Sequence[tuple[Row, Row]]) -> None:
        now_ms, now_s = self._read_clocks()
        arrivals = find_bursts(messages)
        self.on_arrivals(arrivals)
        events = self._router.events(arrivals, now_ms, now_s)
        if self.screening.is_needed:
            await self._append_screened(events, receipts, now_ms)
        else:
            heard = self._devices.heard_in(events)
            await self._log.append(events, note=self._note([*receipts, *self._devices.changes(heard, now_ms)]))
            self._devices.note(heard)
        if self._is_fold_due():
            with suppress(EventLogFailed):  # the events are stored
                await self._log.change(_Fold(self._log))

    async def release_held(self) -> None:
        """Store the held events that are due, as far as their streams have room. A timer calls it.

        Raises:
            EventLogFailed: the log can't be written.
        """
        now_s = self._now_s()
        is_due = self.screening.next_due_s(self._log.refusing) < now_s or self.screening.withheld.needs_commit(now_s)
        if self.has_room and (is_due or self._log.has_clock_changed):
            await self._append_screened([], [], 0)

    def policy_report(self) -> PolicyReport:
        """Describe the stream settings that do not fit the events, and log those that are new."""
        unused = [
            (one.name, Use("topics", name, is_optional=True))
            for one in (self._settings.streams if self._is_in_use() else ())
            for name in one.topics
            if self._log.stats.streams[one.name].next_sequence == 1
            or not ((one.name, name) in self._router.matched or self._is_match_saved(one.name, name))
        ]
        return self.screening.check.report(self._now_s(), unused)

    async def keep_recording_losses(self) -> NoReturn:
        """Write loss records for events that screening dropped. While a flood lasts, the pauses grow, to keep them few.

        Raises:
            EventLogFailed: the log can't be written.
        """
        pause_s = _LOSS_PAUSE_S.first
        while True:
            self.policy_report()
            if self._is_in_use() and not all(self._is_match_saved(*one) for one in self._router.matched):
                await self._write_withheld()
            if self.screening.withheld.has_losses:
                await self._write_withheld()
                pause_s = _LOSS_PAUSE_S.after(pause_s)
            else:
                pause_s = _LOSS_PAUSE_S.first
            await asyncio.sleep(pause_s)

    async def close(self) -> None:
        """Store the held events and the last counts, unless the disk is full or has failed.

        Held events whose stream has no room are stored after the next start.
        """
        self._is_closing = True
        if self._release_timer is not None:
            self._release_timer.cancel()
        if self._releasing is not None and not self.has_room:
            self._releasing.cancel()
        with suppress(TidegateError, TimeoutError):
            async with asyncio.timeout(_CLOSE_TIMEOUT_S):
                async with self._withheld_lock:
                    self.screening.prepare_stop(self._may_drop)
                if self.has_room and self.screening.is_needed:
                    await self._append_screened([], [], 0)
        with suppress(TidegateError, TimeoutError):
            await asyncio.wait_for(self._write_withheld(is_last=True), _CLOSE_TIMEOUT_S)

    async def keep(self, page: Page) -> None:
        """See `Host`."""
        changes, self._unkept = [*page.changes.items(), *self._unkept.items()], {}
        try:
            await self._log.change(self._keeping(changes, page.losses))
        except EventLogFailed, EventLogClosed:
            # Retransmission windows must describe only what is stored, and changes fit only the state that was read.
            usable = {key: row for key, row in changes if key[0] != "repeats" and self._is_state_read}
            self.failed_pages.append(page._replace(changes=usable))
            raise
        async with self._pages_in_order:
            await self._downlink.flush_urgent()  # answers are acknowledged with the page

    def _keeping(self, changes: Collection[tuple[Row, Row | None]], losses: Iterable[Loss]) -> _KeepPage:
        notes = [
            self._note([one for one in changes if (one[0][0] in _NEWER_TABLES) == is_new]) for is_new in (False, True)
        ]
        others: list[Change[object]] = [self._loss_record(loss) for loss in losses]
        return _KeepPage(notes, [*others, _Fold(self._log)] if self._is_fold_due() else others)

    async def _keep_and_fold(self, pages: Sequence[Page]) -> bool:
        try:
            if pages:
                await self._log.change(_KeepPage([], [self._keeping(one.changes.items(), one.losses) for one in pages]))
                pages = ()
            return await self._log.change(_Fold(self._log))
        except EventLogFailed, EventLogClosed:
            self.failed_pages += pages
            return False

    async def _append_screened(self, events: list[Incoming], receipts: Sequence[tuple[Row, Row]], now_ms: int) -> None:
        screening = self.screening
        async with self._withheld_lock:
            if self._log.has_clock_changed:  # the log finds an event's clock by its sequence, so held events go first
                await self._log.end_clock_span(screening.flush(self._may_drop))
            try:
                screened = screening.apply(events, self._now_s(), clock=self._log.clock(), refusing=self._log.refusing)
                heard = self._devices.heard_in(screened.heard)
                changes = [*receipts, *self._devices.changes(heard, now_ms)]
                if changes or screening.needs_commit:
                    await self._log.append(screened.passed, self._note([*changes, *screening.changes()]))
                    screening.commit()
            except BaseException:
                screening.roll_back()
                raise
        self._devices.note(heard, screened.clients)
        self._schedule_release()

    def _schedule_release(self) -> None:
        if self._release_timer is None and not self._is_closing and self.screening.next_due_s() < math.inf:
            self._release_timer = asyncio.get_running_loop().call_later(RELEASE_INTERVAL_S, self._start_release)

    def _start_release(self) -> None:
        self._releasing = spawn(self._release())

    async def _release(self) -> None:
        with suppress(TidegateError):  # the log is closed, or has reported its failure
            await self.release_held()
            self._release_timer = None
            self._schedule_release()

    async def _write_withheld(self, *, is_last: bool = False) -> None:
        async with self._withheld_lock:
            counts = self.screening.withheld
            for stream, name in self._router.matched:
                counts.note_matched(stream, str(Use("topics", name)))
            losses, changes = counts.take_losses(), self.screening.changes(is_last=is_last)
            if not (losses or changes):
                return
            for stream, loss in losses:
                facts = {"stream": stream, "device": loss.client_id, "events": loss.messages}
                if loss.reason == withheld.OVER_RATE:
                    log.warning("device_over_rate_limit", **facts, hint=_OVER_RATE_HINT)
            counts.commit()  # the change is applied even if this task is cancelled, and a failure ends the log
            records = [self._loss_record(loss, stream) for stream, loss in losses]
            await self._log.change(_KeepPage([self._note(changes)], records))

    def _is_in_use(self) -> bool:
        return self._now_s() - self._started_s >= PATIENCE_S and len(self._devices) > 0

    def _is_match_saved(self, stream: str, topic_filter: str) -> bool:
        return self.screening.withheld.has_matched(stream, str(Use("topics", topic_filter)))

    def _read_clocks(self) -> tuple[int, float]:
        """The wall clock and the broker's. Their difference changes only at a jump, so receive times stay in order."""
        before_s, wall_ms, after_s = self._loop.time(), time.time_ns() / 1e6, self._loop.time()
        if not wall_ms - 1000 * after_s - 1 <= self._wall_ahead_ms <= wall_ms - 1000 * before_s + 1:
            self._wall_ahead_ms = round(wall_ms - 1000 * after_s)
        return int(wall_ms), (int(wall_ms) - self._wall_ahead_ms) / 1000

    def _now_s(self) -> float:
        return self._boot.now_ms() / 1000

    def _backlog(self, stream: str) -> range:
        state = self._log.stats.streams.get(stream)
        return range(0) if state is None else range(state.first_kept, state.next_sequence)

    def _may_drop(self, stream: str) -> bool:
        limits = self._settings.log_limits
        return limits.drops(stream) or limits.policy(stream).age_ms_max is not None

    def _note_losses(self, stats: LogStats) -> None:
        before, self._stats = self._stats, stats
        if stats.lost_through is not before.lost_through:
            for stream, last in stats.lost_through.items() - before.lost_through.items():
                self.screening.note_loss(stream, range(before.streams[stream].first_kept, last + 1))
            self._schedule_release()

    def _check_time(self, event: Event) -> None:
        if event.stream not in self.screening.policies and not self._log.clock():
            self.screening.check.note_time(event, self._now_s())

    def _take_applied(self, device: str, payload: bytes) -> None:
        try:
            said = Applied.decode(payload)
        except UplinkMessageError as error:
            self._warnings.add("settings.device_not_understood", device, time.monotonic(), reason=str(error))
            return
        if self.applied.pop(device, None) != said:
            self._unkept["applied_settings", device] = tuple(said)
            if said.error:
                self._warnings.add("settings.device_refused", device, time.monotonic(), reason=said.error)
        self.applied[device] = said
        if len(self.applied) > APPLIED_MAX:
            del self.applied[oldest := next(iter(self.applied))]
            self._unkept["applied_settings", oldest] = None

    def _judge_topic(self, topic: str) -> bool:
        self.topics.note(topic)
        is_event = self.on_topic(topic) or self._forwarding.is_event(topic)
        self.has_readings |= is_event and is_reading(topic)
        return is_event

    def _note(self, changes: list[tuple[Row, Row | None]]) -> bytes:
        note = encode_note(changes) if changes else b""
        self._notes_bytes += len(note)
        return note

    def _is_fold_due(self) -> bool:
        is_due = self._notes_bytes >= self._notes_bytes_max
        if is_due:
            self._notes_bytes = 0
        return is_due

    def _loss_record(self, loss: Loss, stream: str = "") -> LoseMessage:
        return LoseMessage(
            stream=stream or self._router.stream_of(loss.topic) or self._settings.default_stream,
            device=loss.client_id,
            topic=loss.topic,
            size_bytes=loss.size_bytes,
            reason=loss.reason,
            count=loss.messages,
            why=_LOSS_KINDS.get(loss.reason, "too_large"),
        )


class _KeepPage(Change[None]):
    def __init__(self, notes: Sequence[bytes], others: Sequence[Change[object]]) -> None:
        self._notes = notes
        self._others = others

    def apply(self, transaction: Transaction) -> None:
        for note in filter(None, self._notes):
            transaction.add_note(note)
        for change in self._others:
            change.apply(transaction)


class _Fold(Change[bool]):
    """Folds the notes into the tables and returns whether it did.

    On a full disk it is skipped, because it would delay the changes that free space.
    """

    def __init__(self, log: EventLog) -> None:
        self._log = log

    def apply(self, transaction: Transaction) -> bool:
        if self._log.out_of_space:
            return False
        fold(transaction.connection, transaction.take_notes())
        return True
