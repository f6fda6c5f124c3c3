"""Runs the edge's side of the downlink: connects the `Mailbox` to the uplink, the disk and the devices."""

import asyncio
import math
import secrets
import sqlite3
import time
import zlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from fnmatch import fnmatchcase
from functools import partial
from typing import Final

import structlog

from tidegate_broker import MqttEndpoint
from tidegate_broker.sessions.delivery import Unconfirmed
from tidegate_broker.sessions.session import Session
from tidegate_broker.sessions.subscriptions import Grant
from tidegate_edge.commands.bridge_clock import BridgeClock
from tidegate_edge.commands.mailbox import Mailbox
from tidegate_edge.event_log import Change, EventLog
from tidegate_edge.event_log.state import meta_text, stored_meta
from tidegate_edge.event_log.storage.schema import has_table
from tidegate_edge.event_log.transaction import Transaction
from tidegate_edge.settings import CommandRule, EdgeSettings
from tidegate_runtime.backoff import Backoff
from tidegate_runtime.boot_clock import BootClock
from tidegate_runtime.tasks import spawn, spawn_awaited
from tidegate_wire.errors import RefusedError, TidegateError
from tidegate_wire.mqtt import ReceivedMessage
from tidegate_wire.mqtt.errors import ReasonCode
from tidegate_wire.mqtt.topics import filter_matches, split_shared
from tidegate_wire.uplink.commands import (
    ALL,
    ANSWER_TOPICS,
    COMMAND_TOPICS,
    EXPIRES_S_MAX,
    MESSAGE_BYTES_MAX,
    REASON_LENGTH_MAX,
    Command,
    CommandRefusedError,
    Poll,
    RefusalCode,
    Reply,
    Status,
    commands_stream,
)
from tidegate_wire.uplink.json_fields import UplinkMessageError

BYTES_MAX: Final = 16 * 1024 * 1024
_SHARE_OF_BACKLOG: Final = 8
"""Waiting commands take at most `BYTES_MAX`, and at most `backlog_bytes_max` divided by this number."""

ASK_FIRST_S: Final = 5.0
"""How long commands that were loaded from disk wait for the core to report their state.

After that, the edge continues without the report.
"""
TICK_S: Final = 1.0
FINISH_TIMEOUT_S: Final = 3.0
"""How long a stopping edge waits for the deliveries that it has begun. That allows a round trip on a slow uplink."""
CLOSE_TIMEOUT_S: Final = 5.0
RETRY_S: Final = Backoff(first=2.0, longest=60.0)
"""The time from a poll's PUBACK to its retransmission."""
HANG_UPS_MAX: Final = 3
"""After this many connections in a row have ended during a poll, the edge pauses polling so that events get through.

Some brokers refuse a message by disconnecting.
"""
_CHECK_INTERVAL_S: Final = 0.05
_CLOCK_KEY: Final = "bridge_clock"
_RETAINING_CLIENT: Final = "$commands"
"""Retained commands are charged to this client id."""
_NOT_RETAINED: Final = (
    "current subscribers got it, but it was not retained; see the edge's retain_available, retained_messages_max"
    " and retained_bytes_max"
)

Handler = Callable[[Command], Awaitable[bytes]]
"""Carries out a command to the edge itself: returns the answer, or raises `RefusedError`. If the edge stops first, the
next start hands the command over again."""

log = structlog.get_logger()


