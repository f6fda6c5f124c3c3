"""One client connection: frames in, answers out in the same order.

Bytes land in a buffer that all connections share, and are cut into frames there; a frame that goes on beyond it is read
straight into a buffer of its own. Produce requests are begun as they arrive, so that one sync commits many of them;
everything else is done by one task a connection, one request after the other, as Kafka does. That task also writes the
answers. Reading stops while too much is in flight, on this connection or in all.
"""

from __future__ import annotations

import asyncio
import os
import struct
from collections import deque
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple, cast

import structlog

from tidegate_core.cluster.replication.transport.messages import PEER_API
from tidegate_core.errors import CutOff
from tidegate_core.front.access.logins import LoginExchange
from tidegate_core.front.handlers.produce import ProduceInFlight, begin_produce
from tidegate_core.protocol.produce import is_produce
from tidegate_core.protocol.versions import Api
from tidegate_runtime.tls.identity import peer_name, peer_role
from tidegate_wire.kafka.messages import MessageError, decode_request_header

if TYPE_CHECKING:
    from tidegate_core.front.access.rights import Rights
    from tidegate_core.front.context import ConnectionContext
    from tidegate_core.front.node import Node
    from tidegate_core.settings import Listener

_LENGTH: Final = struct.Struct(">i")
_API_KEY: Final = struct.Struct(">h")
LENGTH_BYTES: Final = _LENGTH.size
FRAME_BYTES_FIRST: Final = 64 * 1024
"""What is set aside for a frame before its bytes come; it doubles as they do, so that a length alone costs little.
A connection that has sent a large frame gets as much for the next, which saves copying it from buffer to buffer."""

PASSAGE_S: Final = 1.0
"""How long a request is read on although there is no room, before the one nearest to its end is chosen anew: enough for
a megabyte over a slow link, and not long for those who wait."""

WRITE_BYTES_HIGH: Final = 128 * 1024
"""What asyncio may hold of an answer, beyond what the kernel does, before the connection's task waits: little, as it
may be held for every connection, and enough to keep a socket busy."""

WRITE_PIECE_BYTES: Final = 512 * 1024
"""Given to asyncio at once: it copies what the socket does not take."""

JOINED_BYTES_MAX: Final = 64 * 1024
"""Answers up to here go to the socket in one piece; joining larger ones costs more than the system calls it saves."""

ACLS_WAIT_S: Final = 5.0
"""How long a client waits for a node that has just started and reads the metadata; then it may ask another one."""

LOGIN_BYTES_MAX: Final = 16 * 1024
"""The largest request of a client that has yet to log in."""

REFUSAL_DELAY_S: Final = 0.1
"""Before a failed login is answered, as in Kafka, and again before its connection is closed."""

_log = structlog.get_logger()


class _Request(NamedTuple):
    """A request that waits for its turn."""

    size_bytes: int
    frame: memoryview
    received_s: float
    """When it was there (loop's clock)."""


class _TurnedAway(Exception):  # noqa: N818  # it never leaves this file
    """There is no room for a connection that has just shown whose it is, or its login failed."""


