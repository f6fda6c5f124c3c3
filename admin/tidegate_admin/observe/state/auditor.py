"""Reads all streams of device events in a separate thread, and passes their sequence numbers to `integrity`.

Checking every event of a busy cluster on the event loop would block drawing. The thread sleeps as long as it works, so
that it leaves the interpreter to the screens. Only the thread touches the integrity state. It hands over its findings
about twice a second.
"""

import asyncio
import contextlib
import queue
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any, Final

from confluent_kafka import Consumer, KafkaError, KafkaException, Message, TopicPartition

from tidegate.kafka_settings import ConsumerLimits, login_settings, memory_settings
from tidegate_admin.observe.state.cluster import StreamTracker
from tidegate_admin.observe.state.feed import TailFrom
from tidegate_admin.observe.state.integrity import AuditResult, Integrity
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.kafka_client.oauth import probe_credentials
from tidegate_values.event import StreamPartition
from tidegate_wire.uplink.event import HEADER_EDGE, HEADER_RECEIVED, HEADER_SEQUENCE
from tidegate_wire.uplink.receipts import Resend
from tidegate_wire.uplink.topics import EDGE_ID_MAX_LENGTH

# What the audit reads, and from where: it follows the streams as they come and go.

AUDIT_BACK: Final = 100
"""How many events before each partition's end the audit begins, so that there is a result at once."""

GONE_AFTER_S: Final = 60.0
"""How long a stream must be missing before it counts as deleted.

A node that has just started may not know it yet, and forgetting the stream would discard the audit of an outage.
"""


class AuditScope:
    """Decides which partitions the audit reads and from which offsets, as streams come and go."""

    def __init__(self, streams: StreamTracker, start: TailFrom) -> None:
        self._streams = streams
        self._start = start
        self._followed: dict[str, set[int]] = {}
        self._at_first: frozenset[str] | None = None
        self._missing_since_s: dict[str, float] = {}

    def added(self) -> dict[StreamPartition, tuple[int, int]]:
        """Return the new partitions to read, each with its start offset and its current end.

        A stream that was created after the monitor started is read from its beginning.
        """
        partitions = self._streams.user_partitions()
        if self._at_first is None and any(self._streams.bounds(partition) is not None for partition in partitions):
            self._at_first = frozenset(partition.stream for partition in partitions)
        found: dict[StreamPartition, tuple[int, int]] = {}
        for partition in partitions:
            known = self._followed.setdefault(partition.stream, set())
            bounds = self._streams.bounds(partition)
            if bounds is None or partition.partition in known:
                continue
            known.add(partition.partition)
            start, end = bounds
            is_new = self._at_first is not None and partition.stream not in self._at_first
            begins = (
                start
                if is_new or self._start is TailFrom.EARLIEST
                else self._streams.last_events(partition, AUDIT_BACK)
            )
            found[partition] = begins, end
        return found

    def gone(self, now_s: float) -> list[str]:
        """Streams that have been missing, or had fewer partitions, for long enough; `now_s` is monotonic."""
        missing = [
            stream
            for stream, partitions in self._followed.items()
            if partitions and self._streams.partition_count(stream) <= max(partitions)
        ]
        self._missing_since_s = {stream: self._missing_since_s.get(stream, now_s) for stream in missing}
        gone = [stream for stream, since_s in self._missing_since_s.items() if now_s - since_s >= GONE_AFTER_S]
        for stream in gone:
            del self._followed[stream], self._missing_since_s[stream]
        return gone


# Reads every stream of devices' events in a thread of its own.

BATCH_EVENTS_MAX: Final = 500
"""The events that are checked at once. They take about 5 ms, which is Python's thread switch interval."""

HAND_OVER_S: Final = 0.5
HAND_OVER_CPU_SHARE: Final = 0.05
"""With thousands of edges, the findings are handed over less often."""
POLL_S: Final = 0.2

LIMITS: Final = ConsumerLimits(buffered_bytes_max=8 * 1024 * 1024, fetch_bytes_max=1024 * 1024)
_OFFSETS_TIMEOUT_S: Final = 2.0
_TOKEN_RETRY_S: Final = 2.0
_DIGITS_MAX: Final = 19

