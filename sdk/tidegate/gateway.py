"""Provides `Gateway`, which sends commands to devices and edges and reports their outcomes."""

import asyncio
import getpass
import secrets
import socket
import threading
import time
import weakref
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from functools import partial
from typing import Final, Self, Unpack

from confluent_kafka import KafkaError, KafkaException, Producer

from tidegate.consumer import Consumer, batches_in_time
from tidegate.errors import ConfigError, UnknownStreamError, UnreachableError
from tidegate.kafka_errors import NOT_AUTHORIZED, Client, MissingRightError, translated
from tidegate.kafka_settings import LibrdkafkaLog, login_settings
from tidegate.options import CommandOptions
from tidegate.reading.deadline import Deadline
from tidegate.site_state import LastReports, SiteStatus
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.kafka_client.rights import Right, grant_hint, principal
from tidegate_runtime.tls.identity import TlsIdentity
from tidegate_runtime.writes import Write, note_write
from tidegate_values.event import Event
from tidegate_wire.errors import RefusedError
from tidegate_wire.uplink.commands import (
    ALL,
    CANCEL_TOPIC,
    EXPIRES_S,
    EXPIRES_S_MAX,
    NAME,
    OUTCOMES_STREAM,
    Command,
    Outcome,
    Status,
    commands_stream,
    payload_bytes,
)
from tidegate_wire.uplink.event import BRIDGES_STREAM, EDGES_STREAM
from tidegate_wire.uplink.json_fields import UplinkMessageError

LOOK_BACK_AFTER_S: Final = 1.0
"""If a command with a caller-chosen id has no outcome after this long, check whether it had already finished."""
UNCONFIRMED_MAX: Final = 1_000
"""The most commands that may await the core's acknowledgement. Further ones wait."""
HISTORY_COUNT: Final = 100_000
_POLL_S: Final = 0.1


class _NotStoredInTimeError(UnreachableError, TimeoutError):
    """A command's own timeout has ended while the core did not answer. A handler for either error catches it."""


class Sent:
    """A command that the core has stored. It is delivered whether or not anyone waits for its outcome."""

    def __init__(self, gateway: Gateway, name: str, edges: tuple[str, ...], device: str, *, may_be_old: bool) -> None:
        self.id = name
        self.edges = edges
        self.last: dict[str, Outcome] = {}
        """The latest outcome by edge. An edge has no entry while the command is still queued in the core."""
        self._gateway = gateway
        self._device = device
        self._may_be_old = may_be_old
        self._open = set(edges)
        self._ends: list[Outcome] = []
        self._ended: set[tuple[str, str]] = set()
        self._changed = asyncio.Event()

    async def outcomes(self, timeout_s: float | None = None) -> AsyncIterator[Outcome]:
        """Yield each edge's final outcome as it arrives.

        For a command to all devices, yield each device's outcome and then the summary.

        Raises:
            TimeoutError: not all arrived in time. The command stays queued.
            TidegateError: the outcomes can't be read.
        """
        async for outcome in self._outcomes(timeout_s, asyncio.get_running_loop().time()):
            yield outcome

    async def _outcomes(self, timeout_s: float | None, began_s: float) -> AsyncIterator[Outcome]:
        deadline_s = None if timeout_s is None else began_s + timeout_s
        given = 0
        while given < len(self._ends) or self._open:
            if given < len(self._ends):
                given += 1
                yield self._ends[given - 1]
                continue
            try:
                async with asyncio.timeout_at(deadline_s):
                    await self._change()
            except TimeoutError:
                raise TimeoutError(f"timed out after {timeout_s:g} s. {self._whereabouts()}") from None

    def _whereabouts(self) -> str:
        edge = min(self._open)
        if edge not in self.last:
            where = f"waits in the core, and {edge} has not fetched it yet"
        elif self.last[edge].status is Status.SENT:
            where = f"has left the bridge, and {edge} has not confirmed it yet"
        elif self.last[edge].status is Status.DELIVERED:
            where = f"has reached the device at {edge}, which has not answered yet"
        else:
            where = f"is queued at {edge} and has not {'been acknowledged' if self._device else 'been run'} yet"
        more = f" It is also still open at {len(self._open) - 1} more edges." if len(self._open) > 1 else ""
        return f"Command {self.id} {where}.{more}"

    async def _change(self) -> None:
        self._gateway._check_open()
        self._changed.clear()
        try:
            async with asyncio.timeout(LOOK_BACK_AFTER_S if self._may_be_old else None):
                await self._changed.wait()
        except TimeoutError:
            if self._open - self.last.keys():
                await self._gateway._look_back()
            self._may_be_old = False

    def _take(self, outcome: Outcome) -> None:
        if outcome.edge not in self._open or (outcome.edge, outcome.device) in self._ended:
            return
        is_member = self._device == ALL and outcome.status is not Status.SENT  # a bridge sends only whole commands
        if outcome.device != self._device and not is_member:  # a bridge ignores this command, because its id was taken
            reason = f"an earlier command to {outcome.device or 'the edge itself'} has this id"
            outcome = Outcome(
                edge=outcome.edge,
                id=self.id,
                device=self._device,
                status=Status.REFUSED,
                final=True,
                time_ms=time.time_ns() // 1_000_000,
                reason=reason,
            )
        is_whole = self._device != ALL or outcome.device == ALL
        if is_whole:
            self.last[outcome.edge] = outcome
        if outcome.final:
            self._ends.append(outcome)
            self._ended.add((outcome.edge, outcome.device))
            self._changed.set()
            if is_whole:
                self._open.remove(outcome.edge)


