"""Decides which batches to send and resend, from when they are built until their final answer. No I/O.

One producer's batches for one partition form a chain, which the core accepts only in order. After a retriable error or
a timeout, the chain is resent unchanged from that batch on (go-back-N). After a refusal, or when the core has forgotten
the producer id, each remaining batch is still sent until it is answered, because an earlier transmission may have been
stored. Only then does that stream get a new producer id (ADR 0003). Other streams go on meanwhile.
"""

import math
from collections.abc import Callable, Mapping
from operator import itemgetter
from typing import Final

from tidegate_edge.uplink.chains import Chains
from tidegate_edge.uplink.in_flight import (
    COMPRESSION_MAX,
    TRIES_UNKNOWN,
    Chain,
    ChainKey,
    InFlightBatch,
    Pause,
    StreamWindow,
)
from tidegate_edge.uplink.link import FlowLimit, RetransmissionTimeout
from tidegate_edge.uplink.outputs import Output, Reconnect, SendBatch
from tidegate_edge.uplink.oversized import TOO_LARGE, OversizedBatches, SizeLimit
from tidegate_edge.uplink.priorities import Priorities
from tidegate_runtime.backoff import Backoff
from tidegate_wire.identifiers import ProducerEpoch, ProducerId
from tidegate_wire.uplink.busy import STILL_WAITING, Busy
from tidegate_wire.uplink.messages import Ack, AckError, Welcome

OUT_OF_ORDER: Final = "out_of_order_sequence_number"
STREAM_NOT_ALLOWED: Final = "stream_not_allowed"
PRODUCER_GONE: Final = frozenset({"unknown_producer_id", "invalid_producer_epoch", "producer_fenced"})
"""The errors which mean that the core has no state for the producer id. The batch is valid, and was not stored now."""

SILENT_ROUNDS_MAX: Final = 3
"""After this many rounds of retransmission without any ack, the edge reconnects."""

RETRY_MS: Final = Backoff(first=200.0, longest=30_000.0)
"""Pause after a retriable error, doubled each time: a partition between two leaders needs seconds."""

STRIKES_MAX: Final = 3
"""After this many connections fail on one batch, it is rebuilt smaller, if that costs only time."""

STRIKES_COSTLY_MAX: Final = 8
"""Like `STRIKES_MAX`, for a batch of one event, which can only be dropped."""

STRIKE_BYTES_MIN: Final = 2_048
"""A smaller batch can't be the cause, because status reports are just as large."""

STUCK_PAUSE_MAX_MS: Final = 6 * 3_600_000.0
"""The longest pause for a batch that can't be made smaller and on which connections keep ending."""

STUCK_ROUNDS: Final = 8
UNANSWERED_PAUSE_MAX_MS: Final = 600_000.0
"""After this many rounds in which the core stored only other batches, a batch gets pauses of up to this length."""


