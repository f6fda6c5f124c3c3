"""Simulates the uplink's network link with a TCP relay that can be disconnected."""

import asyncio
import contextlib
from collections.abc import Callable
from types import TracebackType
from typing import Final, Protocol, Self

from tidegate_runtime.address import Address

CHUNK_BYTES: Final = 65_536
SLOW_CHUNK_BYTES: Final = 1_024


class Tap(Protocol):
    """Observes the bytes that the relay forwards on one connection."""

    def sent(self, data: bytes) -> None:
        """Take bytes that went to the target."""

    def received(self, data: bytes) -> None:
        """Take bytes that came from the target."""


class Relay:
    """Forwards connections to `target`. During a simulated outage, it resets existing and new connections."""

    def __init__(self) -> None:
        self.make_tap: Callable[[], Tap] | None = None
        """Called for each new connection, if it is set."""
        self.up_bytes_per_s: int | None = None
        """The rate of each connection towards the target; None: no limit."""
        self._target: Address | None = None
        self._has_target = asyncio.Event()
        self._server: asyncio.Server | None = None
        self._cut = False
        self._flowing = asyncio.Event()
        self._flowing.set()
        self._writers: set[asyncio.StreamWriter] = set()
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def target(self) -> Address | None:
        """The address to which connections are forwarded. They wait until it is set."""
        return self._target

    @target.setter
    def target(self, address: Address) -> None:
        self._target = address
        self._has_target.set()

    @property
    def is_cut(self) -> bool:
        """Whether an outage is in progress."""
        return self._cut

    async def start(self, port: int = 0) -> Address:
        """Listen on `port` of 127.0.0.1, by default a free one; returns the address.

        Raises:
            OSError: the port is taken.
        """
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", port, limit=CHUNK_BYTES)
        return Address("127.0.0.1", self._server.sockets[0].getsockname()[1])

    def stall(self) -> None:
        """Stop forwarding what the target sends, without closing any connection, until the next `cut`."""
        self._flowing.clear()

    def cut(self) -> None:
        """Start an outage: reset every connection, losing the data in flight."""
        self._cut = True
        for writer in self._writers:
            writer.transport.abort()
        self._flowing.set()

    def mend(self) -> None:
        """End the outage."""
        self._cut = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.cut()
        if self._server is not None:
            self._server.close()
        self._has_target.set()
        if self._tasks:
            await asyncio.wait(self._tasks)  # their connections are gone, so they end by themselves

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        try:
            await self._pass_on(reader, writer)
        finally:
            self._tasks.discard(task)
            writer.transport.abort()

    async def _pass_on(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await self._has_target.wait()
        if self._cut or self._target is None:
            return
        try:
            up_reader, up_writer = await asyncio.open_connection(
                self._target.host, self._target.port, limit=CHUNK_BYTES
            )
        except OSError:
            return
        ends = {writer, up_writer}
        self._writers |= ends
        tap = None if self.make_tap is None else self.make_tap()
        sent, received = (None, None) if tap is None else (tap.sent, tap.received)
        try:
            async with asyncio.TaskGroup() as directions:
                directions.create_task(_copy(reader, up_writer, lambda: self.up_bytes_per_s, sent))
                directions.create_task(_copy(up_reader, writer, lambda: None, received, self._flowing))
        finally:
            self._writers -= ends
            up_writer.transport.abort()


async def _copy(
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
    rate: Callable[[], int | None],
    observe: Callable[[bytes], None] | None,
    flowing: asyncio.Event | None = None,
) -> None:
    """Copy one direction until it ends, and then close the other direction too."""
    with contextlib.suppress(OSError):
        while data := await reader.read(SLOW_CHUNK_BYTES if rate() else CHUNK_BYTES):
            if bytes_per_s := rate():
                await asyncio.sleep(len(data) / bytes_per_s)
            if flowing is not None:
                await flowing.wait()
            if writer.is_closing():
                break
            if observe is not None:
                observe(data)
            writer.write(data)
            await writer.drain()
    writer.transport.abort()