class Gateway:
    """Sends commands to devices and edges. Use it with `async with`; any number of tasks may share one.

    ```python
    async with Gateway(core="127.0.0.1:9092") as gateway:
        outcome = await gateway.command("plant-7", "valve-3", {"open": True}, expires_s=3600)
        print(outcome.status, outcome.reason)
    ```

    Args:
        core: Addresses of the core, `HOST:PORT[,HOST:PORT...]`.
        channel: Write to `tidegate.commands.CHANNEL`, not to `tidegate.commands`.
        sender: The sender's name in the audit trail. The default is the login's name, or user@host.
        timeout_s: How long the core may take to store a command. A call that reads a stream, such as `history`, fails
            when the core has sent nothing for this long.
        login: As for `Consumer`.
        tls: As for `Consumer`.

    Raises:
        ConfigError: an argument is wrong.
        UnreachableError: the core did not answer in time.
        UnknownStreamError: no bridge has created the streams.
        RefusedError: the core's ACLs do not allow it.
    """

    def __init__(
        self,
        core: str,
        *,
        channel: str = "",
        sender: str | None = None,
        timeout_s: float = 30.0,
        login: Login | None = None,
        tls: TlsIdentity | None = None,
    ) -> None:
        if channel and not NAME.fullmatch(channel):
            raise ConfigError(f"channel: {channel!r} is not up to 64 letters, digits, '.', '_' and '-'")
        self._core = core
        self._stream = commands_stream(channel)
        self._timeout_s = timeout_s
        self._login = login.or_identity(tls) if login else Login(identity=tls)
        self._sender = (self._login.username or _user_at_host()) if sender is None else sender
        self._consumer = partial(Consumer, core=core, timeout_s=timeout_s, login=self._login)
        self._awaited: dict[str, list[weakref.ref[Sent]]] = {}
        self._turns = asyncio.Semaphore(UNCONFIRMED_MAX)
        self._stack = AsyncExitStack()
        self._following: asyncio.Task[None] | None = None
        self._looking = asyncio.Lock()
        self._looks_begun = self._last_look_done = 0
        self._has_no_producer_id = False
        """Whether the cluster has refused a producer id, as it does for a login that may write no stream."""
        self._producer: Producer

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as stack:
            outcomes = self._consumer(OUTCOMES_STREAM, start="latest", wait_for_streams=True)
            with self._role_hinted():
                await stack.enter_async_context(outcomes)
            settings = {
                "bootstrap.servers": self._core,
                "client.id": "tidegate",
                "enable.idempotence": True,
                "linger.ms": 0,
                "allow.auto.create.topics": False,
                "message.timeout.ms": round(1000 * self._timeout_s),
                "topic.metadata.propagation.max.ms": round(1000 * self._timeout_s / 3),
                "logger": LibrdkafkaLog(),
            }
            with translated(Client(self._core, self._login)):
                self._producer = Producer(settings | login_settings(self._login))
            closing = threading.Event()
            serving = threading.Thread(target=self._serve, args=(closing,), name="tidegate-gateway", daemon=True)
            serving.start()
            stack.push_async_callback(asyncio.to_thread, serving.join)
            stack.callback(closing.set)
            self._following = asyncio.create_task(self._follow(outcomes), name="tidegate-outcomes")
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._following is not None
        self._following.cancel()
        async with self._stack:
            await asyncio.gather(self._following, return_exceptions=True)

    async def command(
        self,
        edge: str,
        device: str | None,
        payload: object = b"",
        *,
        timeout_s: float | None = None,
        **options: Unpack[CommandOptions],
    ) -> Outcome:
        """Send a command to one edge, and return its final outcome. Check the outcome's `ok` or `status`.

        Raises:
            TimeoutError: the command did not finish within `timeout_s`, which includes sending it. It stays queued
                if the core has stored it.
            UnreachableError: the core has not stored the command in time. If `timeout_s` ended that wait, the error is
                a `TimeoutError` too.
        """
        if edge == ALL or edge != str(edge):
            raise ConfigError(
                "edge: command() takes one edge", hint="for several edges, use send() and read its outcomes()"
            )
        self._check_open()
        began_s = asyncio.get_running_loop().time()
        sent, commands = self._prepare(edge, device, payload, **options)
        if timeout_s is None or timeout_s >= self._timeout_s:
            await self._store(commands, self._timeout_s)
        else:
            try:
                await self._store(commands, timeout_s)
            except UnreachableError as error:
                raise _NotStoredInTimeError(str(error), hint=error.hint) from error
        return [outcome async for outcome in sent._outcomes(timeout_s, began_s)][-1]

    async def send(
        self,
        edges: str | Iterable[str],
        device: str | None,
        payload: object = b"",
        *,
        expires_s: float = EXPIRES_S,
        once: bool = False,
        answer: bool = False,
        topic: str = "",
        retain: bool = False,
        id: str | None = None,  # noqa: A002 # as the record calls it
    ) -> Sent:
        """Send a command, and return when the core has stored it.

        Args:
            edges: An edge's id, several, or `"*"` for all that have ever reported and were not removed.
            device: An MQTT client id; `"*"` for all that have subscribed; None for the edge itself.
            payload: Bytes and text are sent unchanged, and anything else as JSON. The limit is 64 KiB.
            expires_s: The command is not delivered after this many seconds. The limit is 30 days.
            once: Deliver at most once. If a delivery is uncertain, the command is not retried.
            answer: The final outcome is the device's answer, instead of its PUBACK.
            topic: The topic to use instead of the device's command topic. A rule of the edge must allow it.
            retain: The edge publishes it on `topic` as a retained message, so devices that subscribe later get it too.
                `device` must be `"*"` or None. An empty payload removes the retained message.
            id: An idempotency key. Sending the same id to an edge again does not repeat the command. If the id was
                used for another device there, the outcome is `refused`. The default is random.

        Raises:
            UnreachableError: the command may or may not be stored. The hint has the id with which to resend it.
        """
        self._check_open()
        began_s = time.monotonic()
        if edges == ALL:
            edges = await self.edges()
        sent, commands = self._prepare(
            edges, device, payload, expires_s=expires_s, once=once, answer=answer, topic=topic, retain=retain, id=id
        )
        await self._store(commands, self._timeout_s, began_s)
        return sent

    def _prepare(
        self,
        edges: str | Iterable[str],
        device: str | None,
        payload: object,
        *,
        expires_s: float = EXPIRES_S,
        once: bool = False,
        answer: bool = False,
        topic: str = "",
        retain: bool = False,
        id: str | None = None,  # noqa: A002 # as in `send`
    ) -> tuple[Sent, list[Command]]:
        """Build a command for each edge, and start to collect their outcomes."""
        names = (edges,) if isinstance(edges, str) else tuple(dict.fromkeys(edges))
        if not names:
            raise ConfigError("edges: there is no edge to send to")
        if retain and device == ALL:
            device = None
        sent = Sent(self, secrets.token_hex(10) if id is None else id, names, device or "", may_be_old=id is not None)
        fields = partial(Command, id=sent.id, topic=topic, expires_s=expires_s, once=bool(once), answer=bool(answer))
        fields = partial(fields, retain=bool(retain))
        try:
            data = payload_bytes(payload)
            commands = [fields(edge=edge, device=device or "", payload=data, sender=self._sender) for edge in names]
        except UplinkMessageError as error:
            raise ConfigError(f"command: {error}") from error
        self._awaited.setdefault(sent.id, []).append(
            weakref.ref(sent, partial(self._abandoned, asyncio.get_running_loop(), sent.id))
        )
        return sent, commands

    async def _store(self, commands: list[Command], timeout_s: float, began_s: float | None = None) -> None:
        doubt, hint = "the command may or may not be stored", f"send it again with the id {commands[0].id}"
        async with Deadline(self._core, timeout_s, doubt, hint, began_s=began_s).enforced():
            await asyncio.gather(*map(self._produce, commands))

    async def cancel(self, id: str, edges: str | Iterable[str] | None = None) -> Sent:  # noqa: A002 # as in `send`
        """Cancel a command of this channel that has not been delivered, and return the cancellation.

        The cancellation is itself a command. Its outcome is `ok` at each edge where it came in time, and the cancelled
        command then ends as `refused`. A command that its edge has not fetched is cancelled in the core at once.
        Otherwise the cancellation waits for that edge, which may deliver the command first.

        Args:
            id: The command's id.
            edges: By default, all edges at which the command is still open.

        Raises:
            ConfigError: there is no such command.
            RefusedError: the command has already ended.
        """
        history = await self._history(lambda command: command.id == id, HISTORY_COUNT)
        requested = None if edges is None or edges == ALL else {edges} if isinstance(edges, str) else set(edges)
        found = {one.edge: (one, outcomes) for one, outcomes in history if requested is None or one.edge in requested}
        if not found or (requested or set()) - found.keys():
            where = f" for {min(requested - found.keys())}" if requested else ""
            raise ConfigError(
                f"{self._stream} has no command with the id {id!r}{where}",
                hint="`tidegate command list --open` shows the ids",
            )
        ends = {
            edge: next((one for one in outcomes if one.final and one.device == command.device), None)
            for edge, (command, outcomes) in found.items()
        }
        if open_at := [edge for edge, end in ends.items() if end is None]:
            return await self.send(open_at, None, id, topic=CANCEL_TOPIC, expires_s=EXPIRES_S_MAX)
        states = {f"{end.status} ({end.reason})" if end.reason else end.status for end in ends.values() if end}
        raise RefusedError(f"command {id} has already ended: {', '.join(sorted(states)[:3])}")

    async def edges(self) -> list[str]:
        """The ids of all edges that have ever reported and were not removed."""
        is_removed = {event.device: event.deleted async for event in self._read(EDGES_STREAM)}
        return sorted(edge for edge in is_removed if not is_removed[edge])

    async def sites(self) -> dict[str, SiteStatus]:
        """Return the state and the last status report of each site that was not removed, by name.

        Without Read on `tidegate.bridges`, a site whose bridge is gone counts as online until that bridge is back.
        """
        reports, now_ms = LastReports(), time.time_ns() // 1_000_000
        async for event in self._read(EDGES_STREAM):
            reports.add_edge(event)
        try:
            async for event in self._read(BRIDGES_STREAM):
                reports.add_bridge(event)
        except MissingRightError:
            return reports.sites(now_ms, has_read_bridges=False)
        return reports.sites(now_ms)

    async def is_online(self, edge: str) -> bool | None:
        """Return whether the edge is known to be online, or None if it never reported or was removed."""
        site = (await self.sites()).get(edge)
        return None if site is None or site.report is None else site.online

    async def history(
        self, edge: str | None = None, *, count: int = HISTORY_COUNT
    ) -> list[tuple[Command, list[Outcome]]]:
        """Return the channel's last `count` commands, oldest first, each with all its outcomes so far."""
        return await self._history(lambda command: edge in (None, command.edge), count)

    async def _history(self, is_wanted: Callable[[Command], bool], count: int) -> list[tuple[Command, list[Outcome]]]:
        found: dict[tuple[str, str], tuple[Command, list[Outcome]]] = {}
        async for event in self._read(self._stream):
            with suppress(UplinkMessageError):
                key = event.device.encode()
                command = Command.from_record(event.stream, event.offset, event.event_time_ms, key, event.payload)
                if is_wanted(command):
                    found.setdefault((command.edge, command.id), (command, []))
                if len(found) > count:
                    del found[next(iter(found))]
        async for event in self._read(OUTCOMES_STREAM):
            with suppress(UplinkMessageError, KeyError):
                outcome = Outcome.decode(event.payload)
                found[outcome.edge, outcome.id][1].append(outcome)
        return list(found.values())

    async def _read(self, stream: str) -> AsyncIterator[Event]:
        with self._role_hinted():
            async with self._consumer(stream, until_end=True, wait_for_streams=True) as consumer:
                async for events in batches_in_time(consumer):
                    for event in events:
                        yield event

    @contextmanager
    def _role_hinted(self) -> Iterator[None]:
        """Add a hint that grants all rights that a sender of commands needs, whichever of them is missing."""
        try:
            yield
        except MissingRightError as error:
            options = ["--role", "commander"]
            if self._stream != commands_stream(""):  # the role would also open the default channel
                options = Right("read", (OUTCOMES_STREAM, EDGES_STREAM)).options()
                options = Right("read,write", (self._stream,)).options() if self._stream in error.streams else options
            error.hint = grant_hint(self._login, self._core, options)
            raise

    async def _produce(self, command: Command) -> None:
        loop = asyncio.get_running_loop()
        reports: asyncio.Queue[KafkaError | None] = asyncio.Queue()

        def report(error: KafkaError | None, _message: object) -> None:
            loop.call_soon_threadsafe(reports.put_nowait, error)

        async with self._turns:
            self._check_open()
            note_write(Write.RECORDS)
            try:
                self._producer.produce(self._stream, command.encode(), command.edge.encode(), on_delivery=report)
                error = await reports.get()
            except KafkaException as exception:
                error = exception.args[0]
        if error is None:
            return
        if error.code() in (KafkaError.UNKNOWN_TOPIC_OR_PART, KafkaError._UNKNOWN_TOPIC):
            raise UnknownStreamError(
                f"the core at {self._core} has no stream {self._stream}",
                hint="a bridge newer than 0.1 creates it; a named channel must be in the bridge's command_channels",
            )
        if error.code() in NOT_AUTHORIZED or self._has_no_producer_id:
            with self._role_hinted():
                raise MissingRightError(
                    f"the core at {self._core} does not allow it: {principal(self._login)} needs the right to "
                    f"write the stream {self._stream}",
                    streams=(self._stream,),
                )
        raise UnreachableError(
            f"the core at {self._core} has not confirmed the command for {command.edge}: {error.str()}",
            hint=f"it may have been stored: send it again with the id {command.id}",
        )

    def _serve(self, closing: threading.Event) -> None:
        """Poll the producer, which reports deliveries only to a thread that polls it."""
        while not closing.is_set():
            try:
                self._producer.poll(_POLL_S)
            except KafkaException as fatal:  # it precedes the reports of the queued commands, which give no cause
                self._has_no_producer_id |= fatal.args[0].code() == KafkaError.CLUSTER_AUTHORIZATION_FAILED
        with suppress(KafkaException):
            self._producer.purge()
            self._producer.poll(0)
        del self._producer

    async def _follow(self, outcomes: Consumer) -> None:
        try:
            with self._role_hinted():
                async for event in outcomes:
                    self._deal(event)
        finally:
            for name in self._awaited:
                for sent in self._waiting_for(name):
                    sent._changed.set()

    async def _look_back(self) -> None:
        """Read the stream of outcomes from its start. One pass serves all callers that asked before it began."""
        begun = self._looks_begun
        async with self._looking:
            if self._last_look_done <= begun:
                self._looks_begun += 1
                async for event in self._read(OUTCOMES_STREAM):
                    self._deal(event)
                self._last_look_done = self._looks_begun

    def _deal(self, event: Event) -> None:
        with suppress(UplinkMessageError):  # a record from another producer
            outcome = Outcome.decode(event.payload)
            for sent in self._waiting_for(outcome.id):
                sent._take(outcome)

    def _waiting_for(self, name: str) -> list[Sent]:
        return [sent for reference in self._awaited.get(name, ()) if (sent := reference()) is not None]

    def _abandoned(self, loop: asyncio.AbstractEventLoop, name: str, _reference: object) -> None:
        """Forget a garbage-collected command. This may be called on any thread, even after the loop has closed."""
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(lambda: self._waiting_for(name) or self._awaited.pop(name, None))

    def _check_open(self) -> None:
        if self._following is None or self._following.cancelled():
            raise RuntimeError("the gateway is not open: use `async with Gateway(...) as gateway`")
        if self._following.done():
            self._following.result()


def _user_at_host() -> str:
    try:
        return f"{getpass.getuser()}@{socket.gethostname()}"
    except KeyError, OSError, ImportError:  # a container's user may have no name
        return socket.gethostname()
