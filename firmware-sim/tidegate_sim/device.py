"""Models one device without I/O. It stores samples in flash, sends them, and retransmits unacknowledged ones.

Each event gets the next sequence number, from 1. Its MQTT packet id is derived from that number, so it stays the same
through reconnects and power losses. `ready()` returns the pending work in its required order: ledger entries, then
flash records, then packets. After a power loss, a new `Device` starts from the contents of the flash.

After a reconnect, all unacknowledged events are sent again in order before any new one, with DUP if they may have been
sent before. That happens even if the broker has lost the session, because an edge recognises retransmissions by packet
id and payload. See MQTT 3.1.1, 4.3 and 4.4, and MQTT 5, 4.3, 4.4 and 4.9.
"""

import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

from tidegate_sim.errors import UnexpectedAcknowledgementError
from tidegate_sim.flash import FlashImage, FlashKind, FlashRecord, erased
from tidegate_wire.identifiers import PacketId

FLASH_EVENTS_LIMIT: Final = 65_535
"""The number of packet ids. They derive from sequences, so more unacknowledged events would share ids."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceProfile:
    """Holds the fixed properties of a device."""

    name: str
    """Also its MQTT client id."""
    quantity: str
    unit: str
    qos: int = 1
    window_events_max: int = 100
    """The most unacknowledged events in flight. A broker's Receive Maximum can lower it."""
    flash_events_max: int = 16_384
    """Un-acknowledged events that the flash can hold; when it is full the device stops sampling."""

    def __post_init__(self) -> None:
        assert 1 <= self.flash_events_max <= FLASH_EVENTS_LIMIT, self.flash_events_max
        assert self.window_events_max >= 1, self.window_events_max
        assert self.qos in {1, 2}, self.qos


@dataclass(slots=True)
class Transmission:
    """Holds a packet to send: a PUBLISH, or a PUBREL if the payload is None."""

    sequence: int
    packet_id: PacketId
    payload: bytes | None
    dup: bool


@dataclass(slots=True)
class Ready:
    """Lists the work that the caller must do now, in the order of the fields."""

    acknowledged: list[int] = field(default_factory=list)
    """Sequences to enter into the ledger, before the flash forgets them."""
    flash: list[FlashRecord] = field(default_factory=list)
    """The records that must be in the flash before anything is sent."""
    transmissions: list[Transmission] = field(default_factory=list)


def packet_id_of(sequence: int) -> PacketId:
    """The packet id of an event: its sequence, wrapped into 1 to 65535."""
    return PacketId((sequence - 1) % FLASH_EVENTS_LIMIT + 1)


