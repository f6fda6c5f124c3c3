"""Provides asyncio connections to Kafka nodes, around a `Conversation`, and a pool that opens them on demand.

A Kafka node answers the requests on one connection in order, so only the oldest request is timed. Any error closes the
connection and fails every pending request, because it is then unknown what the node did with them.
"""

import asyncio
import contextlib
import os
import socket
import ssl
from collections.abc import Awaitable, Callable, Hashable, Iterable
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, Self, cast

import structlog
from kio.schema.api_versions.v0.request import ApiVersionsRequest

from tidegate_runtime.address import Address
from tidegate_runtime.failures import detached
from tidegate_runtime.kafka_client.conversation import (
    ApiMissing,
    Conversation,
    CoreUnreachable,
    LoginRefused,
    VersionRange,
)
from tidegate_runtime.kafka_client.diagnosis import diagnose
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.kafka_client.oauth import Tokens
from tidegate_runtime.kafka_client.produce import ACKS_ALL, ProduceResult, decode_produce_response, encode_produce
from tidegate_runtime.tasks import spawn, spawn_awaited
from tidegate_runtime.tls.identity import tls_failure
from tidegate_wire.errors import ConfigError, TidegateError
from tidegate_wire.kafka.messages import MessageError, decode_response, encode_request, response_type

__all__ = ["ClientOptions", "ConnectionPool", "CoreUnreachable", "KafkaConnection", "diagnosed"]

WRITE_BUFFER_BYTES_MAX: Final = 4 * 1024 * 1024
"""Above this much buffered data, `writable` is false. It is several batches, or a second on a slow link."""

SESSION_SHARE: Final = 0.7
"""A client re-authenticates after this share of its session's lifetime."""

SESSION_S_MIN: Final = 1.1
"""Kafka refuses a second login on a connection within a second."""

UNACKNOWLEDGED_MS_MAX: Final = 2_000
"""The TCP user timeout between core nodes.

Without it, TCP's exponential backoff would keep the nodes apart after an outage for as long again as it lasted.
"""

POOL_MAX: Final = 10_000
"""The most connections that one client opens, even if a cluster lists more nodes."""

Buffers = list[bytes | memoryview]

_log = structlog.get_logger()


@dataclass(slots=True, kw_only=True)
class ClientOptions:
    """What all connections of one client have in common."""

    client_id: str = ""
    login: Login = field(default_factory=Login)
    connect_timeout_ms: int
    request_timeout_ms: int | None
    """None if the caller applies its own timeouts."""
    is_node: bool = False
    """Set for a core node, which skips ApiVersions, accepts responses in any order, and drops a broken link quickly."""
    tokens: Tokens = field(init=False)

    def __post_init__(self) -> None:
        self.tokens = Tokens(self.login)


class _Request(NamedTuple):
    decode: Callable[[memoryview], Any]
    future: asyncio.Future[Any]
    sent_at: float