Found = Callable[[tuple[AuditResult, ...]], None]
_Command = Callable[["_Audit"], None]


class Auditor:
    """Controls the audit's thread from the event loop, and calls `found` on that loop."""

    def __init__(self, core: str, found: Found, *, login: Login | None = None) -> None:
        self._core = core
        self._login = login
        self._found = found
        self._commands: queue.SimpleQueue[_Command] = queue.SimpleQueue()
        self._stop = threading.Event()

    def follow(self, bounds: Mapping[StreamPartition, tuple[int, int]]) -> None:
        """Read these partitions too: for each the offset to begin at, and where the partition ends now."""
        if bounds:
            taken = dict(bounds)
            self._commands.put(lambda audit: audit.follow(taken))

    def forget(self, stream: str) -> None:
        """The stream was deleted."""
        self._commands.put(lambda audit: audit.forget(stream))

    def lost(self, edge: str, stream: str, first: int, last: int, recovered: int = 0) -> None:
        """Pass a loss record to the audit."""
        self._commands.put(lambda audit: audit.integrity.lost(edge, stream, first, last, recovered))

    def reported(self, edge: str, stream: str, stored: int, backlog: int, resend: Resend | None = None) -> None:
        """Pass on an edge's last sequence number in a stream, how many events it still holds, and what it resends."""
        self._commands.put(lambda audit: audit.integrity.resends(edge, stream, resend))
        self._commands.put(lambda audit: audit.integrity.reported(edge, stream, stored, backlog))

    async def run(self) -> None:
        """Read until cancelled."""
        loop = asyncio.get_running_loop()

        def hand_over(findings: tuple[AuditResult, ...]) -> None:
            with contextlib.suppress(RuntimeError):  # the loop is closed: the monitor ends
                loop.call_soon_threadsafe(self._found, findings)

        working = loop.run_in_executor(None, lambda: self._audit(hand_over).run())
        try:
            await asyncio.shield(working)
        finally:
            self._stop.set()
            await asyncio.shield(working)

    def _audit(self, hand_over: Found) -> _Audit:
        while self._login and not probe_credentials(self._login) and not self._stop.wait(_TOKEN_RETRY_S):
            pass  # librdkafka keeps the credentials that it starts with
        return _Audit(self._core, self._commands, self._stop, hand_over, login=self._login)


