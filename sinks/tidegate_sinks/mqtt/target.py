"""Publishes events to the user's broker with QoS 1: at least once, and in the order of each partition.

A batch counts as written when the broker has acknowledged all of it. After an outage the sink continues with the first
event that was not acknowledged. The consumer group keeps the offsets.

A broker refuses one message in the same ways in which it refuses all of them when it is in trouble. So the sink tests a
refused event against a control, which is normally the last acknowledged event, published once more. `refusals.py` says
how often.

A PUBACK that denies a topic leaves the connection open. The sink then goes on, and tests each newly denied topic at
the end of the batch, so a busy topic that the ACL denies costs neither time nor duplicates.
"""

import random
import threading
import time
from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

import structlog

from tidegate import Event, StreamPartition
from tidegate.checkpoint import Checkpoint
from tidegate.errors import TidegateError
from tidegate.sink_report import SinkNotice
from tidegate_runtime.address import MqttUrl
from tidegate_runtime.daemon_threads import on_daemon_thread
from tidegate_sinks.mqtt import history, refusals
from tidegate_sinks.mqtt.connection import LOAD_REASONS, Connection, MessageRefusedError, ProtocolRefusedError
from tidegate_sinks.mqtt.loops import MARK_PROPERTY, LoopGuard, Publication, has_mark
from tidegate_sinks.mqtt.messages import Message, message_of, without_expired
from tidegate_sinks.mqtt.refusals import Precedents, Refusal
from tidegate_sinks.mqtt.settings import MqttSettings
from tidegate_sinks.target import (
    Batch,
    Counts,
    NothingAcceptedError,
    Source,
    StartOffset,
    TargetUnavailableError,
    global_host,
)

ACKNOWLEDGEMENT_TIMEOUT_S: Final = 60.0
"""A broker that throttles a client may drop its messages, and still answer its pings."""

LATER_CONTROL_EVERY: Final = 8
"""Without another control, every so many attempts use a later event. That is rare, because it overtakes the others."""

LATER_CONTROL_FIRST: Final = 4
"""Until the broker has accepted any event, this attempt does so too. It comes before `until_end` gives up."""

WINDOW_BYTES: Final = 8 * 1024 * 1024
"""No further message is sent while the unacknowledged payloads have this size."""

DENIALS_MIN: Final = 2
"""A topic counts as denied after this many skipped events in a row. A single one may be denied for its payload."""

DENIED_TOPICS_MAX: Final = 100_000
"""How many denied topics the sink remembers. It tests a forgotten one again."""

LOOPED_TOPICS_MAX: Final = 100_000
"""How many looping topics the sink remembers. It logs a forgotten one again."""


_NOT_AUTHORIZED: Final = 0x87
_TOO_LARGE: Final = "the message is larger than the broker allows"

_log = structlog.get_logger()


class _TopicDeniedError(MessageRefusedError):
    """A PUBACK reports that the sink may not publish to the topic."""


@dataclass(slots=True)
class _Denials:
    """The events of a batch that the broker has denied, until it is clear that their topics are to blame."""

    since_first: deque[Event]
    """The batch from the first of them on."""
    events: list[Event] = field(default_factory=list)
    is_followed_by_success: bool = False
    accepted_topics: set[int] = field(default_factory=set)
    """The topics that the broker has accepted since the first denial."""


@dataclass(slots=True)
class _Trials:
    """The trials in a row in which the broker has refused an event and accepted the control."""

    count: int = 0
    control_bytes: int = 0