class KafkaConnection(asyncio.BufferedProtocol):
    """A connection to one node, made by `open`. Once `closed` is true, it can't be reused."""

    def __init__(self, address: Address, options: ClientOptions) -> None:
        self.address = address
        self.options = options
        self.conversation: Conversation[_Request] = Conversation(in_order=not options.is_node)
        self.closed = False
        self.writable = True
        self._loop = asyncio.get_running_loop()
        self.heard_at = self._loop.time()
        """When data last arrived, by the event loop's clock."""
        self._throttled_until = 0.0
        self._answers = 0
        self._transport = cast("asyncio.Transport", None)
        self._failure = CoreUnreachable(f"the connection to {address} was closed")
        self._unsent: Buffers = []
        self._held: list[tuple[Buffers, int, _Request]] | None = None
        """The requests that are held back during a login, when nothing else may be sent."""
        self._session: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._has_room = asyncio.Event()

    # Opening.

    @classmethod
    async def open(cls, address: Address, options: ClientOptions) -> Self:
        """Connect, fetch the node's API versions, and log in.

        Raises:
            CoreUnreachable: the connection failed or timed out, or a login file can't be used (as during a renewal).
            LoginRefused: the node rejected the login.
        """
        try:
            return await cls._open(address, options)
        except CoreUnreachable as error:
            if options.is_node:
                raise
            raise await diagnosed(error, address, options.login) from error.__cause__

    @classmethod
    async def _open(cls, address: Address, options: ClientOptions) -> Self:
        try:
            with contextlib.ExitStack() as on_failure:
                async with asyncio.timeout(options.connect_timeout_ms / 1000):
                    connection = await cls._connect(address, options)
                    on_failure.callback(connection.close)
                    if not options.is_node:
                        answer = await connection._ask(ApiVersionsRequest())
                        for api in answer.api_keys:
                            spoken = VersionRange(api.min_version, api.max_version)
                            connection.conversation.versions[api.api_key] = spoken
                if options.login.mechanism:
                    connection._session = spawn(connection._keep_session(await connection._log_in()))
                on_failure.pop_all()
        except (OSError, ConfigError) as error:
            raise _unreachable(f"the core at {address} can't be reached", error) from error
        return connection

    @classmethod
    async def _connect(cls, address: Address, options: ClientOptions) -> Self:
        """Try the host's addresses in turn. If none accepts, raise the last error."""
        loop, context = asyncio.get_running_loop(), options.login.tls_context()
        tls: dict[str, Any] = {} if context is None else {"ssl": context, "server_hostname": address.host}
        failure = OSError(f"{address.host} has no address")
        for family, _, _, _, where in await loop.getaddrinfo(address.host, address.port, type=socket.SOCK_STREAM):
            try:
                _, connection = await loop.create_connection(
                    lambda: cls(address, options), str(where[0]), int(where[1]), family=family, **tls
                )
            except ssl.SSLError:
                raise
            except OSError as error:
                failure = detached(error)
            else:
                return connection
        raise detached(failure)

    async def _log_in(self) -> float:
        login, tokens = self.options.login, self.options.tokens
        secret = await tokens.current() if login.token_url else login.secret()
        steps, answer = self.conversation.log_in(login, secret, os.urandom(18).hex().encode()), None
        held = self._held = []
        try:
            while True:
                answer = await self._ask(steps.send(answer), at_once=True)
        except LoginRefused as error:
            tokens.forget()
            who = f"{login.username} with {login.mechanism}"
            message = f"the core at {self.address} refuses the login of {who}: {error}"
            raise LoginRefused(message, hint=error.hint or login.refusal_hint()) from None
        except StopIteration as end:
            self._held = None
            for buffers, correlation_id, request in held:
                self._expect(correlation_id, request)
                self._unsent += buffers
            self._flush()
            return float(end.value)

    async def _keep_session(self, session_s: float) -> None:
        try:
            while session_s > 0 and not self.closed:
                await asyncio.sleep(max(session_s * SESSION_SHARE, SESSION_S_MIN))
                session_s = await self._log_in()
        except TidegateError as error:
            _log.warning("login_not_renewed", address=str(self.address), reason=str(error))
            self.close(CoreUnreachable(str(error)))

    # Requests.

    async def call(self, request: Any) -> Any:
        """Send one of kio's requests and wait for its response.

        Raises:
            CoreUnreachable: the connection was lost, or the answer did not come in time or makes no sense.
            ApiMissing: the node does not have the API in the request's version.
        """
        if not self.conversation.speaks(request.__api_key__, request.__version__):
            raise ApiMissing(type(request).__name__.removesuffix("Request"))
        return await self._ask(request)

    def produce(
        self, topic: str, partition: int, batch: bytes | memoryview, timeout_ms: int, acks: int = ACKS_ALL
    ) -> asyncio.Future[ProduceResult]:
        """Send one record batch now. The future fails with `CoreUnreachable` if the batch's fate is unknown."""
        correlation_id = self.conversation.next_correlation_id()
        head = encode_produce(
            correlation_id,
            self.options.client_id.encode(),
            topic.encode(),
            partition=partition,
            batch_bytes=len(batch),
            timeout_ms=timeout_ms,
            acks=acks,
        )
        return self.send([head, batch], correlation_id, self._read_produced)

    def _read_produced(self, frame: memoryview) -> ProduceResult:
        throttle_ms = int.from_bytes(frame[-4:], signed=True)  # the last field
        if throttle_ms > 0:
            self.throttled(throttle_ms)
        return decode_produce_response(frame)

    def _ask(self, request: Any, *, at_once: bool = False) -> asyncio.Future[Any]:
        correlation_id = self.conversation.next_correlation_id()
        schema = response_type(request.__api_key__, request.__version__)
        frame = encode_request(request, correlation_id, self.options.client_id)
        return self.send([frame], correlation_id, lambda frame: decode_response(schema, frame)[1], at_once=at_once)

    def send(
        self, buffers: Buffers, correlation_id: int, decode: Callable[[memoryview], Any], *, at_once: bool = False
    ) -> asyncio.Future[Any]:
        """Send an encoded request, and return a future for the result of `decode` on its response frame.

        Unless `at_once` is set, the request waits for any login in progress, and is written in one system call with the
        other requests of this event loop iteration. The future fails with `CoreUnreachable` if the request's fate is
        unknown. `decode` must raise `MessageError` for a malformed frame.
        """
        request = _Request(decode, self._loop.create_future(), self._loop.time())
        if self.closed:
            # A refusal in TLS 1.3 may come between the handshake and the first request.
            late = CoreUnreachable(f"the connection to {self.address} was closed") if self._answers else self._failure
            request.future.set_exception(detached(late))
        elif self._held is not None and not at_once:
            self._held.append((buffers, correlation_id, request))
        else:
            self._expect(correlation_id, request)
            if not self._unsent and not at_once:
                self._loop.call_soon(self._flush)
            self._unsent += buffers
            if at_once:
                self._flush()
        return request.future

    def _expect(self, correlation_id: int, request: _Request) -> None:
        self.conversation.waiting[correlation_id] = request
        if self._timer is None and (timeout_ms := self.options.request_timeout_ms) is not None:
            self._timer = self._loop.call_later(timeout_ms / 1000, self._check_timeout, timeout_ms / 1000)

    def _flush(self) -> None:
        if self._unsent and not self.closed:
            self._transport.write(b"".join(self._unsent))  # writelines spins on an empty buffer
        self._unsent = []

    @property
    def waited_s(self) -> float:
        """How long the oldest request has been waiting, not counting the time for which the node throttles."""
        oldest = next(iter(self.conversation.waiting.values()), None)
        return 0.0 if oldest is None else self._loop.time() - max(oldest.sent_at, self._throttled_until)

    def throttled(self, throttle_ms: int) -> None:
        """Note that the node will read nothing for this long (KIP-219), so that the pause does not cause a timeout."""
        self._throttled_until = self._loop.time() + throttle_ms / 1000

    def _check_timeout(self, timeout_s: float) -> None:
        self._timer = None
        if self.waited_s >= timeout_s:
            self.close(CoreUnreachable(f"the core at {self.address} did not answer in {timeout_s:g} s"))
        elif self.conversation.waiting:
            self._timer = self._loop.call_later(timeout_s - self.waited_s, self._check_timeout, timeout_s)

    async def drained(self) -> None:
        """Return when `writable` is true again, or the connection is closed."""
        while not self.writable and not self.closed:
            await self._has_room.wait()

    def close(self, error: CoreUnreachable | None = None) -> None:
        """Close the socket; every request without an answer fails with `error`."""
        if self.closed:
            return
        self.closed, self._failure = True, error or self._failure
        for pending in (self._timer, self._session):
            if pending is not None:
                pending.cancel()
        self._transport.abort()
        for request in [*self.conversation.waiting.values(), *(request for _, _, request in self._held or ())]:
            if not request.future.done():
                request.future.set_exception(detached(self._failure))
        self.conversation.waiting.clear()
        self._has_room.set()

    # Called by the loop.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """The socket is connected."""
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(WRITE_BUFFER_BYTES_MAX)
        if self.options.is_node:
            connected: socket.socket = transport.get_extra_info("socket")
            connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, UNACKNOWLEDGED_MS_MAX)

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail the pending requests. With TLS 1.3, a rejected client certificate shows only at this point."""
        what = f"the connection to {self.address} was lost"
        login = self.options.login
        if self._answers == 1 and self.conversation.versions and self.conversation.waiting and not login.mechanism:
            what += " at its first request; the node probably requires a login (sasl_username), or is isolated"
        self.close(_unreachable(what, exc or ConnectionError()))

    def pause_writing(self) -> None:
        """Note that the write buffer is full."""
        self.writable = False
        self._has_room.clear()

    def resume_writing(self) -> None:
        """Note that the write buffer has drained."""
        self.writable = True
        self._has_room.set()

    def get_buffer(self, _size_hint: int) -> memoryview:
        """Return the buffer to receive into."""
        return self.conversation.buffer()

    def buffer_updated(self, size_bytes: int) -> None:
        """Process the received bytes."""
        self.heard_at = self._loop.time()
        try:
            for request, frame in self.conversation.received(size_bytes):
                self._answers += 1
                if not request.future.done():
                    request.future.set_result(request.decode(frame))
        except MessageError as error:
            self.close(
                CoreUnreachable(f"the core at {self.address} sent a response that is not valid Kafka protocol: {error}")
            )


async def diagnosed(error: CoreUnreachable, address: Address, login: Login) -> CoreUnreachable:
    """Return an error that names the client's mistake, if a node closed the connection because of one.

    Otherwise return `error`.
    """
    if error.is_diagnosed or isinstance(error.__cause__, ConnectionRefusedError | TimeoutError | socket.gaierror):
        return error
    diagnosis = await asyncio.to_thread(diagnose, [address], login)
    if diagnosis is None:
        return error
    return CoreUnreachable(diagnosis.message, hint=diagnosis.hint, tls_failure=error.tls_failure, is_diagnosed=True)


def _unreachable(what: str, error: Exception) -> CoreUnreachable:
    """Build an error with the system's reason, without the numbers and tuples that asyncio adds."""
    if isinstance(error, ssl.SSLError):
        reason = tls_failure(error)
        return CoreUnreachable(f"{what}: {reason}", tls_failure=reason)
    if isinstance(error, socket.gaierror):
        reason = error.strerror or str(error)
    elif isinstance(error, OSError) and error.errno is not None:
        reason = os.strerror(error.errno)
    elif error.args or isinstance(error, TimeoutError):
        reason = str(error) or "no answer in time"
    else:
        return CoreUnreachable(
            f"{what}: closed by the core", is_down=isinstance(error, ConnectionError), has_hung_up=True
        )
    return CoreUnreachable(f"{what}: {reason}", is_down=isinstance(error, ConnectionError))


