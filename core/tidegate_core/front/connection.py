"""Serves one client connection: reads request frames and writes the responses in the same order.

Bytes are read into a buffer that all connections share, and are split into frames there. A frame that extends beyond
that buffer is read directly into its own. Produce requests start as they arrive, so that one sync commits many of them.
One task per connection handles all other requests in order, as Kafka does, and writes the responses. For backpressure,
reading pauses while too much is in flight on this connection or on the node.
"""

import asyncio
import os
import struct
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple, cast

import structlog

from tidegate_core.cluster.replication.transport.messages import PEER_API
from tidegate_core.errors import NodeIsolated
from tidegate_core.front.access.logins import LoginExchange
from tidegate_core.front.handlers.produce import ProduceInFlight, begin_produce
from tidegate_core.protocol.produce import is_produce
from tidegate_core.protocol.versions import Api
from tidegate_runtime.tasks import spawn_for_client
from tidegate_runtime.tls.identity import peer_name, peer_role
from tidegate_wire.kafka.messages import MessageError, decode_request_header
lazy from tidegate_core.front.access.rights import Rights
lazy from tidegate_core.front.context import ConnectionContext
lazy from tidegate_core.front.node import Node
lazy from tidegate_core.settings import Listener

_LENGTH: Final = struct.Struct(">i")
_API_KEY: Final = struct.Struct(">h")
LENGTH_BYTES: Final = _LENGTH.size
FRAME_BYTES_FIRST: Final = 64 * 1024
"""The initial buffer size for a frame.

It doubles as bytes arrive, so that a large length prefix alone costs little. A connection that has sent a large frame
gets a large buffer for the next one, which saves copying.
"""

PASSAGE_S: Final = 1.0
"""How long one partial request may exceed the memory budget before the one nearest to completion is chosen again.

It is enough for a megabyte over a slow link, and short for the requests that wait.
"""

WRITE_BYTES_HIGH: Final = 128 * 1024
"""How much of a response asyncio may buffer before the connection's task waits.

It is small because every connection may hold that much, yet enough to keep a socket busy.
"""

WRITE_PIECE_BYTES: Final = 512 * 1024
"""The most bytes passed to asyncio at once, because it copies whatever the socket does not accept."""

JOINED_BYTES_MAX: Final = 64 * 1024
"""Responses up to this size are joined into one write. Joining larger ones costs more than the system calls saved."""

METADATA_WAIT_S: Final = 5.0
"""How long a client waits for a starting node to load the metadata. It is then disconnected, to try another node."""

LOGIN_BYTES_MAX: Final = 16 * 1024
"""The largest request of a client that has yet to log in."""

REFUSAL_DELAY_S: Final = 0.1
"""The delay before a failed login is answered, as in Kafka, and again before the connection is closed."""

_log = structlog.get_logger()


class _Request(NamedTuple):
    """A request that waits for its turn."""

    size_bytes: int
    frame: memoryview
    received_s: float
    """When it was received, on the event loop's clock."""


class _ConnectionRejected(Exception):  # noqa: N818  # it never leaves this file
    """The connection must be closed because the connection limit is reached or its login failed."""