class Connection(asyncio.BufferedProtocol):
    """Owned by the server. `progress_at` is when the peer last did something for it (loop's clock)."""

    def __init__(self, context: ConnectionContext[Connection], listener: Listener) -> None:
        self._context = context
        self._listener = listener
        self._must_log_in = listener.has_login
        """Until it has, a connection stays a stranger, and is told nothing but the versions."""
        self._login: LoginExchange | None = None
        self.user: str | None = None
        """Who logged in."""
        self._settings = context.settings
        self._loop = asyncio.get_running_loop()
        self._transport = cast("asyncio.Transport", None)
        self._host = ""
        self._principal: str | None = None
        """Whose ACLs count; None: the client may do everything."""
        self._rights: Rights | None = None
        """Of the principal, once the node knows the ACLs."""
        self._queue: deque[_Request | ProduceInFlight] = deque()
        self._queued_bytes = 0
        self._unstarted = 0
        """Requests in the queue that are not Produce requests begun already."""
        self._rest = bytearray()
        """Bytes that were read and are not cut into frames yet."""
        self._frame: bytearray | None = None
        self._frame_bytes = 0
        self._filled = 0
        self._held_bytes = 0
        """Of requests that are not answered."""
        self._is_reading = True
        self._is_admitted = False
        self._is_node = False
        """Another node of the cluster: it is read on although clients take all memory, since what they wait for is
        often that a follower's next fetch says what it has."""
        self._passage: asyncio.TimerHandle | None = None
        """Set while the request on its way is read although there is no room for it."""
        self._has_work = asyncio.Event()
        self._can_write = asyncio.Event()
        self._can_write.set()
        self._worker: asyncio.Task[None] | None = None
        self.progress_at = self._opened_at = self._loop.time()
        self._unsent_bytes = 0

    # Called by the loop.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Accept; whether it may stay shows with its first request."""
        self._transport = cast("asyncio.Transport", transport)
        peer = transport.get_extra_info("peername")
        self._host = str(peer[0]) if peer else ""
        self._principal = self._context.principal_of(self._listener, peer_name(transport), peer_role(transport))
        self._context.watchdog.hold(self, transport.get_extra_info("socket"))
        self._context.meet(self)
        self._transport.set_write_buffer_limits(high=WRITE_BYTES_HIGH)
        self._worker = self._loop.create_task(self._work(), name=f"kafka {self._host}")

    def connection_lost(self, _error: Exception | None) -> None:
        """Forget everything that waits; what Produce wrote stays written."""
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
        """Where the next bytes go: into the frame that is on its way, or into the shared buffer."""
        if self._frame is not None:
            return memoryview(self._frame)[self._filled :]
        return self._context.landing

    def buffer_updated(self, size_bytes: int) -> None:
        """Bytes came."""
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
        except _TurnedAway:
            self._transport.abort()
            return
        if self._is_reading and self._must_pause():
            self._pause()

    def pause_writing(self) -> None:
        """The peer does not take its answers."""
        self._can_write.clear()

    def resume_writing(self) -> None:
        """It does again."""
        self._can_write.set()

    # Frames.

    def _cut(self, data: memoryview) -> int:
        """Begin the requests of whole frames in `data`; returns how many of its bytes are done with."""
        position, end = 0, len(data)
        request_bytes_max = LOGIN_BYTES_MAX if self._must_log_in else self._settings.request_bytes_max
        while end - position >= LENGTH_BYTES and not self._has_enough():
            (length,) = _LENGTH.unpack_from(data, position)
            if not 0 < length <= request_bytes_max:
                raise MessageError(f"a request of {length} bytes; at most {request_bytes_max} are taken")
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
        """The frame is whole, or will never be."""
        self._frame = None
        self._context.half_read.give_back(len(frame))
        if self._passage is not None:
            self._passage.cancel()
            self._end_passage()

    def _hold(self, size_bytes: int) -> None:
        self._held_bytes += size_bytes
        self._context.requests.take(size_bytes)

    def _release(self, size_bytes: int) -> None:
        if self._held_bytes:  # else the connection is lost, and everything was given back
            self._held_bytes -= size_bytes
            self._context.requests.give_back(size_bytes)

    # Requests.

    def _take(self, frame: memoryview) -> None:
        if not self._is_admitted and not self._must_log_in:
            is_node = self._principal is None and not self._listener.name and _is_of_node(frame)
            if not self._context.admit(self, is_node=is_node):
                raise _TurnedAway
            self._is_admitted = True
        request: _Request | ProduceInFlight
        node = self._context.node
        knows_rights = not self._must_log_in and (self._principal is None or self._rights is not None)
        if not self._unstarted and node is not None and knows_rights and is_produce(frame):
            request = begin_produce(node, frame, self.progress_at, self._rights)
            if not request.is_answered:
                self._release(request.size_bytes)
                self._count_unanswered(request)
                return
        else:
            self._unstarted += 1
            request = _Request(len(frame), frame, self.progress_at)
        self._queued_bytes += request.size_bytes
        if not self._queue:
            self._has_work.set()
        self._queue.append(request)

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
        except (CutOff, _TurnedAway):  # said by whoever noticed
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
                        break  # first send what is there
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
        if header.api_key == PEER_API:  # neither waits for room: the cluster would stop for a client that does not read
            if self._listener.name:
                raise MessageError(f"nodes are heard at listen, not at listener {self._listener.name}: check voters")
            if self._principal is not None:
                return self._context.peers.refuse(header, self._principal)
            buffers = await self._context.peers.answer(header, frame)
            self._is_node = True
            return buffers
        dispatcher = await asyncio.shield(self._context.dispatcher)
        assert self._context.node is not None
        if self._principal is not None and self._rights is None:
            self._rights = (await self._node_in_line()).rights_of(self._principal, self._host)
        if is_produce(frame):
            produce = begin_produce(self._context.node, frame, request.received_s, self._rights)
            if not produce.is_answered:
                self._count_unanswered(produce)
                return []
            await produce.committed()
            self._count_produced((produce,))
            return [produce.encode()]
        await self._context.answers.room()
        buffers = await dispatcher.answer(header, frame, self._host, self._rights, self._listener.name)
        seconds = self._loop.time() - request.received_s
        self._context.node.stats.of(header.api_key).answered(seconds, request.size_bytes, sum(map(len, buffers)))
        return buffers

    async def _log_in(self, frame: memoryview) -> Sequence[bytes | memoryview]:
        context, login = self._context, self._login
        if login is None:
            header, dispatcher = decode_request_header(frame), await asyncio.shield(context.dispatcher)
            if header.api_key == Api.API_VERSIONS:
                return await dispatcher.answer(header, frame, self._host, None)
            users, nonce = (await self._node_in_line()).image.users, os.urandom(18).hex().encode()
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
            raise _TurnedAway
        if login.user is not None:
            if not context.admit(self, is_node=False):
                raise _TurnedAway
            self.user, self._principal = login.user, context.principal_of(self._listener, login.user)
            self._must_log_in, self._is_admitted = False, True
        return [answer]

    async def _node_in_line(self) -> Node:
        """With all users and ACLs: a node that has just started might refuse what it does not know to be allowed."""
        node = self._context.node
        assert node is not None
        try:
            async with asyncio.timeout(ACLS_WAIT_S):
                await node.in_line()
        except TimeoutError:
            raise CutOff(f"node {node.node_id} does not know the ACLs yet") from None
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
        if produce.error_code:  # the client learns of it in the only way it can, as with Kafka
            raise MessageError("records sent without asking for an answer were refused")

    async def _send(self, buffers: list[bytes | memoryview]) -> None:
        """Write an answer; returns when the peer took so much of it that there is room for the next."""
        if self._transport.is_closing():  # asyncio would log a warning for each request that the client left behind
            return
        size_bytes = sum(map(len, buffers))
        if size_bytes <= JOINED_BYTES_MAX and self._can_write.is_set():
            self._transport.write(b"".join(buffers))  # from Python 3.12, writelines spins on an empty last buffer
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
        """Read on in the middle of a request; says whether there is one."""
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
        """Cut what was read already into requests, then read on, if there is room."""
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
        """Whether the peer stopped in its login or a request, does not take its answers, or is idle for too long."""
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


def _is_of_node(frame: memoryview) -> bool:
    return len(frame) >= _API_KEY.size and _API_KEY.unpack_from(frame)[0] == PEER_API