class MqttTarget:
    """A `Target` for one broker."""

    def __init__(self, settings: MqttSettings) -> None:
        url = MqttUrl.parse(settings.broker)
        self.counts = Counts()
        self.name = str(url)
        self.identity = f"{global_host(url.address.host)}:{url.address.port}/{settings.topic_prefix or ''}"
        self.identity += "".join(f"\0{one}" for one in settings.topic)  # other filters need other offsets
        self._settings = settings
        self._connection: Connection | None = None
        self._batch: Batch | None = None
        self._unacknowledged: deque[Event] = deque()
        self._control: Event | None = None  # the last event that the broker accepted
        self._refusals = 0  # the attempts in which the broker refused the first unacknowledged event
        self._trials = _Trials()
        self._suspects = 0  # how many events were in flight at a refusal, and are still to be published one by one
        self._precedents = Precedents()
        self._denials: _Denials | None = None
        self._denied_topics: Counter[int] = Counter()  # skipped events by hash, because a topic can be long
        self._loop_guard = LoopGuard()
        self._has_history = False
        self._looped_topics: set[int] = set()
        self._sink_id = ""  # with the cluster's id, because two gateways may have the same name for their brokers
        self._closing = threading.Event()
        self._busy = threading.Lock()  # a cancelled call leaves its thread running

    async def check(self) -> str:
        """See `Target`."""
        await self.open()
        assert self._connection is not None
        return f"the broker accepts the login with MQTT {'5' if self._connection.mqtt5 else '3.1.1'}"

    async def open(self) -> None:
        """See `Target`."""
        await on_daemon_thread(self._flush, "mqtt-flush")

    async def start_offsets(
        self,
        partitions: Sequence[StreamPartition],  # noqa: ARG002
        sources: Mapping[str, Source],  # noqa: ARG002
    ) -> Mapping[StreamPartition, StartOffset]:
        """Return None, because a broker keeps no offsets."""
        return {}

    async def checkpoint(self, partition: StreamPartition, source: Source, offset: int) -> Checkpoint:  # noqa: ARG002
        """See `Target`. A broker keeps no offsets, so it is never asked."""
        return Checkpoint(offset)

    async def rewind(self, offsets: Mapping[StreamPartition, int], sources: Mapping[str, Source]) -> None:
        """Do nothing, because the group has the offsets."""

    async def write(self, batch: Batch) -> None:
        """Publish the batch. A repeated call continues where the last one failed."""
        if batch is not self._batch:
            cluster_id = next((source.cluster_id for source in batch.sources.values()), "")
            self._sink_id = f"{cluster_id}\0{self.identity}\0"
            await self._recall_history(batch)
            self._batch, self._unacknowledged = batch, deque(self._without_looped(batch.events))
            self._trials, self._denials = _Trials(), None
        current, expired = without_expired(self._unacknowledged, self._retains)
        if expired:
            self._unacknowledged, self._refusals, self._trials = deque(current), 0, _Trials()
            self.counts.outdated += expired
        await on_daemon_thread(self._flush, "mqtt-flush")
        self._batch = None

    def notices(self) -> Sequence[SinkNotice]:
        """Return none, because this sink reads no values from payloads."""
        return ()

    async def close(self) -> None:
        """See `Target`."""
        self._closing.set()
        if self._connection is not None:  # an attempt to connect may hang in a name lookup, and disconnects by itself
            await on_daemon_thread(self._flush, "mqtt-flush")

    async def _recall_history(self, batch: Batch) -> None:
        """Tell the loop guard what earlier runs have published, at the first event that may be a copy of that."""
        if self._has_history or not any(map(history.may_need_history, batch.events)):
            return
        self._has_history = True
        earlier: list[Publication] = []
        try:
            async for event in history.events_before(self._settings, history.first_offsets(batch)):
                earlier.append(self._publication(event, self._message(event)))  # noqa: PERF401 # an error keeps these
        except TidegateError as error:
            _log.warning("sink_history_unread", reason=str(error), effect="a loop may take two more rounds")
        for publication in sorted(earlier, key=lambda one: len(one.topic)):  # a copy is longer than its original
            self._loop_guard.remember(publication, time.monotonic())

    def _without_looped(self, events: Sequence[Event]) -> Iterator[Event]:
        """Leave out the sink's own messages. Count each of them, and log the first on each topic."""
        for event in events:
            if has_mark(event, self._sink_id):
                reason = f"its property {MARK_PROPERTY} shows that this sink has published it before"
            elif self._loop_guard.is_copy(event):
                reason = "this sink has published its topic and payload"
            else:
                yield event
                continue
            self.counts.looped += 1
            if (topic := _topic_of(event)) not in self._looped_topics:
                if len(self._looped_topics) >= LOOPED_TOPICS_MAX:
                    self._looped_topics.clear()
                self._looped_topics.add(topic)
                _log.warning(
                    "sink_loop_stopped",
                    id=event.id,
                    edge=event.edge,
                    client=event.client_id[:200],
                    topic=event.topic[:200],
                    reason=f"the event is not republished, because {reason}",
                    hint="keep the sink's messages from reaching this edge; see `tidegate manual reference/mqtt-loops`",
                )

    def _flush(self) -> None:
        """Connect if necessary, and publish until no event is left. Once the target is closing, only disconnect."""
        with self._busy:
            if self._closing.is_set():
                self._disconnect()
                return
            try:
                self._connected().poll(0)
                while self._unacknowledged and not self._closing.is_set():
                    if self._refusals or self._suspects:
                        self._publish_refused()
                    else:
                        self._publish_all()
                if self._denials is not None and not self._closing.is_set():
                    self._settle(self._denials)
            except TargetUnavailableError:
                self._disconnect()
                raise
            if self._closing.is_set():
                self._disconnect()

    def _connected(self) -> Connection:
        self._connection = self._connection or self._connect()
        return self._connection

    def _connect(self) -> Connection:
        """Connect with MQTT 3.1.1 only if the broker refuses MQTT 5 both before and after accepting 3.1.1.

        A restart must not cause that fallback, because 3.1.1 has no properties and acknowledges refused messages.
        """
        with suppress(ProtocolRefusedError):
            return Connection(self._settings, mqtt5=True)
        Connection(self._settings, mqtt5=False).close()
        for _ in range(2):  # a load balancer may fail every other connection
            with suppress(ProtocolRefusedError):
                return Connection(self._settings, mqtt5=True)
        return Connection(self._settings, mqtt5=False)

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    def _publish_all(self) -> None:
        connection, events = self._connected(), self._unacknowledged
        sent: deque[tuple[int | None, Message]] = deque()  # of the first events; without an id if it is too large
        sent_bytes = 0
        while events and not self._closing.is_set():
            while len(sent) < min(connection.window, len(events)) and sent_bytes < WINDOW_BYTES:
                message = self._message(events[len(sent)])
                sent.append(
                    (connection.publish(message) if message.fits(connection.packet_bytes_max) else None, message)
                )
                sent_bytes += len(message.payload)
            packet_id, message = sent.popleft()
            sent_bytes -= len(message.payload)
            if packet_id is None:
                self._skip(_TOO_LARGE)
                continue
            try:
                self._await_acknowledgement(connection, packet_id, events[0], message)
            except _TopicDeniedError:
                self._denials = self._denials or _Denials(events.copy())
                self._denials.is_followed_by_success &= self._denied_topics[_topic_of(events[0])] >= DENIALS_MIN
                self._denials.events.append(events.popleft())
                continue
            except MessageRefusedError:
                # A closed connection loses acknowledgements too, so any message in flight may be the refused one.
                self._refusals, self._suspects = 1, len(sent) + 1
                self._disconnect()
                return
            self._count_written()

    def _settle(self, denials: _Denials) -> None:
        """Skip the denied events if the broker keeps denying them after it has accepted another message."""
        untested = self._untested(denials)
        if untested and not denials.is_followed_by_success and (not self._control or self._refusal_of(self._control)):
            self._unacknowledged, self._denials = denials.since_first, None
            raise NothingAcceptedError(
                f"the broker does not allow the sink to publish to {self._message(denials.events[0]).topic[:200]!r}, "
                "and accepts no other topic so far",
                hint="allow the topic in the broker's ACL; the sink then continues with this event",
            )
        if len(self._denied_topics) > DENIED_TOPICS_MAX:
            self._denied_topics.clear()
        for pause_s in refusals.PAUSES_S if untested else ():
            self._closing.wait(pause_s)
            for event in untested:
                with suppress(_TopicDeniedError):
                    self._publish_alone(event)
                    # Publishing them all again restores the order.
                    self._unacknowledged, self._denials = denials.since_first, None
                    raise TargetUnavailableError("the broker denied a topic for a moment")
        self._denied_topics.update(
            topic for topic in map(_topic_of, denials.events) if topic not in denials.accepted_topics
        )
        self._denials = None
        for event in denials.events:
            self._reject(event, f"the broker does not allow the topic {self._message(event).topic[:200]!r}")

    def _untested(self, denials: _Denials) -> list[Event]:
        """Return the events to test. The first and the last one stand for a topic of which the broker accepts none."""
        by_topic = defaultdict(list)
        for event in denials.events:
            if self._denied_topics[topic := _topic_of(event)] < DENIALS_MIN:
                by_topic[topic].append(event)
        return [
            event
            for topic, events in by_topic.items()
            for event in (events if topic in denials.accepted_topics else events[:1] + events[1:][-1:])
        ]

    def _publish_refused(self) -> None:
        """Publish the first event alone. If the broker refuses it, publish the control, and then the event again.

        The event goes first after each pause, so the control can't take the one message that a rate limit has allowed
        meanwhile.
        """
        event, trials = self._unacknowledged[0], self._trials
        if not (message := self._message(event)).fits(self._connected().packet_bytes_max):
            self._skip(_TOO_LARGE)
            return
        if (refusal := self._refusal_of(event)) is not None:
            self._refusals += 1
            if (control := next((one for one in self._controls() if not self._refusal_of(one)), None)) is None:
                self._trials = _Trials()
                # A longer batch would start again with events that the broker has, and use up its quota.
                error = TargetUnavailableError if refusal.blames_load and self._control else NothingAcceptedError
                raise error(f"the broker accepts no message for now: {refusal.reason}")
            trials.control_bytes += len(self._message(control).payload)
            refusal = self._refusal_of(event)
        if refusal is None:
            self._count_written()
            return
        trials.count += 1
        topic, size_bytes = _topic_of(event), len(message.payload)
        if (
            pause_s := self._precedents.pause_after(trials.count, topic, size_bytes, trials.control_bytes, refusal)
        ) is None:
            self._precedents.note_skipped(topic, size_bytes, refusal)
            self._skip(refusal.reason)
        else:
            self._closing.wait(pause_s)

    def _controls(self) -> Iterator[Event]:
        if self._control is not None:
            yield self._control
        turn, rest = divmod(self._refusals, LATER_CONTROL_EVERY)
        is_due = not rest or (self._control is None and self._refusals == LATER_CONTROL_FIRST)
        if is_due and len(self._unacknowledged) > 1:
            later = sorted(islice(self._unacknowledged, 1, None), key=lambda one: len(one.topic) + len(one.payload))
            if turn == 0:
                refused_topic = _topic_of(self._unacknowledged[0])
                later.sort(key=lambda one: _topic_of(one) == refused_topic)
            yield later[0] if turn <= 1 else random.choice(later)

    def _refusal_of(self, event: Event) -> Refusal | None:
        """Publish one event alone. Return how the broker refused it, or None if it accepted it."""
        if not self._message(event).fits(self._connected().packet_bytes_max):
            return Refusal(_TOO_LARGE, blames_load=False)
        try:
            self._publish_alone(event)
        except MessageRefusedError as error:
            self._disconnect()
            return error.refusal
        return None

    def _publish_alone(self, event: Event) -> None:
        connection, message = self._connected(), self._message(event)
        self._await_acknowledgement(connection, connection.publish(message), event, message)

    def _publication(self, event: Event, message: Message) -> Publication:
        prefix = self._settings.topic_prefix
        return Publication(event.topic, message.topic[len(prefix) + 1 if prefix else 0 :], hash(message.payload))

    def _message(self, event: Event) -> Message:
        prefix, decodes = self._settings.topic_prefix, self._settings.sparkplug == "json"
        return message_of(event, prefix, decodes_sparkplug=decodes, retain=self._retains(event), sink=self._sink_id)

    def _retains(self, event: Event) -> bool:
        return self._settings.retain or (self._settings.retain_as_published and event.retained)

    def _await_acknowledgement(self, connection: Connection, packet_id: int, event: Event, message: Message) -> None:
        deadline_s = time.monotonic() + ACKNOWLEDGEMENT_TIMEOUT_S
        while packet_id not in connection.acknowledgements:
            if self._closing.is_set():
                raise TargetUnavailableError("the sink is stopping")
            if time.monotonic() > deadline_s:
                raise MessageRefusedError("the broker does not acknowledge a message")
            connection.poll(0.1)
        reason = connection.acknowledgements.pop(packet_id)
        if reason.value == _NOT_AUTHORIZED:
            raise _TopicDeniedError(f"the broker does not allow the topic {message.topic[:200]!r}")
        if reason.is_failure:
            raise MessageRefusedError(
                f"the broker rejected a message: {reason}", blames_load=reason.value in LOAD_REASONS
            )
        self._control = event
        self._precedents.note_accepted(len(message.payload))
        self._loop_guard.remember(self._publication(event, message), time.monotonic())
        if self._denied_topics:
            self._denied_topics.pop(_topic_of(event), None)
        if self._denials is not None:
            self._denials.is_followed_by_success = True
            self._denials.accepted_topics.add(_topic_of(event))

    def _count_written(self) -> None:
        self._take_first()
        self.counts.written += 1

    def _skip(self, reason: str) -> None:
        self._reject(self._take_first(), reason)

    def _take_first(self) -> Event:
        if self._refusals or self._suspects:
            self._refusals, self._suspects, self._trials = 0, max(0, self._suspects - 1), _Trials()
        return self._unacknowledged.popleft()

    def _reject(self, event: Event, reason: str) -> None:
        size_bytes = len(event.payload)
        _log.warning("sink_event_rejected", id=event.id, topic=event.topic[:200], size_bytes=size_bytes, reason=reason)
        self.counts.rejected += 1


def _topic_of(event: Event) -> int:
    return hash((event.edge or event.stream, event.topic or event.device))
