"""Decides which batches to send, resend and free, from when they are built until their final answer. No I/O.

A batch is recorded before it is first sent. It stays here until every batch of its set has a final answer and the log
has settled the set. The final answers are:

stored      the core has the batch, and its rows are freed
    refused     it will never be accepted; it is kept for the operator, and consumers get a loss record
    returned    the core lacks it and can't accept it from this producer id, so its rows are batched again

One producer's batches for one partition form a chain, which the core accepts only in order. After a retriable error or
a timeout, the chain is resent unchanged from that batch on (go-back-N). After a refusal, or when the core has forgotten
the producer id, each remaining batch is still sent until it is answered, because an earlier transmission may have been
stored. Only then does that stream get a new producer id (ADR 0003). Other streams go on meanwhile.

Stored batch sets are settled in their order, so that a stream's receipts never cover a batch that is still in flight.

A batch that is too large for the core, the bridge or a broker may have been stored earlier, under a higher limit. Once
it is first in its chain, the edge sends a probe: the batch's first record alone, with the same sequence (ADR 0020). If
the probe is stored, the core never had the batch and never will, so the rest is returned. If the probe is out of order,
the core is past this sequence and has the batch. That holds only if all earlier batches are stored. So partly stored
sets are settled newest first, and a restart never finds a batch after a gap.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping
from itertools import takewhile
from operator import itemgetter
from typing import Final, NamedTuple

from tidegate_edge.uplink.in_flight import (
    COMPRESSION_MAX,
    BatchSet,
    Chain,
    ChainKey,
    Fate,
    InFlightBatch,
    Pause,
    StreamWindow,
)
from tidegate_edge.uplink.link import FlowLimit, RetransmissionTimeout
from tidegate_edge.uplink.outputs import Notice, Output, Reconnect, SendBatch
from tidegate_edge.uplink.priorities import Priorities
from tidegate_runtime.backoff import Backoff
from tidegate_wire.identifiers import ProducerEpoch, ProducerId
from tidegate_wire.uplink.messages import Ack, AckError, Feature, Welcome
from tidegate_wire.uplink.receipts import count_near

OUT_OF_ORDER: Final = "out_of_order_sequence_number"
STREAM_NOT_ALLOWED: Final = "stream_not_allowed"
TOO_LARGE: Final = "message_too_large"
PRODUCER_GONE: Final = frozenset({"unknown_producer_id", "invalid_producer_epoch", "producer_fenced"})
"""The errors which mean that the core has no state for the producer id. The batch is valid, and was not stored now."""

SILENT_ROUNDS_MAX: Final = 3
"""After this many rounds of retransmission without any ack, the edge reconnects."""

RETRY_MS: Final = Backoff(first=200.0, longest=30_000.0)
"""Pause after a retriable error, doubled each time: a partition between two leaders needs seconds."""

STRIKES_MAX: Final = 3
"""After this many connections fail on one batch, it is rebuilt smaller, if that costs only time."""

STRIKES_COSTLY_MAX: Final = 8
"""Like `STRIKES_MAX`, for when rebuilding may duplicate events (with an older bridge) or drop one."""

STRIKE_BYTES_MIN: Final = 2_048
"""A smaller batch can't be the cause, because status reports are just as large."""

STUCK_PAUSE_MAX_MS: Final = 6 * 3_600_000.0
"""The longest pause for a batch that can't be made smaller and on which connections keep ending."""

STUCK_ROUNDS: Final = 8
UNANSWERED_PAUSE_MAX_MS: Final = 600_000.0
"""After this many rounds in which the core stored only other batches, a batch gets pauses of up to this length."""

CEILING_TOLERANCE: Final = 1.5
"""A batch may exceed the ceiling by this factor, because its compressed size can't be predicted."""


class SizeLimit(NamedTuple):
    """The lowest batch size limit that the core, a bridge or a broker has reported."""

    size_bytes: int
    name: str
    """Names who has the limit, and which setting raises it."""

    def exceeded_by(self, size_bytes: int) -> str:
        """Describe an excess over the limit, for logs and loss records."""
        return f"{size_bytes} bytes, but the limit is {self.size_bytes}; to allow more, raise {self.name}"


