"""What goes out on one connection: gathered for a turn, written once, and held back where it promises the disk."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol

from tidegate_wire.mqtt.packets import ProtocolVersion
from tidegate_wire.mqtt.primitives import PACKET_BYTES_MAX

if TYPE_CHECKING:
    from tidegate_broker.connections.server import Server


class Link(Protocol):
    """The socket of a connection. None of its methods raises: a broken socket is told with `connection_lost`."""

    def write(self, data: bytes) -> None:
        """Send, as soon as the socket takes it."""

    def close(self) -> None:
        """Close, once everything is sent."""

    def close_for_writing(self) -> None:
        """Say that nothing more comes, once everything is sent, and read on."""

    def abort(self) -> None:
        """Close now."""

    def pause_reading(self) -> None:
        """Leave what comes in the kernel's buffer."""

    def resume_reading(self) -> None:
        """Read again."""


class Output:
    """Packets leave in the order in which they were sent, whether they had to wait or not. `on_release(now_s)` is
    told when some have stopped waiting.
    """

    def __init__(self, server: Server, link: Link, on_release: Callable[[float], None]) -> None:
        self.version = ProtocolVersion.V311
        self.send_window = server.limits.inflight_max
        """QoS 1 and 2 messages that may be unacknowledged: the client's Receive Maximum, or our own limit."""
        self.packet_bytes_max = PACKET_BYTES_MAX
        """The client's Maximum Packet Size."""
        self.writable = True
        """Whether more may be sent: the socket takes it, and not too much waits for the journal."""
        self.gathered_bytes = 0
        self._server = server
        self._link = link
        self._on_release = on_release
        self._is_socket_full = False
        self._gathered: list[bytes] = []
        self._held: deque[tuple[int, list[bytes]]] = deque()
        """Behind the number of the journal's page that they wait for."""
        self._held_bytes = 0

    @property
    def is_held(self) -> bool:
        """Whether anything waits for the journal."""
        return bool(self._held)

    @property
    def waiting_bytes(self) -> int:
        """What was sent and is not written yet."""
        return self.gathered_bytes + self._held_bytes

    def send(self, data: bytes) -> None:
        """Write when the turn ends, with all else of this turn."""
        if self._held:
            self._held[-1][1].append(data)
            self._held_bytes += len(data)
            self._update()
            return
        if not self._gathered:
            self._server.unflushed.append(self)
        self._gathered.append(data)
        self.gathered_bytes += len(data)

    def wait_for_journal(self, page: int | None = None) -> None:
        """What is sent from now on waits until a page is on disk; without one named, all that was written so far."""
        server = self._server
        journal = server.journal
        page = journal.last_written if page is None else page
        if page > (self._held[-1][0] if self._held else journal.kept) and server.host.can_keep:
            self._held.append((page, []))
            journal.is_awaited |= page == journal.page
            server.waiting.add(self)

    def release(self, page: int, now_s: float) -> None:
        """Let go what waited for this page or an earlier one."""
        held, self._held = self._held, deque()
        while held and held[0][0] <= page:
            data = b"".join(held.popleft()[1])
            self._held_bytes -= len(data)
            self.send(data)
        self._held = held
        self._update()
        if not held:
            self._server.waiting.discard(self)
        self._on_release(now_s)

    def discard(self) -> None:
        """The socket is gone, and what waits goes nowhere."""
        self._held.clear()
        self._server.waiting.discard(self)

    def set_socket_full(self, *, is_full: bool) -> None:
        """The socket holds more than it should, or has taken it."""
        self._is_socket_full = is_full
        self._update()

    def flush(self) -> None:
        """Write what was gathered."""
        if self._gathered:
            data = b"".join(self._gathered)
            self._gathered.clear()
            self.gathered_bytes = 0
            self._server.stats.bytes_sent += len(data)
            self._link.write(data)

    def _update(self) -> None:
        self.writable = not self._is_socket_full and self._held_bytes <= self._server.limits.outbound_bytes_max
