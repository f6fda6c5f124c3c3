"""Defines the interface through which a session sends to its client."""

from typing import Protocol

from tidegate_wire.mqtt.packets import ProtocolVersion


class SessionOutput(Protocol):
    """What a session needs of its client's connection. `connections.output.Output` documents the members."""

    version: ProtocolVersion
    send_window: int
    packet_bytes_max: int
    writable: bool

    @property
    def waiting_bytes(self) -> int:
        """Bytes that were sent and are not written to the socket yet."""

    def send(self, data: bytes) -> None:
        """Send encoded packets."""

    def acknowledge(self, data: bytes) -> None:
        """Send packets after the acknowledgements that are held back."""

    def hold_acks(self) -> bool:
        """Hold back further acknowledgements until the latest change is on disk."""

    def flush(self) -> None:
        """Write to the socket now."""

    def wait_for_journal(self, page: int | None = None) -> None:
        """Hold back what is sent from now on until a page of the journal is on disk."""