class _Site:
    """Implements `Site` with the edge's broker and command rules."""

    def __init__(self, rules: Sequence[CommandRule], handlers: Mapping[str, Handler]) -> None:
        self.sessions: Mapping[str, Session] = {}
        self._rules = rules
        self._handlers = handlers

    def refusal(self, command: Command) -> CommandRefusedError | None:
        if not any(_allows(rule, command) for rule in self._rules):
            nobody = "all devices" if command.retain else "the edge itself"
            whom = f"{command.device or nobody}{command.topic and f' on {command.topic}'}"
            reason = f"no rule of the edge's setting `commands` lets {commands_stream(command.channel)} command {whom}"
            return CommandRefusedError(reason, RefusalCode.NO_RULE)
        if not (command.device or command.retain) and command.topic not in self._handlers:
            reason = f"the edge itself takes the topics {', '.join(sorted(self._handlers))}"
            return CommandRefusedError(reason, RefusalCode.UNKNOWN_HANDLER)
        session = None if command.device == ALL else self.sessions.get(command.device)
        is_subscribed = session is not None and self._is_device(command) and self.grant(command)
        if session is not None and is_subscribed and not session.may_be_handed(command.device_topic):
            return CommandRefusedError(f"the edge's acl_file does not let the device read {command.device_topic}")
        return None

    def obstacle(self, command: Command) -> str:
        if not command.device:
            return ""
        session = self.sessions.get(command.device)
        if session is None or session.output is None:
            return "the device is not connected"
        if not self._is_device(command):
            return "the client with the device's id has not logged in with the device's account"
        requested = command.topic or f"{COMMAND_TOPICS}{command.device}/+"
        return "" if self.grant(command) else f"the device has not subscribed to {requested}"

    def listeners(self, command: Command) -> list[Command]:
        commands = []
        for device in self.sessions.keys() - {ALL}:
            with suppress(UplinkMessageError):  # a client id that fits no topic
                commands.append(replace(command, device=device))
        subscribed = (one for one in commands if self.grant(one) and self._is_device(one))
        return [one for one in subscribed if any(_allows(rule, one) for rule in self._rules)]

    def _is_device(self, command: Command) -> bool:
        """Whether the client with the device's id may get the device's commands, on whichever topic."""
        return self.sessions[command.device].may_read_reserved(f"{COMMAND_TOPICS}{command.device}/{command.id}")

    def grant(self, command: Command) -> Grant | None:
        """Return the device's best subscription that matches the command."""
        levels = command.device_topic.split("/")
        grants = (
            grant
            for topic_filter, grant in self.sessions[command.device].subscriptions.items()
            if _asks_for(topic_filter, levels, has_own_topic=bool(command.topic))
        )
        return max(grants, key=lambda grant: grant.qos, default=None)


def _asks_for(topic_filter: str, levels: list[str], *, has_own_topic: bool) -> bool:
    """Whether a filter subscribes to a command.

    A filter of wildcards alone belongs to a logger or a monitor, and does not count.

    On the default topic, the filter has to name `commands` or the device. A share group makes no difference, because a
    command is addressed to one client.
    """
    shared = split_shared(topic_filter)
    pattern = (topic_filter if shared is None else shared.topic_filter).split("/")
    if not filter_matches(pattern, levels):
        return False
    return (
        not {"+", "#"}.issuperset(pattern)
        if has_own_topic
        else any(a == b for a, b in zip(pattern[1:3], levels[1:3], strict=False))
    )


def _allows(rule: CommandRule, command: Command) -> bool:
    if rule.channel != command.channel:
        return False
    if not (command.device or command.retain):
        return rule.edge
    if command.topic and not any(filter_matches(one.split("/"), command.topic.split("/")) for one in rule.topics):
        return False
    if command.retain:  # any device can subscribe to it
        return ALL in rule.devices
    return command.device == ALL or any(fnmatchcase(command.device, pattern) for pattern in rule.devices)