class Device:
    """Models a device from one power-on to the next power loss. `image` is its flash at power-on."""

    def __init__(self, profile: DeviceProfile, image: FlashImage) -> None:
        self.profile = profile
        self.boot = image.boot + 1
        self.skipped_samples = 0
        """Samples not taken since power-on because the flash was full; they got no sequence."""
        self._unacknowledged = dict(image.events)
        self._received = set(image.received)
        self._next_sequence = image.next_sequence
        self._first = next(iter(self._unacknowledged), self._next_sequence)
        """The oldest un-acknowledged sequence, or the next one to be given out."""
        self._maybe_sent_through = self._next_sequence - 1
        """A PUBLISH up to this sequence may have been sent before.

        That includes everything in the flash at power-on.
        """
        self._window = 0
        """The most events that may be in flight. It is 0 while there is no connection."""
        self._in_flight = 0
        self._send_next = self._first
        """The first sequence not yet sent on this connection."""
        self._ready = Ready(flash=[FlashRecord(FlashKind.BOOT, self.boot)])
        self._erased: list[int] = []
        name, what, unit = (json.dumps(text) for text in (profile.name, profile.quantity, profile.unit))
        self._payload_start = f'{{"device":{name},"boot":{self.boot},"sequence":'
        self._payload_end = f',"quantity":{what},"unit":{unit}}}' if profile.unit else f',"quantity":{what}}}'

    @property
    def unacknowledged(self) -> int:
        """How many events wait for their acknowledgement."""
        return len(self._unacknowledged)

    def sample(self, time_ms: int, value: float) -> bool:
        """Store a sample as an event with the next sequence.

        If the flash is full, count it as skipped and return False.
        """
        sequence = self._next_sequence
        if sequence - self._first >= self.profile.flash_events_max:
            self.skipped_samples += 1
            return False
        text = f'{self._payload_start}{sequence},"time_ms":{time_ms},"value":{value}{self._payload_end}'
        payload = text.encode()
        self._unacknowledged[sequence] = payload
        self._next_sequence = sequence + 1
        self._ready.flash.append(FlashRecord(FlashKind.EVENT, sequence, payload))
        return True

    def connected(self, receive_maximum: int = FLASH_EVENTS_LIMIT) -> None:
        """A connection is open: everything un-acknowledged goes out again, in order, before anything new."""
        self._window = min(self.profile.window_events_max, receive_maximum)
        self._in_flight = 0
        self._send_next = self._first

    def disconnected(self) -> None:
        """The connection is gone; nothing is sent until the next one."""
        self._window = 0
        self._ready.transmissions.clear()

    def on_puback(self, packet_id: int) -> None:
        """The broker has the event (QoS 1).

        Raises:
            UnexpectedAcknowledgementError: no such event is in flight on this connection.
        """
        self._finish(self._in_flight_sequence(packet_id))

    def on_pubrec(self, packet_id: int) -> None:
        """The broker has taken the event (QoS 2): from now on only the PUBREL is sent.

        Raises:
            UnexpectedAcknowledgementError: no such event is in flight on this connection.
        """
        sequence = self._in_flight_sequence(packet_id)
        if sequence not in self._received:
            self._received.add(sequence)
            self._ready.flash.append(FlashRecord(FlashKind.RECEIVED, sequence))
        self._ready.transmissions.append(Transmission(sequence, packet_id_of(sequence), None, False))

    def on_pubcomp(self, packet_id: int) -> None:
        """The broker has the event, once (QoS 2).

        Raises:
            UnexpectedAcknowledgementError: no event with a PUBREC is in flight under this packet id.
        """
        sequence = self._in_flight_sequence(packet_id)
        if sequence not in self._received:
            raise UnexpectedAcknowledgementError(f"PUBCOMP for packet id {packet_id} came before its PUBREC")
        self._received.discard(sequence)
        self._finish(sequence)

    def ready(self) -> Ready:
        """Return the work that is due now. Each item is returned only once."""
        ready, self._ready = self._ready, Ready()
        if self._erased:
            ready.acknowledged = self._erased
            ready.flash.extend(_erasures(self._erased))
            self._erased = []
        self._fill_window(ready.transmissions)
        return ready

    def _fill_window(self, transmissions: list[Transmission]) -> None:
        sequence, end = self._send_next, self._next_sequence
        while self._in_flight < self._window and sequence < end:
            payload = self._unacknowledged.get(sequence)
            if payload is not None:
                self._in_flight += 1
                sent = payload if sequence not in self._received else None
                dup = sent is not None and sequence <= self._maybe_sent_through
                transmissions.append(Transmission(sequence, packet_id_of(sequence), sent, dup))
            sequence += 1
        self._send_next = sequence
        self._maybe_sent_through = max(self._maybe_sent_through, sequence - 1)

    def _in_flight_sequence(self, packet_id: int) -> int:
        sequence = self._first + (packet_id - packet_id_of(self._first)) % FLASH_EVENTS_LIMIT
        if self._window == 0 or sequence >= self._send_next or sequence not in self._unacknowledged:
            raise UnexpectedAcknowledgementError(f"packet id {packet_id} is not in flight")
        return sequence

    def _finish(self, sequence: int) -> None:
        del self._unacknowledged[sequence]
        self._in_flight -= 1
        self._erased.append(sequence)
        while self._first < self._next_sequence and self._first not in self._unacknowledged:
            self._first += 1


def _erasures(sequences: Iterable[int]) -> Iterator[FlashRecord]:
    """One record for each run of consecutive sequences."""
    first = count = 0
    for sequence in sequences:
        if count and sequence == first + count:
            count += 1
            continue
        if count:
            yield erased(first, count)
        first, count = sequence, 1
    if count:
        yield erased(first, count)