class _Audit:
    """Does the reading and checking, in the audit's thread."""

    def __init__(
        self,
        core: str,
        commands: queue.SimpleQueue[_Command],
        stop: threading.Event,
        hand_over: Found,
        *,
        login: Login | None,
    ) -> None:
        self.integrity = Integrity()
        self._commands = commands
        self._stop = stop
        self._hand_over = hand_over
        self._followed: set[StreamPartition] = set()
        self._catching_up: dict[str, dict[int, int]] = {}
        self._displaced: set[StreamPartition] = set()
        self._last_read: dict[tuple[str, int], int] = {}
        self._consumer = Consumer(
            {
                "bootstrap.servers": core,
                "client.id": "tidegate-audit",
                "group.id": "tidegate-without-group",
                "enable.auto.commit": False,
                "enable.auto.offset.store": False,
                "auto.offset.reset": "error",
                "enable.partition.eof": True,
                "check.crcs": True,
                "log_level": 0,
                "error_cb": _pass_over,
            }
            | memory_settings(LIMITS)
            | login_settings(login or Login())
        )

    def run(self) -> None:
        hand_over_at_s = 0.0
        try:
            while not self._stop.is_set():
                self._obey()
                messages = self._consumer.consume(BATCH_EVENTS_MAX, POLL_S)
                began_s = time.monotonic()
                self._look_at(messages)
                now_s = time.monotonic()
                if now_s >= hand_over_at_s:
                    began_cpu_s = time.thread_time()
                    self.integrity.settle(now_s)
                    self._hand_over(self.integrity.findings())
                    hand_over_at_s = now_s + max(HAND_OVER_S, (time.thread_time() - began_cpu_s) / HAND_OVER_CPU_SHARE)
                    self._resume_displaced()
                self._stop.wait(now_s - began_s)
        finally:
            self._consumer.close()

    def _obey(self) -> None:
        with contextlib.suppress(queue.Empty):
            while True:
                self._commands.get_nowait()(self)

    def follow(self, bounds: Mapping[StreamPartition, tuple[int, int]]) -> None:
        new = {partition: bound for partition, bound in bounds.items() if partition not in self._followed}
        self._followed |= new.keys()
        for partition, (start, end) in new.items():
            waiting = self._catching_up.setdefault(partition.stream, {})
            if start < end:
                waiting[partition.partition] = end
        for stream in {partition.stream for partition in new}:
            self._check_live(stream)
        self._consumer.incremental_assign(
            [TopicPartition(partition.stream, partition.partition, start) for partition, (start, _) in new.items()]
        )

    def forget(self, stream: str) -> None:
        gone = [partition for partition in self._followed if partition.stream == stream]
        self._followed.difference_update(gone)
        self._displaced.difference_update(gone)
        self._catching_up.pop(stream, None)
        self._consumer.incremental_unassign([TopicPartition(*partition) for partition in gone])
        self.integrity.forget(stream)

    def _check_live(self, stream: str) -> None:
        if self._catching_up.get(stream) == {}:
            del self._catching_up[stream]
            self.integrity.live(stream)

    def _look_at(self, messages: list[Message]) -> None:
        """Check the events of one read. This is the hot path."""
        for message in messages:
            error = message.error()
            stream, partition = message.topic() or "", message.partition() or 0
            if error is not None:
                self._on_error(StreamPartition(stream, partition), error)
                continue
            self._read(stream, partition, message.headers() or ())
            offset = self._last_read[stream, partition] = message.offset() or 0
            waiting = self._catching_up.get(stream)
            if waiting is not None and offset + 1 >= waiting.get(partition, 2**63):
                del waiting[partition]
                self._check_live(stream)

    def _read(self, stream: str, partition: int, headers: Any) -> None:
        ours = dict(reversed(headers))  # the edge writes its own before those that a device may choose
        edge, sequence = ours.get(HEADER_EDGE), _number(ours.get(HEADER_SEQUENCE))
        if edge and sequence and len(edge) <= EDGE_ID_MAX_LENGTH and edge.isascii():
            self.integrity.read(stream, partition, edge.decode(), sequence, _number(ours.get(HEADER_RECEIVED)))

    def _on_error(self, partition: StreamPartition, error: KafkaError) -> None:
        """Handle an error. librdkafka stops a partition whose next offset no longer exists.

        It recovers from other errors by itself, or at the next poll.
        """
        if error.code() == KafkaError._AUTO_OFFSET_RESET and partition in self._followed:
            self._displaced.add(partition)
        elif error.code() == KafkaError._PARTITION_EOF:  # its last offsets may hold no event
            self._catching_up.get(partition.stream, {}).pop(partition.partition, None)
            self._check_live(partition.stream)

    def _resume_displaced(self) -> None:
        """Resume after retention has deleted unread events or the core was restored, once the leader reports the log's
        range.
        """
        for partition in tuple(self._displaced):
            requested = TopicPartition(*partition)
            try:
                low, high = self._consumer.get_watermark_offsets(requested, timeout=_OFFSETS_TIMEOUT_S)
            except KafkaException:
                return
            self._displaced.discard(partition)
            if self._last_read.pop(partition, -1) >= low:
                self.integrity.put_back(*partition)
                low = max(low, high - AUDIT_BACK)
            else:
                self.integrity.skipped(*partition)
            self._consumer.incremental_unassign([requested])
            self._consumer.incremental_assign([TopicPartition(partition.stream, partition.partition, low)])


def _number(text: bytes | None) -> int:
    return int(text) if text and len(text) <= _DIGITS_MAX and text.isdigit() else 0


def _pass_over(_error: KafkaError) -> None:
    """Ignore an error. librdkafka reconnects by itself, and the poller reports that the core is down."""