class Sender:
    """The part of the window that manages the chains. It appends its actions to the window's `outputs`."""

    def __init__(self, streams: Mapping[str, StreamWindow], outputs: list[Output], flow: FlowLimit) -> None:
        self.timeout = RetransmissionTimeout()
        self.flow = flow
        self.priorities = Priorities(streams, flow)
        self.welcome: Welcome | None = None
        """The last `Welcome` on this connection."""
        self.heard_ms = 0.0
        """When the bridge last answered a batch or a `Hello` on this connection."""
        self.possible_duplicates = 0
        """How many events were sent again although the core may have had them."""
        self._streams = streams
        self._outputs = outputs
        self._chains: OrderedDict[ChainKey, Chain] = OrderedDict()
        self._by_number: dict[int, InFlightBatch] = {}
        self._returning: set[str] = set()
        """Streams with returned or refused batches that wait until no other answer is open."""
        self._sent_count = 0
        self._connected_ms = self._last_ack_ms = self._last_stored_ms = 0.0

    # Inputs, as the window's -----------------------------------------------------------------------------------------

    def connected(self, now_ms: float) -> None:
        """Note a new connection, which cancels the pauses after retriable errors."""
        self._connected_ms = self._last_ack_ms = self.heard_ms = now_ms
        for chain in self._chains.values():
            chain.retries = 0
            chain.not_before_ms = 0.0

    def disconnected(self, now_ms: float, *, may_be_size: bool = False) -> None:
        """Note that the connection has ended, perhaps because of a packet's size.

        Batches in flight may or may not have arrived.
        """
        if unconfirmed := self._unconfirmed():
            self._strike(now_ms, max(unconfirmed, key=lambda flight: flight.link_bytes), may_be_size=may_be_size)
        self.welcome = None
        self.flow.disconnected()
        for flight in self._by_number.values():
            flight.first_sent_ms = None
        for chain in self._chains.values():
            self._send_again(chain.flights)

    def add(self, flight: InFlightBatch) -> None:
        """Add a batch that has been recorded."""
        batch = flight.batch
        self._by_number[batch.number] = flight
        key = ChainKey.of(batch)
        chain = self._chains.get(key)
        if chain is None:
            chain = self._chains[key] = Chain(key)
        chain.flights.append(flight)
        batch_sets = self._streams[batch.stream].batch_sets
        cut = batch_sets.get(batch.cut)
        if cut is None:
            stream = self._streams[batch.stream]
            cut = batch_sets[batch.cut] = BatchSet(batch.cut, stream.batch_sets_built, batch.stream, batch.producer_id)
            stream.batch_sets_built += 1
        cut.flights.append(flight)

    def confirmed(self, now_ms: float, number: int) -> bool:
        """Note the broker's PUBACK for a batch. Return whether the timeout for its answer starts now."""
        flight = self._by_number.get(number)
        if flight is None or not flight.is_sent or flight.confirmed_ms is not None:
            return False
        flight.confirmed_ms = now_ms
        planned_bytes = 0 if flight.is_probing else int(flight.encoded_bytes / COMPRESSION_MAX)
        self.flow.confirmed(flight.link_bytes, flight.queued_bytes, now_ms - flight.sent_ms, planned_bytes)
        return True

    def too_large(self, sent: SendBatch, reason: str) -> None:
        """Note that the broker refused a transmission because of its size."""
        flight = self._by_number.get(sent.number)
        if flight is not None and flight.fate is None and flight.is_probing == sent.is_probe:
            self._refused_for_size(flight, reason)

    def ack(self, now_ms: float, ack: Ack) -> None:
        """Handle a bridge's answer to a batch. It is ignored if the batch already has a final answer."""
        self._last_ack_ms = self.heard_ms = now_ms
        key = ChainKey(ProducerId(ack.producer_id), ProducerEpoch(ack.producer_epoch), ack.stream, ack.partition)
        chain = self._chains.get(key)
        if chain is not None:
            flight = next((item for item in chain.flights if item.batch.base_sequence == ack.base_sequence), None)
            if flight is not None and ack.error is None:
                if ack.may_be_duplicate and flight.tries > 1:
                    self._may_store_twice(flight, "the bridge can't find out whether the cluster had the batch")
                if ack.offset is not None and ack.offset >= 0:
                    flight.offset = ack.offset
                self._stored(now_ms, chain, flight, ack.records)
            elif flight is not None and ack.error is not None and flight.is_meant_by(ack.records):
                self._failed(now_ms, chain, flight, ack.error)

    def settled(self, cut: int) -> None:
        """Note that the log has settled a batch set."""
        for stream in self._streams.values():
            if (done := stream.batch_sets.pop(cut, None)) is not None:
                for flight in done.flights:
                    del self._by_number[flight.batch.number]

    def tick(self, now_ms: float) -> None:
        """Resend the batches whose answer is overdue."""
        for chain in list(self._chains.values()):
            self._check_answer_time(now_ms, chain)

    def unanswered_events(self) -> int:
        """Return the number of events that were sent and have no final answer, so that the core may have them."""
        return sum(one.batch.record_count for chain in self._chains.values() for one in chain.flights if one.tries)

    def is_sending_since(self, time_ms: float) -> bool:
        """Whether a batch that was sent before this time has not reached the broker yet."""
        return any(flight.sent_ms < time_ms for flight in self._unconfirmed())

    def is_retrying(self, stream: StreamWindow) -> bool:
        """Whether a batch of the stream is stuck, or has failed on this connection."""
        chains = self._chains.values()
        return stream.stuck is not None or any(chain.retries for chain in chains if chain.key.stream == stream.name)

    def return_all(self) -> None:
        """Return all batches to the log, because the edge now talks to another cluster, which has neither them nor the
        producer id.
        """
        for stream in self._streams.values():
            stream.producer = None
        for chain in list(self._chains.values()):
            for flight in list(chain.flights):
                self._resolve(chain, flight, "returned")

    def return_lost(self, stream: StreamWindow, held: Mapping[tuple[int, int], int]) -> None:
        """Return the batches after the records that the core holds, by producer id and partition, even stored ones."""
        stream.producer = None
        for cut in [cut for cut in stream.batch_sets.values() if not cut.is_settling]:
            for flight in cut.flights:
                batch = flight.batch
                count = held.get((batch.producer_id, batch.partition))
                if count is None or count_near(batch.base_sequence, count) < count:
                    continue
                flight.stored_records = 0
                if flight.fate is None:
                    self._resolve(self._chains[ChainKey.of(batch)], flight, "returned")
                elif flight.fate == "stored":
                    flight.fate = "returned"
                    self._returning.add(stream.name)

    # What comes next -------------------------------------------------------------------------------------------------

    def sort_out(self, now_ms: float, limit: SizeLimit | None, cutting: str | None) -> None:
        """Hold back oversized batches, and return unusable ones, except in the stream that is being batched."""
        if self.welcome is not None and limit is not None:
            for chain in list(self._chains.values()):
                self._fit(now_ms, chain, limit)
        self._return_unsent()
        self._settle_returned(cutting)

    def send(self, now_ms: float, welcome: Welcome, is_outranked: Callable[[int], bool]) -> None:
        """Send what waits, by rank, and a batch of each chain in turn, as far as window, flow and rate cap allow.

        `is_outranked(rank)` tells whether a batch of a higher rank is about to be built.
        """
        free_at_ms = self.flow.cap.free_at_ms
        while True:
            ready = [
                (self.priorities.rank(stream), chain, flight)
                for chain in self._chains.values()
                if (flight := chain.next_to_send()) is not None
                and not ((stream := self._streams[chain.key.stream]).is_held or stream.is_paused)
                and now_ms >= max(chain.ready_ms(self._connected_ms, self.heard_ms), free_at_ms[stream.priority])
            ]
            if not ready:
                return
            rank, chain, flight = max(ready, key=itemgetter(0))
            if not self.has_room(welcome, rank, flight.link_bytes) or is_outranked(rank):
                return
            self._chains.move_to_end(chain.key)
            self._transmit(now_ms, flight)

    def has_room(self, welcome: Welcome, rank: int, size_bytes: int) -> bool:
        """Whether one more batch may be in flight. Lower priorities leave a place free, and their bytes don't count."""
        if self._sent_count == 0:
            return True
        if self._sent_count + (rank < self.priorities.highest) >= welcome.window_batches_max:
            return False
        ahead_bytes = self.priorities.bytes_ahead(rank)
        return ahead_bytes == 0 or ahead_bytes + size_bytes <= self.flow.bytes_max

    def deadlines_ms(self, now_ms: float) -> list[float]:
        """When an answer is overdue, or a pause ends."""
        times = [time_ms for time_ms in self.flow.cap.free_at_ms.values() if time_ms > now_ms]
        for chain in self._chains.values():
            first = chain.first_sent()
            # Until the PUBACK, the connection's liveness check applies.
            if first is not None and first.confirmed_ms is not None:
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
        if self._sent_count:
            return math.inf
        times_ms = [
            time_ms
            for chain in self._chains.values()
            if (pause := chain.pause) is not None
            and self.heard_ms < (time_ms := self._connected_ms + pause.steady_ms) < pause.until_ms
        ]
        return min(times_ms, default=math.inf)

    def reconnect(self, reason: str) -> None:
        """Ask for another connection, once."""
        if not any(isinstance(output, Reconnect) for output in self._outputs):
            self._outputs.append(Reconnect(reason=reason))

    def notice(self, event: str, **facts: object) -> None:
        """Ask the uplink to log a message."""
        self._outputs.append(Notice(event=event, facts=facts))

    def _transmit(self, now_ms: float, flight: InFlightBatch) -> None:
        flight.is_sent = True
        flight.tries += 1
        flight.sent_ms = now_ms
        flight.confirmed_ms = None
        if flight.first_sent_ms is None:
            flight.first_sent_ms = now_ms
        self._sent_count += 1
        stream = self._streams[flight.batch.stream]
        self.priorities.sent(stream, flight.link_bytes)
        self.flow.cap.spend(now_ms, flight.link_bytes, stream.priority)
        flight.queued_bytes = sum(other.link_bytes for other in self._unconfirmed())
        self._outputs.append(SendBatch(number=flight.batch.number, is_probe=flight.is_probing))

    def _return_unsent(self) -> None:
        """Return the unsent batches of an abandoned producer id, which need no answer."""
        for chain in [chain for chain in self._chains.values() if self._streams[chain.key.stream].producer is None]:
            for flight in [flight for flight in chain.flights if flight.tries == 0]:
                self._resolve(chain, flight, "returned")

    # Answers ---------------------------------------------------------------------------------------------------------

    def _stored(self, now_ms: float, chain: Chain, flight: InFlightBatch, records: int | None) -> None:
        if records is None and flight.is_probing:
            return  # an older bridge beside a newer one sent it, so it may be about the batch or its probe
        if records == 1 and flight.batch.record_count > 1:
            flight.stored_records = 1
            self._return_from(chain, flight)
            return
        if flight.tries == 1 and flight.is_sent:  # Karn: otherwise nobody knows which transmission was answered
            self.timeout.measured(now_ms - (flight.confirmed_ms or flight.sent_ms))
        chain.retries = 0
        chain.not_before_ms = 0.0
        self._last_stored_ms = now_ms
        self.flow.ceiling.delivered(flight.link_bytes)
        self._resolve(chain, flight, "stored")

    def _failed(self, now_ms: float, chain: Chain, flight: InFlightBatch, error: AckError) -> None:
        if error.code in PRODUCER_GONE:
            self.notice("uplink.producer_gone", producer_id=chain.key.producer_id, code=error.code)
            if flight.tries > 1:
                self._may_store_twice(flight, "the core has forgotten the batch's producer id")
                self._streams[chain.key.stream].doubted_events += flight.batch.record_count
            for stream in self._streams.values():
                if stream.producer == chain.key[:2]:
                    stream.producer = None
            self._break(chain)
            self._resolve(chain, flight, "returned")
        elif error.code == OUT_OF_ORDER:
            self._out_of_order(now_ms, chain, flight)
        elif error.code == STREAM_NOT_ALLOWED:
            stream = self._streams[chain.key.stream]
            if not stream.is_held:
                self.notice("uplink.stream_not_allowed", stream=stream.name, reason=error.reason)
            stream.is_held = True
            self._send_again(chain.flights)
        elif error.retriable:
            self._retry_from(now_ms, chain, flight)
        elif error.code == TOO_LARGE:
            hint = "the bridge's batch_bytes_max, or the topic's max.message.bytes"
            self._refused_for_size(flight, f"{error.reason} ({hint})")
        else:
            self._refuse(chain, flight, error.code, error.reason)

    def _may_store_twice(self, flight: InFlightBatch, reason: str) -> None:
        batch = flight.batch
        self.possible_duplicates += batch.record_count
        self.notice(
            "uplink.may_store_twice",
            stream=batch.stream,
            first_sequence=batch.first_sequence,
            last_sequence=batch.last_sequence,
            reason=reason,
        )

    def _refuse(self, chain: Chain, flight: InFlightBatch, code: str, reason: str) -> None:
        batch = flight.batch
        self.notice(
            "uplink.batch_refused",
            stream=batch.stream,
            first_sequence=batch.first_sequence,
            last_sequence=batch.last_sequence,
            records=batch.record_count,
            code=code,
            reason=reason,
        )
        flight.reason = f"{code}: {reason}"
        self._break(chain)
        self._resolve(chain, flight, "refused")

    def _out_of_order(self, now_ms: float, chain: Chain, flight: InFlightBatch) -> None:
        if self.welcome is None:
            return  # what follows from it depends on what the bridge can do; the batch is sent again anyway
        if flight.is_probing and flight.is_absent:
            self._return_from(chain, flight)
        elif not chain.stays_out_of_order(now_ms, flight):
            self._retry_from(now_ms, chain, flight)
        elif flight.is_probing:  # after a gap that proves nothing, so prefer a duplicate to a loss
            chain.retries = 0
            if chain.is_broken:
                self._may_store_twice(flight, "the batch is too large to be sent again unchanged")
            self._resolve(chain, flight, "returned" if chain.is_broken else "stored")
        elif flight.is_inherited and flight.batch.record_count > 1 and self._can_probe:
            flight.is_absent = True
            self._probe(chain)  # an earlier process may have left its probe in this place
        else:
            self._return_from(chain, flight)  # the handshake for the next producer id checks what else the core lacks

    def _return_from(self, chain: Chain, flight: InFlightBatch) -> None:
        """Return a batch that the core lacks, and all later ones, to be rebuilt under another producer id.

        Earlier batches of the chain still wait for their answers.
        """
        for behind in list(chain.flights)[chain.flights.index(flight) :]:
            self._resolve(chain, behind, "returned")

    def _break(self, chain: Chain) -> None:
        """Mark a chain as broken, because the core won't accept its later batches under this producer id.

        Wait for their answers, and then take a new id.
        """
        chain.is_broken = True
        for flight in chain.flights:
            flight.out_of_order = None
        self._send_again(chain.flights)

    def _resolve(self, chain: Chain, flight: InFlightBatch, fate: Fate) -> None:
        self._unsend(flight)
        flight.fate = fate
        chain.flights.remove(flight)
        if not chain.flights:
            del self._chains[chain.key]
        stream = self._streams[chain.key.stream]
        for cut in takewhile(BatchSet.is_stored, stream.batch_sets.values()):
            if not cut.is_settling:
                self._settle(cut)
        if fate != "stored":
            stream.producer = None  # the chain has a gap
            self._returning.add(stream.name)
        if fate == "returned":
            stream.due_rows += flight.batch.record_count - flight.stored_records

    def _settle_returned(self, cutting: str | None) -> None:
        """Return rows newest first, once no answer is pending, so that unbatched rows always follow batched ones."""
        for name in sorted(self._returning):
            batch_sets = self._streams[name].batch_sets
            if cutting != name and all(cut.is_resolved() for cut in batch_sets.values()):
                self._returning.discard(name)
                for number in sorted(batch_sets, reverse=True):
                    if not batch_sets[number].is_settling:
                        self._settle(batch_sets[number])

    def _settle(self, cut: BatchSet) -> None:
        cut.is_settling = True
        self._outputs.append(cut.outcome())

    # Batches that are too large --------------------------------------------------------------------------------------

    @property
    def _can_probe(self) -> bool:
        return self.welcome is not None and Feature.PROBE in self.welcome.features

    def _refused_for_size(self, flight: InFlightBatch, reason: str) -> None:
        chain = self._chains[ChainKey.of(flight.batch)]
        if flight.is_probing:
            self._return_unprobed(chain, flight)
        elif not flight.too_large:
            flight.was_refused_at_once = flight.tries == 1
            if flight.batch.record_count > 1:
                self._streams[chain.key.stream].too_large(flight.encoded_bytes or flight.batch.size_bytes)
            self._hold(chain, flight, reason)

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
            if flight.strikes >= (STRIKES_MAX if self._can_probe else STRIKES_COSTLY_MAX):
                self.flow.ceiling.failed(now_ms, size_bytes)
        elif flight.size_strikes >= STRIKES_COSTLY_MAX and size_bytes > self.flow.passed_bytes_max:
            self._refused_for_size(
                flight, f"the broker disconnects at batches of {size_bytes} bytes: raise its maximum packet size"
            )
        elif flight.strikes >= (STRIKES_COSTLY_MAX if may_be_size else STRIKES_MAX):
            self._pause(now_ms, flight, STUCK_PAUSE_MAX_MS, "connections end while the batch is being sent")

    def _pause(self, now_ms: float, flight: InFlightBatch, length_ms_max: float, reason: str) -> None:
        if flight.pause is None:
            flight.pause, batch = Pause(), flight.batch
            self.notice(
                "uplink.batch_stuck",
                stream=batch.stream,
                first_sequence=batch.first_sequence,
                size_bytes=batch.size_bytes,
                reason=reason,
            )
        flight.pause.extend(now_ms, self.heard_ms - self._connected_ms, length_ms_max)

    def _fit(self, now_ms: float, chain: Chain, limit: SizeLimit) -> None:
        """Hold back the batches that are known to be too large.

        If the chain's first batch is held, decide what to do with it.
        """
        ceiling_bytes = CEILING_TOLERANCE * self.flow.ceiling.size_bytes(now_ms)
        for flight in chain.flights:
            size_bytes = flight.batch.size_bytes
            if flight.is_sent or flight.too_large or flight.is_probing:
                continue
            if size_bytes > limit.size_bytes:
                self._hold(chain, flight, limit.exceeded_by(size_bytes))
            elif size_bytes > ceiling_bytes and flight.batch.record_count > 1:
                self._hold(chain, flight, f"batches of {size_bytes} bytes do not get through the broker or the link")
        while chain.flights:
            first = chain.flights[0]
            if not (first.too_large or first.is_probing) or (first.is_probing and self._can_probe):
                return
            if first.batch.record_count == 1:
                self._refuse(chain, first, TOO_LARGE, first.too_large)
            elif first.tries > 0 and self._can_probe:
                self._probe(chain)
            else:
                self._return_unprobed(chain, first)

    def _hold(self, chain: Chain, flight: InFlightBatch, reason: str) -> None:
        flight.too_large = reason
        self._send_again(list(chain.flights)[chain.flights.index(flight) :])
        if (records := flight.batch.record_count) > 1:
            self.notice("uplink.batches_smaller", stream=chain.key.stream, records=records, reason=reason)

    def _probe(self, chain: Chain) -> None:
        self._send_again(chain.flights)
        first = chain.flights[0]
        first.is_probing, first.out_of_order = True, None
        chain.retries = 0

    def _return_unprobed(self, chain: Chain, flight: InFlightBatch) -> None:
        """Return a batch without a probe, because the bridge is too old for probes or the first record alone is too
        large.
        """
        if flight.is_absent or flight.tries == 0 or flight.was_refused_at_once:
            self._return_from(chain, flight)
            return
        self._may_store_twice(flight, "the batch is too large to be sent again unchanged")
        self._break(chain)
        self._resolve(chain, flight, "returned")

    # Sending again ---------------------------------------------------------------------------------------------------

    def _retry_from(self, now_ms: float, chain: Chain, flight: InFlightBatch) -> None:
        if not flight.is_sent:
            return  # it answers an earlier transmission, and the batch already waits to be resent
        pause_ms = RETRY_MS.delay(chain.retries)
        self._count_round(now_ms, chain)
        chain.not_before_ms = now_ms + pause_ms
        position = chain.flights.index(flight)
        self._send_again(list(chain.flights)[position:])

    def _count_round(self, now_ms: float, chain: Chain) -> None:
        chain.retries += 1
        first = chain.flights[0]
        is_passed_over = first.first_sent_ms is not None and self._last_stored_ms > first.first_sent_ms
        if chain.retries >= STUCK_ROUNDS and is_passed_over and first.link_bytes >= STRIKE_BYTES_MIN:
            self._pause(now_ms, first, UNANSWERED_PAUSE_MAX_MS, "the core stores other batches, but not this one")

    def _send_again(self, flights: Iterable[InFlightBatch]) -> None:
        for flight in flights:
            self._unsend(flight)

    def _unsend(self, flight: InFlightBatch) -> None:
        if flight.is_sent:
            flight.is_sent = False
            flight.confirmed_ms = None
            self._sent_count -= 1
            self.priorities.landed(self._streams[flight.batch.stream], flight.link_bytes)

    def _unconfirmed(self) -> list[InFlightBatch]:
        return [flight for flight in self._by_number.values() if flight.is_sent and flight.confirmed_ms is None]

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
        self._send_again(chain.flights)
