"""Runs `DeflatedPackets` between an edge's socket and the bridge's broker."""

import asyncio
from collections.abc import Callable
from typing import Any, Final

import structlog

from tidegate_bridge.uplink.deflated_packets import DeflatedPackets
from tidegate_broker.listeners.layer import Layer
from tidegate_runtime.address import Address
from tidegate_wire.uplink.messages import UplinkMessageError

PUBACK_DELAY_S_MAX: Final = 0.2
"""How long a small batch's PUBACK waits to share a TCP segment with its ack. The headers are larger than both."""

_log = structlog.get_logger()


class DeflateLayer(Layer):
    """One connection. While the broker does not read it, nothing more is inflated."""

    def __init__(self, make: Callable[[], asyncio.BufferedProtocol], buffer: memoryview) -> None:
        super().__init__(make, buffer)
        self._loop = asyncio.get_running_loop()
        self._packets = DeflatedPackets()
        self._is_paused = False
        self._delayed = b""
        self._timer: asyncio.TimerHandle | None = None

    def buffer_updated(self, nbytes: int) -> None:
        """Pass the packets to the broker."""
        self._packets.receive(self._buffer[:nbytes])
        if not self._pass_packets():
            self._inside.buffer_updated(0)  # on a slow link, a part of a packet counts for the keep-alive

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        """Send whole packets."""
        packets, may_wait = self._packets.send(bytes(data))
        self._delayed += packets
        if not may_wait:
            self._flush()
        elif self._timer is None:
            self._timer = self._loop.call_later(PUBACK_DELAY_S_MAX, self._flush)

    def write_eof(self) -> None:
        """Send what is delayed, and close the sending direction."""
        self._flush()
        self._socket.write_eof()

    def close(self) -> None:
        """Send what is delayed, and close the socket."""
        self._flush()
        self._socket.close()

    def pause_reading(self) -> None:
        """Pass no more packets to the broker."""
        self._is_paused = True
        super().pause_reading()

    def resume_reading(self) -> None:
        """Pass on the packets that wait, and then read the socket again."""
        self._is_paused = False
        self._loop.call_soon(self._resume)

    def _resume(self) -> None:
        self._pass_packets()
        if not (self._is_paused or self._socket.is_closing()):
            super().resume_reading()

    def _pass_packets(self) -> bool:
        """Return whether the broker got any bytes."""
        has_passed = False
        try:
            while not (self._is_paused or self._socket.is_closing()) and (piece := self._packets.next_piece()):
                self._pass_inside(piece)
                has_passed = True
        except UplinkMessageError as error:
            peer = self.get_extra_info("peername")
            _log.warning(
                "uplink_not_inflated",
                peer=str(peer and Address(*peer[:2])),
                reason=f"{error}; the connection was closed, and an edge sends its events again",
            )
            self.abort()
        return has_passed

    def _flush(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        data, self._delayed, self._timer = self._delayed, b"", None
        if data and not self._socket.is_closing():
            self._socket.write(data)
