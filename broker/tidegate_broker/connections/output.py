"""Buffers the packets for each connection and writes them once per turn.

A packet that confirms a change of state, such as SUBACK, is held back until the change is on disk. Later packets wait
with it, except that they overtake the acknowledgements of messages. So a slow disk does not hold up deliveries.
PINGRESP waits only for CONNACK, so that a client does not give up its connection.
"""

from collections import deque
from collections.abc import Callable
from typing import Protocol

from tidegate_broker.context import Context
from tidegate_broker.storage.host import Host
from tidegate_wire.mqtt.packets import ProtocolVersion
from tidegate_wire.mqtt.primitives import PACKET_BYTES_MAX


class Link(Protocol):
    """The socket of a connection. No method raises: the listener reports a broken socket with `connection_lost`."""

    def write(self, data: bytes) -> None:
        """Send the bytes as soon as the socket takes them."""

    def close(self) -> None:
        """Close, once everything is sent."""

    def close_for_writing(self) -> None:
        """Close the sending direction once everything is sent, and keep reading."""

    def abort(self) -> None:
        """Close now."""

    def pause_reading(self) -> None:
        """Leave incoming bytes in the kernel's buffer."""

    def resume_reading(self) -> None:
        """Read again."""


class Output:
    """The outgoing packets of one connection. Those of `send` stay in order, and so do those of `acknowledge`.

    `on_release(now_s)` is called when packets have stopped waiting.
    """

    def __init__(self, context: Context, outputs: Outputs, link: Link, on_release: Callable[[float], None]) -> None:
        self.version = ProtocolVersion.V311
        self.send_window = context.limits.inflight_max
        """QoS 1 and 2 messages that may be unacknowledged: the client's Receive Maximum, or our own limit."""
        self.packet_bytes_max = PACKET_BYTES_MAX
        """The client's Maximum Packet Size."""
        self.writable = True
        """Whether more may be sent. It is False if the socket is full or too much waits for the journal."""
        self.gathered_bytes = 0
        self._limits, self._stats, self._journal = context.limits, context.stats, context.journal
        self._outputs = outputs
        self._link = link
        self._on_release = on_release
        self._is_socket_full = self._has_begun = False
        self._gathered: list[bytes] = []
        self._held: deque[tuple[int, list[bytes]]] = deque()
        """The packets that wait for the journal, with the number of the page that they wait for."""
        self._held_acks: deque[tuple[int, list[bytes]]] = deque()
        """The same for acknowledgements."""
        self._held_bytes = 0

    @property
    def is_held(self) -> bool:
        """Whether anything waits for the journal."""
        return bool(self._held or self._held_acks)

    @property
    def waiting_bytes(self) -> int:
        """The bytes that were passed to `send` and are not written to the socket yet."""
        return self.gathered_bytes + self._held_bytes

    def send(self, data: bytes) -> None:
        """Buffer packets until the end of the turn."""
        if self._held:
            self._held[-1][1].append(data)
            self._held_bytes += len(data)
            self._update()
        else:
            self._gather(data)

    def send_ahead(self, data: bytes) -> None:
        """Send a packet before those that are held back, unless CONNACK is among them."""
        (self._gather if self._has_begun else self.send)(data)

    def _gather(self, data: bytes) -> None:
        if not self._gathered:
            self._has_begun = True
            self._outputs.unflushed.append(self)
        self._gathered.append(data)
        self.gathered_bytes += len(data)

    def acknowledge(self, data: bytes) -> None:
        """Send packets after the acknowledgements that are held back."""
        if self._held_acks:
            self._held_acks[-1][1].append(data)
            self._held_bytes += len(data)
            self._update()
        else:
            self.send(data)

    def hold_acks(self) -> bool:
        """Hold back further acknowledgements until the latest change is on disk. Return whether it needs a commit."""
        journal = self._journal
        needs_commit = self._hold(self._held_acks, journal.last_written)
        journal.is_confirmed |= needs_commit
        return needs_commit

    def wait_for_journal(self, page: int | None = None) -> None:
        """Hold back further packets until a page is on disk. The default is the page with the latest change."""
        journal = self._journal
        journal.is_awaited |= self._hold(self._held, journal.last_written if page is None else page)

    def _hold(self, held: deque[tuple[int, list[bytes]]], page: int) -> bool:
        """Return whether the packets begin to wait for a page that the host has not been given yet."""
        if page <= (held[-1][0] if held else self._journal.kept) or not self._outputs.host.can_keep:
            return False
        held.append((page, []))
        self._outputs.waiting.add(self)
        return page == self._journal.page

    def release(self, page: int, now_s: float) -> None:
        """Send the packets that waited for this page or an earlier one."""
        held, self._held = self._held, deque()
        self._send_held(held, page)
        self._held = held
        self._send_held(self._held_acks, page)
        self._update()
        if not self.is_held:
            self._outputs.waiting.discard(self)
        self._on_release(now_s)

    def _send_held(self, held: deque[tuple[int, list[bytes]]], page: int) -> None:
        while held and held[0][0] <= page:
            data = b"".join(held.popleft()[1])
            self._held_bytes -= len(data)
            self.send(data)

    def discard(self) -> None:
        """Drop the waiting packets, because the socket has closed."""
        self._held.clear()
        self._held_acks.clear()
        self._outputs.waiting.discard(self)

    def set_socket_full(self, *, is_full: bool) -> None:
        """Record whether the socket has too many unsent bytes."""
        self._is_socket_full = is_full
        self._update()

    def flush(self) -> None:
        """Write the buffered packets to the socket."""
        if self._gathered:
            data = b"".join(self._gathered)
            self._gathered.clear()
            self.gathered_bytes = 0
            self._stats.bytes_sent += len(data)
            self._link.write(data)

    def _update(self) -> None:
        self.writable = not self._is_socket_full and self._held_bytes <= self._limits.outbound_bytes_max


class Outputs:
    """Tracks which connections have packets to write, and which wait for the disk."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self.unflushed: list[Output] = []
        self.waiting: set[Output] = set()

    def release(self, page: int, now_s: float) -> None:
        """Send the packets that waited for this page of the journal or an earlier one."""
        for output in list(self.waiting):
            output.release(page, now_s)