class Failure(NamedTuple):
    """Why a connection could not be opened."""

    error: TidegateError
    in_a_row: int
    retry_at: float
    """When the next attempt is allowed, by the event loop's clock."""


class ConnectionPool[K: Hashable, C: KafkaConnection]:
    """A connection for each key, opened when it is first needed and again after it broke; for one event loop.

    Args:
        connect: Opens a connection. Callers that need it meanwhile share the same attempt.
        pause_s: Returns the delay before the next attempt, given the number of consecutive failures.
    """

    def __init__(self, connect: Callable[[K], Awaitable[C]], pause_s: Callable[[int], float] = lambda _: 0.0) -> None:
        self._connect, self._pause_s = connect, pause_s
        self._connections: dict[K, C] = {}
        self._opening: dict[K, asyncio.Task[C | Failure]] = {}
        self.failures: dict[K, Failure] = {}
        """The last failure of each key whose latest attempt failed."""

    def known(self) -> set[K]:
        """Return all keys that were requested and not dropped."""
        return {*self._connections, *self._opening, *self.failures}

    def open_ones(self) -> list[C]:
        """Return the connections that are open."""
        return [connection for connection in self._connections.values() if not connection.closed]

    def ready(self, key: K) -> C | None:
        """Return the key's connection if it is open."""
        connection = self._connections.get(key)
        return None if connection is None or connection.closed else connection

    async def get(self, key: K) -> C:
        """The connection, opened if need be.

        Raises:
            TidegateError: what `connect` raised; CoreUnreachable if the key was dropped meanwhile.
        """
        if (connection := self.ready(key)) is not None:
            return connection
        opening = self._opening.get(key)
        if opening is None:
            if len(self.known() - {key}) >= POOL_MAX:
                raise CoreUnreachable(f"can't connect to {key}: a client connects to at most {POOL_MAX} nodes")
            opening = self._opening[key] = spawn_awaited(self._open(key))
        await asyncio.wait([opening])
        if opening.cancelled():
            raise CoreUnreachable(f"the connection to {key} was abandoned")
        outcome = opening.result()
        if isinstance(outcome, Failure):
            raise detached(outcome.error)
        return outcome

    async def _open(self, key: K) -> C | Failure:
        clock_s, failure = asyncio.get_running_loop().time, self.failures.get(key)
        try:
            if failure is not None:
                await asyncio.sleep(failure.retry_at - clock_s())
            connection = self._connections[key] = await self._connect(key)
        except TidegateError as error:
            in_a_row = 1 if failure is None else failure.in_a_row + 1
            self.failures[key] = Failure(detached(error), in_a_row, clock_s() + self._pause_s(in_a_row))
            return self.failures[key]
        finally:
            if self._opening.get(key) is asyncio.current_task():
                del self._opening[key]
        self.failures.pop(key, None)
        return connection

    def drop(self, keys: Iterable[K]) -> None:
        """Close these connections, failing their pending requests."""
        for key in keys:
            self.failures.pop(key, None)
            if key in self._opening:
                self._opening.pop(key).cancel()
            if key in self._connections:
                self._connections.pop(key).close()

    async def close(self) -> None:
        """Close all connections, and wait until their sockets are closed."""
        opening = list(self._opening.values())
        self.drop(self.known())
        await asyncio.gather(*opening, return_exceptions=True)
        await asyncio.sleep(0)  # let the transports call connection_lost
