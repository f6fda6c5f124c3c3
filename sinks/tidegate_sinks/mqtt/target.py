"""Publishes events to the user's broker with QoS 1: at least once, and in the order of each partition.

A batch counts as written when the broker has acknowledged all of it. After an outage the sink continues with the first
event that was not acknowledged. The consumer group keeps the offsets.
"""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Final

import structlog
from paho.mqtt.reasoncodes import ReasonCode

from tidegate import Event, StreamPartition
from tidegate.errors import RefusedError
from tidegate_runtime.address import MqttUrl
from tidegate_sinks.mqtt.connection import Connection, ConnectionLostError, ProtocolRefusedError
from tidegate_sinks.mqtt.messages import message_of
from tidegate_sinks.mqtt.settings import MqttSettings
from tidegate_sinks.target import Batch, Counts, Source, StartOffset, TargetUnavailableError, global_host

DISCONNECTS_MAX: Final = 5
"""An event is skipped when the broker has closed this many new connections in a row on receiving it."""

_NOT_AUTHORIZED: Final = 0x87
_BAD_MESSAGE: Final = frozenset({0x90, 0x99})
"""The PUBACK reasons "topic name invalid" and "payload format invalid"."""

_log = structlog.get_logger()


class MqttTarget:
    """A `Target` for one broker."""

    def __init__(self, settings: MqttSettings) -> None:
        url = MqttUrl.parse(settings.broker)
        self.counts = Counts()
        self.name = str(url)
        self.identity = f"{global_host(url.address.host)}:{url.address.port}/{settings.topic_prefix or ''}"
        self.rewind_hint = "if the core was restored from a backup, reset the group's offsets, or give a new --group"
        self._settings = settings
        self._connection: Connection | None = None
        self._batch: Batch | None = None
        self._unacknowledged: deque[Event] = deque()
        self._disconnects = 0  # since the last acknowledgement
        self._closing = threading.Event()
        self._busy = threading.Lock()  # a cancelled call leaves its thread running

    async def check(self) -> str:
        """See `Target`."""
        await self.open()
        assert self._connection is not None
        return f"the broker accepts the login with MQTT {'5' if self._connection.mqtt5 else '3.1.1'}"

    async def open(self) -> None:
        """See `Target`."""
        await asyncio.to_thread(self._flush)

    async def start_offsets(
        self,
        partitions: Sequence[StreamPartition],  # noqa: ARG002
        sources: Mapping[str, Source],  # noqa: ARG002
    ) -> Mapping[StreamPartition, StartOffset]:
        """Return None, because a broker keeps no offsets."""
        return {}

    async def write(self, batch: Batch) -> None:
        """Publish the batch. A repeated call continues where the last one failed."""
        if batch is not self._batch:
            self._batch, self._unacknowledged = batch, deque(batch.events)
        await asyncio.to_thread(self._flush)

    async def close(self) -> None:
        """See `Target`."""
        self._closing.set()
        await asyncio.to_thread(self._flush)

    def _flush(self) -> None:
        """Connect if necessary, and publish until no event is left. Once the target is closing, only disconnect."""
        with self._busy:
            if self._closing.is_set():
                self._disconnect()
                return
            connection = self._connection = self._connection or self._connect()
            try:
                connection.poll(0)
                self._publish_all(connection)
            except TargetUnavailableError as error:
                self._disconnect()
                if isinstance(error, ConnectionLostError) and self._unacknowledged:
                    self._count_disconnect(str(error))
                raise

    def _connect(self) -> Connection:
        try:
            with suppress(ProtocolRefusedError):
                return Connection(self._settings, mqtt5=True)
            return Connection(self._settings, mqtt5=False)
        except TargetUnavailableError:
            self._disconnects = 0  # the broker is down, so no event is to blame
            raise

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()

    def _publish_all(self, connection: Connection) -> None:
        events = self._unacknowledged
        sent: deque[int | None] = deque()  # the packet ids of the first events; None for an event that is too large
        while events and not self._closing.is_set():
            window = 1 if self._disconnects else connection.window  # one at a time reveals an event that is to blame
            while len(sent) < min(window, len(events)):
                message = message_of(
                    events[len(sent)], self._settings.topic_prefix, decodes_sparkplug=self._settings.sparkplug == "json"
                )
                sent.append(connection.publish(message) if message.fits(connection.packet_bytes_max) else None)
            if sent[0] is None:
                self._skip("the message is larger than the broker allows")
            elif sent[0] in connection.acknowledgements:
                self._acknowledge(connection.acknowledgements.pop(sent[0]))
            else:
                connection.poll(0.1)
                continue
            sent.popleft()

    def _acknowledge(self, reason: ReasonCode) -> None:
        if reason.value == _NOT_AUTHORIZED:
            topic = message_of(self._unacknowledged[0], self._settings.topic_prefix).topic
            raise RefusedError(
                f"the broker does not allow the sink to publish to {topic[:200]!r}",
                hint="allow the topic in the broker's ACL; the sink then continues with this event",
            )
        if reason.value in _BAD_MESSAGE:
            self._skip(str(reason))
        elif reason.is_failure:
            raise TargetUnavailableError(f"the broker rejected a message: {reason}")
        else:
            self._unacknowledged.popleft()
            self._disconnects = 0
            self.counts.written += 1

    def _count_disconnect(self, reason: str) -> None:
        """Count a disconnect, and skip an event that the broker never accepts.

        A broker that accepts no event at all needs an operator.
        """
        self._disconnects += 1
        if self._disconnects < DISCONNECTS_MAX:
            return
        if not self.counts.written:
            raise RefusedError(
                f"the broker closes the connection whenever it receives the event {self._unacknowledged[0].id}",
                hint="see the broker's log, and check its ACL and its limits",
            )
        self._skip(reason)

    def _skip(self, reason: str) -> None:
        _log.warning("sink_event_rejected", id=self._unacknowledged.popleft().id, reason=reason)
        self._disconnects = 0
        self.counts.rejected += 1