class Connection(asyncio.BufferedProtocol):
    """One connection of the server. `progress_at` is the event loop time of the peer's last activity."""

    def __init__(self, context: ConnectionContext[Connection], listener: Listener) -> None:
        self._context = context
        self._listener = listener
        self._must_log_in = listener.has_login
        """Until it logs in, a client is not admitted and can only ask for the API versions."""
        self._login: LoginExchange | None = None
        self.user: str | None = None
        """Who logged in."""
        self._settings = context.settings
        self._loop = asyncio.get_running_loop()
        self._transport = cast("asyncio.Transport", None)
        self._host = ""
        self._principal: str | None = None
        """The principal to which ACLs apply, or None if the client may do everything."""
        self._rights: Rights | None = None
        """The principal's permissions, set once the node has loaded the ACLs."""
        self._is_served = False
        """Whether the client has logged in if it must, and the node has the metadata."""
        self._queue: deque[_Request | ProduceInFlight] = deque()
        self._queued_bytes = 0
        self._unstarted = 0
        """The number of queued requests, not counting Produce requests that have already started."""
        self._rest = bytearray()
        """Bytes that were read but not yet split into frames."""
        self._frame: bytearray | None = None
        self._frame_bytes = 0
        self._filled = 0
        self._held_bytes = 0
        """The size of the unanswered requests."""
        self._is_reading = True
        self._is_admitted = False
        self._is_node = False
        """Whether the peer is another core node.

        Nodes are read even when clients have filled the memory budget, because those clients are often waiting for a
        follower's next fetch.
        """
        self._passage: asyncio.TimerHandle | None = None
        """Set while the partial request is allowed to exceed the memory budget."""
        self._hurry: asyncio.Future[None] = self._loop.create_future()
        """Done while a Metadata request is queued, so that no Fetch before it waits for records.

        A consumer that lists the streams delivers no event from any node until it has the response.
        """
        self._has_work = asyncio.Event()
        self._can_write = asyncio.Event()
        self._can_write.set()
        self._worker: asyncio.Task[None] | None = None
        self.progress_at = self._opened_at = self._loop.time()
        self._unsent_bytes = 0

    # Called by the loop.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Accept the connection. Whether it is admitted is decided at its first request."""
        self._transport = cast("asyncio.Transport", transport)
        peer = transport.get_extra_info("peername")
        self._host = str(peer[0]) if peer else ""
        self._principal = self._context.principal_of(self._listener, peer_name(transport), peer_role(transport))
        self._context.watchdog.hold(self, transport.get_extra_info("socket"))
        self._context.meet(self)
        self._transport.set_write_buffer_limits(high=WRITE_BYTES_HIGH)
        self._worker = spawn_for_client(self._work(), on_failure=self._transport.abort, name=f"kafka {self._host}")

    def connection_lost(self, _error: Exception | None) -> None:
        """Drop all waiting requests. Records that Produce has appended stay in the log."""
        self._context.dismiss(self)
        if self._worker is not None:
            self._worker.cancel()
        self._queue.clear()
        self._is_reading = False
        if self._frame is not None:
            self._end_frame(self._frame)
        held_bytes, self._held_bytes = self._held_bytes, 0
        self._context.requests.give_back(held_bytes)

    def get_buffer(self, _size_hint: int) -> memoryview:
        """Return the buffer for the next read: the partial frame's, or the shared one."""
        if self._frame is not None:
            return memoryview(self._frame)[self._filled :]
        return self._context.landing

    def buffer_updated(self, size_bytes: int) -> None:
        """Handle newly received bytes."""
        self.progress_at = self._loop.time()
        try:
            if self._frame is not None:
                self._filled += size_bytes
                self._fill_frame(self._frame)
            elif self._rest:
                self._rest += self._context.landing[:size_bytes]
                self._take_rest()
            else:
                landed = self._context.landing[:size_bytes]
                taken = self._cut(landed)
                if taken < size_bytes:
                    self._rest += landed[taken:]
        except MessageError as error:
            self._refuse(error)
            return
        except _ConnectionRejected:
            self._transport.abort()
            return
        if self._is_reading and self._must_pause():
            self._pause()

    def pause_writing(self) -> None:
        """Stop writing, because the peer is not reading its responses."""
        self._can_write.clear()

    def resume_writing(self) -> None:
        """Resume writing."""
        self._can_write.set()

    # Frames.

    def _cut(self, data: memoryview) -> int:
        """Start the request of each complete frame in `data`, and return the number of bytes consumed."""
        position, end = 0, len(data)
        request_bytes_max = LOGIN_BYTES_MAX if self._must_log_in else self._settings.request_bytes_max
        while end - position >= LENGTH_BYTES and not self._has_enough():
            (length,) = _LENGTH.unpack_from(data, position)
            if not 0 < length <= request_bytes_max:
                raise MessageError(
                    f"a request of {length} bytes is outside the limit of 1 to {request_bytes_max} bytes"
                )
            start = position + LENGTH_BYTES
            if start + length > end:
                self._begin_frame(length, data[start:])
                return end
            self._hold(length)
            self._take(memoryview(bytearray(data[start : start + length])))
            position = start + length
        return position

    def _take_rest(self) -> None:
        rest, self._rest = self._rest, bytearray()
        taken = self._cut(memoryview(rest))
        self._rest = rest[taken:]

    def _begin_frame(self, length: int, first: memoryview) -> None:
        earned = 0 if self._context.half_read.is_full else self._frame_bytes
        size = min(length, max(FRAME_BYTES_FIRST, 2 * len(first), 2 * earned))
        self._frame = bytearray(size)
        self._frame[: len(first)] = first
        self._frame_bytes = length
        self._filled = len(first)
        self._context.half_read.take(size)

    def _fill_frame(self, frame: bytearray) -> None:
        if self._filled == self._frame_bytes:
            self._end_frame(frame)
            self._hold(len(frame))
            self._take(memoryview(frame))
        elif self._filled == len(frame):
            grown = bytearray(min(self._frame_bytes, 2 * len(frame)))
            grown[: len(frame)] = frame
            self._context.half_read.take(len(grown) - len(frame))
            self._frame = grown

    def _end_frame(self, frame: bytearray) -> None:
        """Release the partial frame, which is now complete or abandoned."""
        self._frame = None
        self._context.half_read.give_back(len(frame))
        if self._passage is not None:
            self._passage.cancel()
            self._end_passage()

    def _hold(self, size_bytes: int) -> None:
        self._held_bytes += size_bytes
        self._context.requests.take(size_bytes)

    def _release(self, size_bytes: int) -> None:
        if self._held_bytes:  # otherwise the connection is lost, and its memory was already released
            self._held_bytes -= size_bytes
            self._context.requests.give_back(size_bytes)

    # Requests.

    def _take(self, frame: memoryview) -> None:
        if not self._is_admitted and not self._must_log_in:
            is_node = self._principal is None and not self._listener.name and _is_api(frame, PEER_API)
            if not self._context.admit(self, is_node=is_node):
                raise _ConnectionRejected
            self._is_admitted = True
        request: _Request | ProduceInFlight
        if not self._unstarted and (produce := self._start_produce(frame, self.progress_at)) is not None:
            if not produce.is_answered:
                return
            request = produce
        else:
            self._unstarted += 1
            request = _Request(len(frame), frame, self.progress_at)
            if _is_api(frame, Api.METADATA) and not self._hurry.done():
                self._hurry.set_result(None)
        self._queued_bytes += request.size_bytes
        if not self._queue:
            self._has_work.set()
        self._queue.append(request)

    def _start_produce(self, frame: memoryview, received_s: float) -> ProduceInFlight | None:
        """Append the records of a Produce request. Return None for another request, or if this one must wait."""
        node = self._context.node
        if node is None or not self._is_served or not is_produce(frame):
            return None
        produce = begin_produce(node, frame, received_s, self._rights)
        if not produce.is_answered:
            self._release(produce.size_bytes)
            self._count_unanswered(produce)
        return produce

    def _start_waiting_produces(self) -> None:
        """Start the Produce requests that have waited for another request, so that they share a sync."""
        started: list[ProduceInFlight] = []
        while self._is_admitted and self._queue and isinstance(request := self._queue[0], _Request):
            if (produce := self._start_produce(request.frame, request.received_s)) is None:
                break
            self._queue.popleft()
            self._unstarted -= 1
            if produce.is_answered:
                started.append(produce)
            else:
                self._queued_bytes -= request.size_bytes
        self._queue.extendleft(reversed(started))

    async def _work(self) -> None:
        """Answer requests, one after the other."""
        try:
            while True:
                while not self._queue:
                    self._has_work.clear()
                    await self._has_work.wait()
                await self._answer_next()
        except MessageError as error:
            self._refuse(error)
        except NodeIsolated, _ConnectionRejected:  # the cause has already been logged
            self._transport.abort()
        except Exception:
            _log.exception("connection_failed", host=self._host)
            self._transport.abort()

    async def _answer_next(self) -> None:
        out: list[bytes | memoryview] = []
        produced: list[ProduceInFlight] = []
        released = 0
        while self._queue:
            request = self._queue[0]
            if isinstance(request, ProduceInFlight):
                if not request.is_committed:
                    if out:
                        break  # send the finished responses first
                    await request.committed()
                out.append(request.encode())
                produced.append(request)
            else:
                if out:
                    break
                out += await self._answer(request)
                self._unstarted -= 1
            self._queue.popleft()
            self._queued_bytes -= request.size_bytes
            released += request.size_bytes
            if not isinstance(request, ProduceInFlight):
                self._start_waiting_produces()
        if produced:
            self._count_produced(produced)
        if out:
            await self._send(out)
        self._release(released)
        self._resume()

    async def _answer(self, request: _Request) -> Sequence[bytes | memoryview]:
        frame = request.frame
        if self._must_log_in:
            return await self._log_in(frame)
        header = decode_request_header(frame)
        # peer requests bypass the memory budget, or a client that does not read could stall the cluster
        if header.api_key == PEER_API:
            if self._listener.name:
                raise MessageError(
                    f"a node connected to listener {self._listener.name}, but nodes must use the listen address: "
                    "check voters"
                )
            if self._principal is not None:
                return self._context.peers.refuse(header, self._principal)
            buffers = await self._context.peers.answer(header, frame)
            self._is_node = True
            return buffers
        dispatcher = await asyncio.shield(self._context.dispatcher)
        assert self._context.node is not None
        if not self._is_served:
            node = await self._node_with_metadata()
            self._rights = None if self._principal is None else node.rights_of(self._principal, self._host)
            self._is_served = True
        if is_produce(frame):
            produce = begin_produce(self._context.node, frame, request.received_s, self._rights)
            if not produce.is_answered:
                self._count_unanswered(produce)
                return []
            await produce.committed()
            self._count_produced((produce,))
            return [produce.encode()]
        await self._context.answers.room()
        if header.api_key == Api.METADATA:
            self._hurry = self._loop.create_future()
        buffers = await dispatcher.answer(
            header, frame, self._host, self._rights, self._listener.name, hurry=self._hurry
        )
        seconds = self._loop.time() - request.received_s
        self._context.node.stats.of(header.api_key).answered(seconds, request.size_bytes, sum(map(len, buffers)))
        return buffers

    async def _log_in(self, frame: memoryview) -> Sequence[bytes | memoryview]:
        context, login = self._context, self._login
        if login is None:
            header, dispatcher = decode_request_header(frame), await asyncio.shield(context.dispatcher)
            if header.api_key == Api.API_VERSIONS:
                return await dispatcher.answer(header, frame, self._host, None)
            users, nonce = (await self._node_with_metadata()).image.users, os.urandom(18).hex().encode()
            login = self._login = LoginExchange(users, nonce=nonce, decoy_key=context.decoy_key)
        if login.mechanism == "PLAIN":
            async with context.checking_password:
                answer = await asyncio.to_thread(login.answer, frame)
        else:
            answer = login.answer(frame)
        if login.refusal:
            context.refused(self._host, login.refusal)
            await asyncio.sleep(REFUSAL_DELAY_S)
            self._transport.write(answer)
            await asyncio.sleep(REFUSAL_DELAY_S)
            raise _ConnectionRejected
        if login.user is not None:
            if not context.admit(self, is_node=False):
                raise _ConnectionRejected
            self.user, self._principal = login.user, context.principal_of(self._listener, login.user)
            self._must_log_in, self._is_admitted = False, True
        return [answer]

    async def _node_with_metadata(self) -> Node:
        """Wait until the node knows all topics, users and ACLs, so that it does not deny one that exists."""
        node = self._context.node
        assert node is not None
        try:
            async with asyncio.timeout(METADATA_WAIT_S):
                await node.metadata_caught_up()
        except TimeoutError:
            raise NodeIsolated(f"node {node.node_id} does not have the metadata yet") from None
        return node

    def _count_produced(self, produced: Iterable[ProduceInFlight]) -> None:
        assert self._context.node is not None
        stats = self._context.node.stats
        now_s, api = self._loop.time(), stats.of(Api.PRODUCE)
        observe = api.seconds.observe
        for produce in produced:
            observe(now_s - produce.received_s)
            api.request_bytes += produce.size_bytes
            if produce.error_code:
                stats.errors[Api.PRODUCE, produce.error_code] += 1

    def _count_unanswered(self, produce: ProduceInFlight) -> None:
        self._count_produced((produce,))
        if produce.error_code:  # with acks=0, closing the connection is the only way to report the error, as in Kafka
            raise MessageError("a Produce request with acks=0 was refused")

    async def _send(self, buffers: list[bytes | memoryview]) -> None:
        """Write a response, and return once the peer has read enough to leave room for the next."""
        if self._transport.is_closing():  # asyncio would log a warning for each request that the client left behind
            return
        size_bytes = sum(map(len, buffers))
        if size_bytes <= JOINED_BYTES_MAX and self._can_write.is_set():
            self._transport.write(b"".join(buffers))  # writelines spins on an empty last buffer
            return
        self._context.answers.take(size_bytes)
        try:
            for buffer in buffers:
                view = memoryview(buffer)
                for at in range(0, len(view), WRITE_PIECE_BYTES):
                    await self._can_write.wait()
                    if self._transport.is_closing():
                        return
                    self._transport.write(view[at : at + WRITE_PIECE_BYTES])
            await self._can_write.wait()
        finally:
            self._context.answers.give_back(size_bytes)

    def _refuse(self, error: MessageError) -> None:
        self._context.refused(self._host, str(error))
        self._transport.abort()

    # Flow control.

    def _has_enough(self) -> bool:
        settings = self._settings
        return len(self._queue) >= settings.requests_in_flight_max or self._queued_bytes > settings.connection_bytes_max

    def _must_pause(self) -> bool:
        if self._frame is not None:
            return not self._is_node and self._passage is None and self._context.half_read.is_full
        return self._has_enough() or (not self._is_node and self._context.requests.is_full)

    def _pause(self) -> None:
        self._is_reading = False
        self._transport.pause_reading()
        if self._frame is not None:
            self._context.half_read.when_room(self._frame_bytes - self._filled, self._resume_frame)
        elif not self._has_enough():
            self._context.requests.when_room(self._resume)

    def _resume_frame(self) -> bool:
        """Resume reading a partial request, and return whether there is one."""
        if self._frame is None or self._transport.is_closing():
            return False
        if self._context.half_read.is_full:
            self._passage = self._loop.call_later(PASSAGE_S, self._interrupt_passage)
        self._is_reading = True
        self._transport.resume_reading()
        return True

    def _interrupt_passage(self) -> None:
        self._pause()
        self._end_passage()

    def _end_passage(self) -> None:
        self._passage = None
        self._context.half_read.end_passage()

    def _resume(self) -> None:
        """Split the buffered bytes into requests, then resume reading if there is room."""
        if self._is_reading or self._frame is not None or self._transport.is_closing():
            return
        if self._rest and not self._has_enough():
            try:
                self._take_rest()
            except MessageError as error:
                self._refuse(error)
                return
        self._is_reading = True
        if self._must_pause():
            self._pause()
        else:
            self._transport.resume_reading()

    # Asked by the server.

    def is_stalled(self, now: float) -> bool:
        """Return whether the peer has stalled in a login, request or response, or has been idle for too long."""
        settings = self._settings
        if self._must_log_in:
            return now - self._opened_at > settings.connection_stall_s
        unsent = self._transport.get_write_buffer_size()
        if unsent != self._unsent_bytes:
            self._unsent_bytes = unsent
            self.progress_at = now
        silent_s = now - self.progress_at
        if unsent or self._frame is not None or (self._rest and not self._queue):
            return silent_s > settings.connection_stall_s
        return not self._queue and silent_s > settings.connection_idle_s

    def close(self) -> None:
        """Close without waiting for answers."""
        self._transport.abort()

    @property
    def host(self) -> str:
        """The peer's address."""
        return self._host

    @property
    def worker(self) -> asyncio.Task[None] | None:
        """The task that answers; ends soon after the connection is lost."""
        return self._worker


def _is_api(frame: memoryview, api_key: int) -> bool:
    return len(frame) >= _API_KEY.size and _API_KEY.unpack_from(frame)[0] == api_key