class Sender:
    """The part of the window that sends the chains. It appends its actions to the window's `outputs`."""

    def __init__(self, streams: Mapping[str, StreamWindow], outputs: list[Output], flow: FlowLimit) -> None:
        self.timeout = RetransmissionTimeout()
        self.flow = flow
        self.priorities = Priorities(streams, flow)
        self.welcome: Welcome | None = None
        """The last `Welcome` on this connection."""
        self.heard_ms = 0.0
        """When the bridge last answered a batch or a `Hello` on this connection."""
        self.busy: Busy | None = None
        """The bridge's request to wait, while it applies."""
        self._busy_until_ms = 0.0
        self.chains = Chains(streams, outputs, self.priorities)
        self._oversized = OversizedBatches(streams, self.chains, flow.ceiling)
        self._streams = streams
        self._outputs = outputs
        self._connected_ms = self._last_ack_ms = self._last_stored_ms = 0.0

    # Inputs, as the window's -----------------------------------------------------------------------------------------

    def connected(self, now_ms: float) -> None:
        """Note a new connection, which cancels the pauses after retriable errors."""
        self._connected_ms = self._last_ack_ms = self.heard_ms = now_ms
        for chain in self.chains.by_key.values():
            chain.retries = 0
            chain.not_before_ms = 0.0

    def disconnected(self, now_ms: float, *, may_be_size: bool = False) -> None:
        """Note that the connection has ended, perhaps because of a packet's size.

        Batches in flight may or may not have arrived.
        """
        if unconfirmed := self.chains.unconfirmed():
            self._strike(now_ms, max(unconfirmed, key=lambda flight: flight.link_bytes), may_be_size=may_be_size)
        self.welcome = None
        self.stop_waiting()
        self.flow.disconnected()
        for flight in self.chains.by_number.values():
            flight.first_sent_ms = None
        for chain in self.chains.by_key.values():
            self.chains.send_again(chain.flights)

    def confirmed(self, now_ms: float, number: int) -> bool:
        """Note the broker's PUBACK for a batch. Return whether the timeout for its answer starts now."""
        flight = self.chains.by_number.get(number)
        if flight is None or not flight.is_sent or flight.confirmed_ms is not None:
            return False
        flight.confirmed_ms = now_ms
        planned_bytes = 0 if flight.is_probing else int(flight.encoded_bytes / COMPRESSION_MAX)
        self.flow.confirmed(flight.link_bytes, flight.queued_bytes, now_ms - flight.sent_ms, planned_bytes)
        return True

    def wait(self, now_ms: float, busy: Busy) -> None:
        """Note the bridge's request to wait."""
        self.busy, self._busy_until_ms = busy, now_ms + busy.wait_ms
        self._last_ack_ms = self.heard_ms = now_ms
        self.flow.keep_to(busy.flight_bytes_max)
        for flight in self.chains.by_number.values():
            if flight.is_sent and busy.is_core_slow:  # The bridge now retransmits it in the edge's place.
                flight.tries = max(flight.tries, TRIES_UNKNOWN)

    def stop_waiting(self) -> None:
        """End the wait, because the bridge has answered everything, or has not extended it."""
        self.busy, self._busy_until_ms = None, 0.0
        self.flow.keep_to(None)

    def too_large(self, sent: SendBatch, reason: str) -> None:
        """Note that the broker refused a transmission because of its size."""
        flight = self.chains.by_number.get(sent.number)
        if flight is not None and flight.fate is None and flight.is_probing == sent.is_probe:
            self._oversized.refused(flight, reason)

    def ack(self, now_ms: float, ack: Ack) -> None:
        """Handle a bridge's answer to a batch. It is ignored if the batch already has a final answer."""
        self._last_ack_ms = self.heard_ms = now_ms
        if self.busy is not None and ack.error is not None and ack.error.code == STILL_WAITING:
            return
        key = ChainKey(ProducerId(ack.producer_id), ProducerEpoch(ack.producer_epoch), ack.stream, ack.partition)
        chain = self.chains.by_key.get(key)
        if chain is not None:
            flight = next((item for item in chain.flights if item.batch.base_sequence == ack.base_sequence), None)
            if flight is not None and ack.error is None:
                if ack.may_be_duplicate and flight.tries > 1:
                    self.chains.may_store_twice(flight, "the bridge can't find out whether the cluster had the batch")
                if ack.offset is not None and ack.offset >= 0:
                    flight.offset = ack.offset
                self._stored(now_ms, chain, flight, ack.records)
            elif flight is not None and ack.error is not None and flight.is_meant_by(ack.records):
                self._failed(now_ms, chain, flight, ack.error)

    def tick(self, now_ms: float) -> None:
        """Resend the batches whose answer is overdue."""
        if now_ms < self._busy_until_ms:
            return
        if self.busy is not None:
            self.stop_waiting()
        for chain in list(self.chains.by_key.values()):
            self._check_answer_time(now_ms, chain)

    # What comes next -------------------------------------------------------------------------------------------------

    def sort_out(self, now_ms: float, limit: SizeLimit | None, cutting: str | None) -> None:
        """Hold back oversized batches, and return unusable ones, except in the stream that is being batched."""
        if self.welcome is not None and limit is not None:
            for chain in list(self.chains.by_key.values()):
                self._oversized.fit(now_ms, chain, limit)
        self.chains.return_unsent()
        self.chains.settle_returned(cutting)

    def send(self, now_ms: float, welcome: Welcome, is_outranked: Callable[[int], bool]) -> None:
        """Send what waits, by rank, and a batch of each chain in turn, as far as window, flow and rate cap allow.

        `is_outranked(rank)` tells whether a batch of a higher rank is about to be built.
        """
        free_at_ms = self.flow.cap.free_at_ms
        while True:
            ready = [
                (self.priorities.rank(stream), chain, flight)
                for chain in self.chains.by_key.values()
                if (flight := chain.next_to_send()) is not None
                and not ((stream := self._streams[chain.key.stream]).is_held or stream.is_paused)
                and (self.busy is None or chain.first_sent() is None)
                and now_ms >= max(chain.ready_ms(self._connected_ms, self.heard_ms), free_at_ms[stream.priority])
            ]
            if not ready:
                return
            rank, chain, flight = max(ready, key=itemgetter(0))
            if not self.has_room(welcome, rank, flight.link_bytes) or is_outranked(rank):
                return
            self.chains.by_key.move_to_end(chain.key)
            self._transmit(now_ms, flight)

    def has_room(self, welcome: Welcome, rank: int, size_bytes: int) -> bool:
        """Whether one more batch may be in flight. Lower priorities leave a place free, and their bytes don't count."""
        if self.chains.sent_count == 0:
            return True
        if self.chains.sent_count + (rank < self.priorities.highest) >= welcome.window_batches_max:
            return False
        ahead_bytes = self.priorities.bytes_ahead(rank)
        return ahead_bytes == 0 or ahead_bytes + size_bytes <= self.flow.bytes_max

    def deadlines_ms(self, now_ms: float) -> list[float]:
        """When an answer is overdue, or a pause ends."""
        times = [time_ms for time_ms in self.flow.cap.free_at_ms.values() if time_ms > now_ms]
        if self.busy is not None:
            times.append(self._busy_until_ms)
        for chain in self.chains.by_key.values():
            first = chain.first_sent()
            # Until the PUBACK, the connection's liveness check applies.
            if first is not None and first.confirmed_ms is not None and self.busy is None:
                times.append(first.confirmed_ms + self.timeout.timeout_ms(chain.retries))
            if (ready_ms := chain.ready_ms(self._connected_ms, self.heard_ms)) > now_ms:
                times.append(ready_ms)
        if now_ms < (check_ms := self.steady_check_ms()) < math.inf:
            times.append(check_ms)
        return times

    def steady_check_ms(self) -> float:
        """When to send a `Hello`, because its answer would end the pause of a stuck batch early.

        While batches are in flight, their answers do the same, and a `Hello` could time out in the queue after them.
        """
        if self.chains.sent_count:
            return math.inf
        times_ms = [
            time_ms
            for chain in self.chains.by_key.values()
            if (pause := chain.pause) is not None
            and self.heard_ms < (time_ms := self._connected_ms + pause.steady_ms) < pause.until_ms
        ]
        return min(times_ms, default=math.inf)

    def reconnect(self, reason: str) -> None:
        """Ask for another connection, once."""
        if not any(isinstance(output, Reconnect) for output in self._outputs):
            self._outputs.append(Reconnect(reason=reason))

    def _transmit(self, now_ms: float, flight: InFlightBatch) -> None:
        self.chains.mark_sent(now_ms, flight)
        stream = self._streams[flight.batch.stream]
        self.flow.cap.spend(now_ms, flight.link_bytes, stream.priority)
        flight.queued_bytes = sum(other.link_bytes for other in self.chains.unconfirmed())
        self._outputs.append(SendBatch(number=flight.batch.number, is_probe=flight.is_probing))

    # Answers ---------------------------------------------------------------------------------------------------------

    def _stored(self, now_ms: float, chain: Chain, flight: InFlightBatch, records: int) -> None:
        if records == 1 and flight.batch.record_count > 1:
            flight.stored_records = 1
            self.chains.return_from(chain, flight)
            return
        # Karn: after a second transmission, nobody knows which was answered. A wait says nothing about the link either.
        if flight.tries == 1 and flight.is_sent and self.busy is None:
            self.timeout.measured(now_ms - (flight.confirmed_ms or flight.sent_ms))
        chain.retries = 0
        chain.not_before_ms = 0.0
        self._last_stored_ms = now_ms
        self.flow.ceiling.delivered(flight.link_bytes)
        self.chains.resolve(chain, flight, "stored")

    def _failed(self, now_ms: float, chain: Chain, flight: InFlightBatch, error: AckError) -> None:
        if error.code in PRODUCER_GONE:
            self.chains.notice("uplink.producer_gone", producer_id=chain.key.producer_id, code=error.code)
            if flight.tries > 1:
                self.chains.may_store_twice(flight, "the core has forgotten the batch's producer id")
                self._streams[chain.key.stream].doubted_events += flight.batch.record_count
            for stream in self._streams.values():
                if stream.producer == chain.key[:2]:
                    stream.producer = None
            self.chains.break_off(chain)
            self.chains.resolve(chain, flight, "returned")
        elif error.code == OUT_OF_ORDER:
            self._out_of_order(now_ms, chain, flight)
        elif error.code == STREAM_NOT_ALLOWED:
            stream = self._streams[chain.key.stream]
            if not stream.is_held:
                self.chains.notice("uplink.stream_not_allowed", stream=stream.name, reason=error.reason)
            stream.is_held = True
            self.chains.send_again(chain.flights)
        elif error.retriable:
            self._retry_from(now_ms, chain, flight)
        elif error.code == TOO_LARGE:
            hint = "the bridge's batch_bytes_max, or the topic's max.message.bytes"
            self._oversized.refused(flight, f"{error.reason} ({hint})")
        else:
            self.chains.refuse(chain, flight, error.code, error.reason)

    def _out_of_order(self, now_ms: float, chain: Chain, flight: InFlightBatch) -> None:
        if self.welcome is None:
            return  # the batch is sent again after the handshake anyway
        if flight.is_probing and flight.is_absent:
            self.chains.return_from(chain, flight)
        elif not chain.stays_out_of_order(now_ms, flight):
            self._retry_from(now_ms, chain, flight)
        elif flight.is_probing:  # after a gap that proves nothing, so prefer a duplicate to a loss
            chain.retries = 0
            if chain.is_broken:
                self.chains.may_store_twice(flight, "the batch is too large to be sent again unchanged")
            self.chains.resolve(chain, flight, "returned" if chain.is_broken else "stored")
        elif flight.is_inherited and flight.batch.record_count > 1:
            flight.is_absent = True
            self._oversized.probe(chain)  # an earlier process may have left its probe in this place
        else:
            self.chains.return_from(
                chain, flight
            )  # the handshake for the next producer id checks what else the core lacks

    # Batches that do not get through ---------------------------------------------------------------------------------

    def _strike(self, now_ms: float, flight: InFlightBatch, *, may_be_size: bool) -> None:
        """Count a connection that ended while a batch was being sent.

        MQTT 3.1.1 has no other way to say that a packet is too large. Smaller batches also help on a link that fails
        before a batch is through. A single event can't be made smaller, so it is sent ever more rarely.
        """
        size_bytes = flight.batch.size_bytes
        if size_bytes < STRIKE_BYTES_MIN:
            return
        flight.strikes += 1
        flight.size_strikes = flight.size_strikes + 1 if may_be_size else 0
        if flight.batch.record_count > 1 and not flight.is_probing:
            if flight.strikes >= STRIKES_MAX:
                self.flow.ceiling.failed(now_ms, size_bytes)
        elif flight.size_strikes >= STRIKES_COSTLY_MAX and size_bytes > self.flow.passed_bytes_max:
            self._oversized.refused(
                flight, f"the broker disconnects at batches of {size_bytes} bytes: raise its maximum packet size"
            )
        elif flight.strikes >= (STRIKES_COSTLY_MAX if may_be_size else STRIKES_MAX):
            self._pause(now_ms, flight, STUCK_PAUSE_MAX_MS, "connections end while the batch is being sent")

    def _pause(self, now_ms: float, flight: InFlightBatch, length_ms_max: float, reason: str) -> None:
        if flight.pause is None:
            flight.pause, batch = Pause(), flight.batch
            self.chains.notice(
                "uplink.batch_stuck",
                stream=batch.stream,
                first_sequence=batch.first_sequence,
                size_bytes=batch.size_bytes,
                reason=reason,
            )
        flight.pause.extend(now_ms, self.heard_ms - self._connected_ms, length_ms_max)

    # Sending again ---------------------------------------------------------------------------------------------------

    def _retry_from(self, now_ms: float, chain: Chain, flight: InFlightBatch) -> None:
        if not flight.is_sent:
            return  # it answers an earlier transmission, and the batch already waits to be resent
        pause_ms = RETRY_MS.delay(chain.retries)
        self._count_round(now_ms, chain)
        chain.not_before_ms = now_ms + pause_ms
        position = chain.flights.index(flight)
        self.chains.send_again(list(chain.flights)[position:])

    def _count_round(self, now_ms: float, chain: Chain) -> None:
        chain.retries += 1
        first = chain.flights[0]
        is_passed_over = first.first_sent_ms is not None and self._last_stored_ms > first.first_sent_ms
        if chain.retries >= STUCK_ROUNDS and is_passed_over and first.link_bytes >= STRIKE_BYTES_MIN:
            self._pause(now_ms, first, UNANSWERED_PAUSE_MAX_MS, "the core stores other batches, but not this one")

    def _check_answer_time(self, now_ms: float, chain: Chain) -> None:
        first = chain.first_sent()
        if first is None or first.confirmed_ms is None:
            return
        if now_ms < first.confirmed_ms + self.timeout.timeout_ms(chain.retries):
            return
        assert first.first_sent_ms is not None
        if chain.retries + 1 >= SILENT_ROUNDS_MAX and self._last_ack_ms <= first.first_sent_ms:
            self._strike(now_ms, first, may_be_size=False)  # some brokers confirm what they drop
            self.reconnect(f"the broker accepts batches, but no bridge acknowledged one for {SILENT_ROUNDS_MAX} rounds")
            first.confirmed_ms = now_ms
            return
        self._count_round(now_ms, chain)
        self.chains.send_again(chain.flights)