class Downlink:
    """Call `load`, then `run`. While there are no commands, it sends nothing, writes nothing and sets no timer."""

    def __init__(self, settings: EdgeSettings, event_log: EventLog, handlers: Mapping[str, Handler]) -> None:
        self._handlers = {"ping": _ping, **handlers}
        self._site = _Site(settings.commands, self._handlers)
        bytes_max = min(BYTES_MAX, settings.backlog_bytes_max // _SHARE_OF_BACKLOG)
        self.mailbox = Mailbox(self._site, secrets.token_hex(8), bytes_max)
        self._edge = settings.id
        self._log = event_log
        self._wake = asyncio.Event()
        self._write: asyncio.Task[None] | None = None
        self._handling: asyncio.Task[None] | None = None
        self._send: Callable[[bytes, Callable[[], None]], None] | None = None
        self._bytes_max = MESSAGE_BYTES_MAX
        self._poll: Poll | None = None
        self._poll_due_s = 0.0
        """Infinite until the PUBACK."""
        self._retry_s = RETRY_S.first
        self._hang_ups = 0
        self._started_s = self._heard_s = self._ticked_s = time.monotonic()
        self._clock = BridgeClock(BootClock())

    async def load(self) -> None:
        """Load the stored commands.

        Raises:
            EventLogFailed: it can't be read.
        """
        if damaged := self.mailbox.restore(await self._log.query(_read_rows)):
            log.error(
                "commands.damaged", commands=damaged, hint="commands without a final outcome will be fetched again"
            )
        self._clock.restore(await self._log.query(_read_clock), self.mailbox.latest_ms)
        if self.mailbox.waiting and not self._clock.is_known:
            log.warning(
                "commands.wait_for_time",
                commands=self.mailbox.waiting,
                reason="the machine was off for an unknown time, so only a bridge can tell whether they have expired",
            )

    async def run(self, endpoint: MqttEndpoint) -> None:
        """Deliver commands and report their outcomes, until cancelled."""
        self._site.sessions, mailbox = endpoint.sessions, self.mailbox
        self._heard_s = time.monotonic()
        try:
            while True:
                self._wake.clear()
                await self._step(endpoint)
                is_idle = not (mailbox.waiting or mailbox.has_changes or self._poll)
                with suppress(TimeoutError):
                    async with asyncio.timeout(None if is_idle else TICK_S):
                        await self._wake.wait()
        finally:
            if self._handling is not None:
                self._handling.cancel()

    async def flush(self) -> None:
        """Wait until all changes are on disk, or the disk is full or has failed.

        In the second case, commands continue from memory. A crash then leaves the disk like an older backup, and the
        core knows the rest.

        Raises:
            EventLogClosed: the log is closed.
        """
        await self._written()
        if self._write is None and self.mailbox.has_changes:
            change = _WriteRows(self.mailbox.take_changes(), self._clock.take_unsaved())
            self._write = spawn_awaited(self._log.change(change))
        await self._written()

    async def finish_deliveries(self) -> None:
        """Begin no further delivery, and wait a limited time for those in progress. `run` must still be running.

        The next start would have to refuse a command with `once` that was claimed here and not confirmed.
        """
        self.mailbox.is_stopping = True
        deadline_s = time.monotonic() + FINISH_TIMEOUT_S
        while self.mailbox.is_delivering and time.monotonic() < deadline_s:  # noqa: ASYNC110 - many events can end it
            await asyncio.sleep(_CHECK_INTERVAL_S)

    async def close(self) -> None:
        """Write the remaining changes after `run`.

        If the disk is full or has failed, the result is as after a power cut.
        """
        with suppress(TidegateError, TimeoutError):
            await asyncio.wait_for(self.flush(), CLOSE_TIMEOUT_S)
        if self._write is not None:
            self._write.cancel()

    async def _written(self) -> None:
        if (write := self._write) is None:
            return
        while not (write.done() or self._log.out_of_space):
            await asyncio.wait([write], timeout=_CHECK_INTERVAL_S)
        if write.done():
            if self._write is write:
                self._write = None
            if self._log.failure is None:
                write.result()

    # Calls from the uplink

    def connected(self, send: Callable[[bytes, Callable[[], None]], None], bytes_max: int | None) -> None:
        """See `CommandReceiver`."""
        self._send, self._bytes_max = send, min(bytes_max or MESSAGE_BYTES_MAX, MESSAGE_BYTES_MAX)
        self._wake.set()

    def disconnected(self) -> None:
        """See `CommandReceiver`."""
        self._send, self._retry_s = None, RETRY_S.first
        if self._poll is not None:
            self._hang_ups += self._poll_due_s == math.inf
            self._poll_due_s = time.monotonic() + (RETRY_S.longest if self._hang_ups >= HANG_UPS_MAX else 0)
            self._hang_ups %= HANG_UPS_MAX
            if self._poll.bytes_max > self._bytes_max:
                self._poll = None
                self.mailbox.rung()

    def received(self, payload: bytes) -> None:
        """See `CommandReceiver`."""
        reply = Reply.decode(payload)
        if reply is None:
            self.mailbox.rung()
            if self._poll_due_s < math.inf and self._retry_s > 4 * RETRY_S.first:  # the core is back
                self._poll_due_s = min(self._poll_due_s, time.monotonic() + self._retry_s / 8)
        elif any(command.edge != self._edge for command in reply.commands):
            raise UplinkMessageError("reply: it has a command for another edge")
        elif (poll := self._poll) is not None and reply.word == poll.word:
            self._poll, self._poll_due_s, self._retry_s, self._hang_ups = None, 0.0, RETRY_S.first, 0
            self._heard_s = time.monotonic()
            self._clock.set(reply.time_ms)
            self._set_clock()
            self.mailbox.started_ms = reply.time_ms - round(1000 * (self._heard_s - self._started_s))
            self.mailbox.replied(poll, reply)
        self._wake.set()

    # Calls from the broker

    def look_at(self, device: str) -> None:
        """Check for waiting commands, because the device has connected or subscribed."""
        if self.mailbox.look_at(device):
            self._wake.set()

    def take_answer(self, message: ReceivedMessage) -> None:
        """Handle a device's answer. A device can answer only its own commands."""
        topic, _, name = message.topic.rpartition("/")
        if topic == ANSWER_TOPICS + message.client_id and message.client_id not in ("", ALL):
            self._set_clock()
            self.mailbox.answered((name, message.client_id), message.payload)
            self._wake.set()

    async def flush_urgent(self) -> None:
        """Like `flush`, but do not wait for changes that are not urgent."""
        if self.mailbox.is_urgent or self._write is not None:
            await self.flush()

    # Internal steps

    def _set_clock(self) -> None:
        self.mailbox.now_ms = self._clock.now_ms()

    async def _step(self, endpoint: MqttEndpoint) -> None:
        mailbox, now_s = self.mailbox, time.monotonic()
        self._set_clock()
        has_no_clock = not self._clock.is_known
        waits = not mailbox.is_sure and (has_no_clock or self._send is not None or now_s < self._heard_s + ASK_FIRST_S)
        waits &= has_no_clock or now_s < self._heard_s + RETRY_S.longest
        if is_tick := now_s >= self._ticked_s + TICK_S:
            self._ticked_s = now_s
            if not waits:
                mailbox.expire()
        due = mailbox.take_due(waits_for_core=waits)
        if self._poll is None and self._send is not None and mailbox.wants_poll:
            self._poll = mailbox.poll(secrets.token_hex(6), self._bytes_max)
        await (self.flush() if is_tick else self.flush_urgent())
        for command in due:
            try:
                self._hand(endpoint, command)
            except Exception as error:  # it is on disk, and would end the edge again at every start
                self._failed(command, error)
        if self._poll is not None and self._send is not None and now_s >= self._poll_due_s:
            self._poll_due_s = math.inf
            self._send(self._poll.encode(), partial(self._confirmed, self._poll))

    def _confirmed(self, poll: Poll) -> None:
        if poll is self._poll:
            self._poll_due_s = time.monotonic() + self._retry_s
            self._retry_s = RETRY_S.after(self._retry_s)

    def _hand(self, endpoint: MqttEndpoint, command: Command) -> None:
        if not command.device:
            handling = self._retain(endpoint, command) if command.retain else self._handle(command)
            self._handling = spawn(handling)
            return
        self._set_clock()
        left_s = min(math.ceil((command.expires_ms - self.mailbox.now_ms) / 1000), EXPIRES_S_MAX)
        is_hindered = left_s <= 0 or self._site.obstacle(command) or self._site.refusal(command)
        if is_hindered or (grant := self._site.grant(command)) is None:
            self.mailbox.not_handed(command)
            self._wake.set()
            return
        message = ReceivedMessage(
            "",
            command.device_topic,
            command.payload,
            min(grant.qos, 1),
            response_topic=f"{ANSWER_TOPICS}{command.device}/{command.id}",
            correlation_data=command.id.encode(),
            message_expiry_interval_s=left_s,
        )
        endpoint.hand(command.device, message, grant.identifiers, partial(self._receipt, command, message.qos))

    def _receipt(self, command: Command, qos: int, code: ReasonCode | Unconfirmed) -> None:
        if code is Unconfirmed.QUEUED:
            self.mailbox.not_handed(command)
            self._wake.set()
        elif code is Unconfirmed.SENT:
            self._handed(command, None)
        elif code.is_error:
            self._handed(command, Status.REFUSED, f"the device does not take it: {code.name.lower().replace('_', ' ')}")
        else:
            self._handed(command, Status.DELIVERED, "" if qos else "unconfirmed: the device subscribed with QoS 0")

    async def _handle(self, command: Command) -> None:
        try:
            answer = await self._handlers[command.topic](command)
        except RefusedError as error:
            self._handed(
                command, Status.REFUSED, str(error), error.code if isinstance(error, CommandRefusedError) else ""
            )
        except Exception as error:
            self._failed(command, error)
        else:
            self._handed(command, None)
            self.mailbox.answered(command.key, answer)

    async def _retain(self, endpoint: MqttEndpoint, command: Command) -> None:
        try:
            message = ReceivedMessage(_RETAINING_CLIENT, command.topic, command.payload, qos=1)
            is_retained = await endpoint.publish_retained(message)
        except Exception as error:
            self._failed(command, error)
            return
        if is_retained:
            self._handed(command, Status.DELIVERED, "retained at the site" if command.payload else "no longer retained")
        else:
            self._handed(command, Status.REFUSED, _NOT_RETAINED)

    def _failed(self, command: Command, error: Exception) -> None:
        log.error("commands.handler_failed", id=command.id, topic=command.topic, exc_info=error)
        self._handed(command, Status.REFUSED, f"the edge could not process it: {error!r}")

    def _handed(self, command: Command, status: Status | None, reason: str = "", code: str = "") -> None:
        self._set_clock()
        self.mailbox.handed(command, status, reason[:REASON_LENGTH_MAX].encode(errors="replace").decode(), code)
        self._wake.set()


async def _ping(command: Command) -> bytes:
    return command.payload


class _WriteRows(Change[None]):
    def __init__(self, rows: Mapping[int, bytes | None], clock: tuple[str, int] | None) -> None:
        self._rows = rows
        self._clock = clock

    def apply(self, transaction: Transaction) -> None:
        connection, rows = transaction.connection, self._rows.items()
        connection.execute("CREATE TABLE IF NOT EXISTS commands (number INTEGER PRIMARY KEY, crc, entry)")
        connection.executemany("DELETE FROM commands WHERE number = ?", [(number,) for number, row in rows if not row])
        connection.executemany(
            "REPLACE INTO commands VALUES (?, ?, ?)", [(number, zlib.crc32(row), row) for number, row in rows if row]
        )
        if self._clock is not None:
            connection.execute("REPLACE INTO meta VALUES (?, ?)", (_CLOCK_KEY, meta_text(self._clock)))


def _read_clock(connection: sqlite3.Connection) -> tuple[str, int] | None:
    saved = stored_meta(connection, _CLOCK_KEY)
    return (saved[0], saved[1]) if saved else None


def _read_rows(connection: sqlite3.Connection) -> list[tuple[int, bytes]]:
    """Read the stored rows. A row that the SD card has corrupted is returned empty."""
    if not has_table(connection, "commands"):
        return []
    rows = connection.execute("SELECT number, crc, CAST(entry AS BLOB) FROM commands ORDER BY number")
    return [(number, row if row and zlib.crc32(row) == crc else b"") for number, crc, row in rows]
