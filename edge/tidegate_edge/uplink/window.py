"""The uplink's window: what to send, to send again, to cut and to free. No I/O; time comes in as milliseconds.

A batch is written down before it is first sent, and stays in the window until every batch cut from the same rows has a
final answer and the log has settled the cut:

    stored      the core has it: the rows are freed
    refused     it will never be taken: kept for the operator, a loss record for the consumers
    returned    the core certainly does not have it, and can't take it under this producer id: its rows are cut again

Batches of one producer in one partition are a chain, which the core takes in order only. A retriable error or a missing
answer sends the chain again from there on, the same bytes (go-back-N). After a refusal or an answer that says that the
producer id is gone, the rest of the chain is not given up unheard: each batch is sent until it is answered, because an
earlier transmission may have been stored. Only then a fresh producer id is asked for (ADR 0003).

A batch that is too large, for the core, the bridge or a broker, may be stored all the same: by an earlier transmission,
when the limit was another. Once it is the first of its chain, its first record is sent alone under the same sequence, a
probe (ADR 0020). If that is stored, the core did not have the batch and never can: the rest is returned. If it is out
of order, the core is past this sequence, so it has the batch. That holds only where all before it is stored; therefore
cuts that are not stored whole are settled newest first, and no start finds a batch behind a gap.

A Kafka cluster recognises a producer's last five batches only, and takes an older one that is sent again for one that
is out of order. So no batch is cut that is further than that from the stream's oldest unsettled one, even if those
between are settled, and however large the bridge's window is, which all streams share.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from tidegate_edge.event_log.cuts import CutBatch
from tidegate_edge.uplink import limits
from tidegate_edge.uplink.flights import (
    COMPRESSION_MAX,
    TRIES_UNKNOWN,
    Chain,
    ChainKey,
    Cut,
    Fate,
    Flight,
    StreamWindow,
)
from tidegate_edge.uplink.greeting import Greeting
from tidegate_edge.uplink.link import FlowLimit, RetransmissionTimeout
from tidegate_edge.uplink.outputs import CutWanted, Notice, Output, Reconnect, SendBatch, TakeProducer
from tidegate_wire.identifiers import BatchSequence, ProducerEpoch, ProducerId
from tidegate_wire.records import SEQUENCE_MAX
from tidegate_wire.uplink.messages import Ack, AckError, Feature, Welcome

OUT_OF_ORDER: Final = "out_of_order_sequence_number"
STREAM_NOT_ALLOWED: Final = "stream_not_allowed"
TOO_LARGE: Final = "message_too_large"
PRODUCER_GONE: Final = frozenset({"unknown_producer_id", "invalid_producer_epoch", "producer_fenced"})
"""Answers that say nothing against the batch: the core has no state of its producer id, and has not stored it."""


class SizeLimit(NamedTuple):
    """The largest record batch that somebody on the way has said it takes."""

    size_bytes: int
    name: str
    """Whose, and what to set."""

    def exceeded_by(self, size_bytes: int) -> str:
        """For logs and loss records."""
        return f"{size_bytes} bytes, where {self.size_bytes} are taken; for more, raise {self.name}"


class Window:
    """One edge's window over all its streams. Call inputs, then carry out `take_outputs()`."""

    def __init__(
        self,
        *,
        streams: Iterable[tuple[str, bool]],
        in_flight: Sequence[CutBatch] = (),
        last_producer_id: ProducerId | None = None,
        cluster: str = "",
        linger_ms: float,
        gather_ms: float = 0.0,
    ) -> None:
        """`streams` are names, each with whether it is partitioned by device; `in_flight` is what the log had, cut for
        producer ids of `cluster`. Rows wait `gather_ms` for company, and `linger_ms` while a batch is on its way.
        """
        self.timeout = RetransmissionTimeout()
        self.flow = FlowLimit()
        self.limit: SizeLimit | None = None
        """The least of the bridge's and the broker's, as of the last welcome."""
        self._broker_limit: SizeLimit | None = None
        self._gather_ms = gather_ms
        self._streams = {name: StreamWindow(name, by_device) for name, by_device in streams}
        self._turns = deque(self._streams)
        self._linger_ms = linger_ms
        self._chains: OrderedDict[ChainKey, Chain] = OrderedDict()
        self._by_number: dict[int, Flight] = {}
        self._cutting: str | None = None
        self._returning: set[str] = set()
        """Streams with returned or refused batches that wait until no other answer is open."""
        self._producer: tuple[ProducerId, ProducerEpoch] | None = None
        self._taking: tuple[ProducerId, ProducerEpoch] | None = None
        self._cluster = cluster
        self._used: deque[ProducerId] = deque(maxlen=limits.PRODUCERS_REMEMBERED)
        self._next_base: dict[tuple[str, int], BatchSequence] = {}
        self._sent_count = 0
        self._sent_bytes = 0
        self._greeting: Greeting | None = None
        """None without a connection."""
        self._unanswered_since_ms: float | None = None
        self._last_ack_ms = 0.0
        self._now_ms = 0.0
        self._outputs: list[Output] = []
        if last_producer_id is not None:
            self._used.append(last_producer_id)
        for batch in in_flight:
            self._used.append(batch.producer_id)
            self._add(Flight(batch, TRIES_UNKNOWN, is_inherited=True))

    # Inputs ---------------------------------------------------------------------------------------------------------

    def connected(self, now_ms: float, session: str, limit: SizeLimit | None = None) -> None:
        """The broker took our subscriptions; `session` is a random word for this connection."""
        self._greeting = Greeting(session)
        self._broker_limit = limit
        self._last_ack_ms = now_ms
        for chain in self._chains.values():
            chain.retries = 0
            chain.not_before_ms = 0.0
        self._now_ms = now_ms

    def disconnected(self, now_ms: float, *, may_be_size: bool = False) -> None:
        """The connection is gone, perhaps over a packet's size; what was on its way may have arrived or not."""
        if unconfirmed := self._unconfirmed():
            self._strike(now_ms, max(unconfirmed, key=lambda flight: flight.link_bytes), may_be_size=may_be_size)
        if not self.hears_no_bridge(now_ms):
            self._unanswered_since_ms = None
        self._greeting = None
        self.flow.disconnected()
        for flight in self._by_number.values():
            flight.first_sent_ms = None
        for chain in self._chains.values():
            self._send_again(chain.flights)
        self._now_ms = now_ms

    def welcome(self, now_ms: float, welcome: Welcome) -> None:
        """A bridge answered; a welcome to another hello than the last is passed over."""
        greeting = self._greeting
        if greeting is None or greeting.pending is None or greeting.pending.session != welcome.session:
            return
        self._unanswered_since_ms = None
        self._enter(welcome.cluster)
        is_new_producer = greeting.pending.wants_producer_id
        if is_new_producer and not self._take_producer(welcome):
            greeting.answered_in_vain(now_ms + limits.RETRY_MS)
            return
        greeting.welcomed(welcome)
        of_bridge = SizeLimit(welcome.batch_bytes_max, f"batch_bytes_max of the bridge {welcome.bridge}".rstrip())
        self.limit = min(of_bridge, self._broker_limit or of_bridge)
        granted = {info.name: info.partitions for info in welcome.streams if info.name not in welcome.refused_streams}
        for stream in self._streams.values():
            was_held, stream.is_held = stream.is_held, stream.name not in granted
            stream.partitions = granted.get(stream.name, 0)
            if is_new_producer:
                stream.is_registered = not (stream.is_held or stream.cuts)
            if stream.is_held:
                greeting.again_by(now_ms + limits.RECHECK_MS)
                if not was_held:
                    reason = welcome.refused_streams.get(stream.name, "the bridge did not name it")
                    self._notice("uplink.stream_not_granted", stream=stream.name, reason=reason)
        self._check_registered()
        self._now_ms = now_ms

    def hello_by(self, time_ms: float) -> None:
        """Say hello again no later than that: what the last welcome said may have changed."""
        if self._greeting is not None:
            self._greeting.again_by(time_ms)

    def producer_taken(self, now_ms: float) -> None:
        """The producer id is written down; it may be used."""
        assert self._taking is not None
        self._producer, self._taking = self._taking, None
        self._next_base.clear()
        self._check_registered()
        self._now_ms = now_ms

    def confirmed(self, now_ms: float, number: int) -> None:
        """The broker has a batch."""
        flight = self._by_number.get(number)
        if flight is not None and flight.is_sent and flight.confirmed_ms is None:
            flight.confirmed_ms = now_ms
            self._expect_answer(now_ms)
            planned_bytes = 0 if flight.is_probing else int(flight.encoded_bytes / COMPRESSION_MAX)
            self.flow.confirmed(flight.link_bytes, flight.queued_bytes, now_ms - flight.sent_ms, planned_bytes)
        self._now_ms = now_ms

    def too_large(self, now_ms: float, sent: SendBatch, reason: str) -> None:
        """A transmission did not get past the broker for its size."""
        flight = self._by_number.get(sent.number)
        if flight is not None and flight.fate is None and flight.is_probing == sent.is_probe:
            self._refused_for_size(flight, reason)
        self._now_ms = now_ms

    def ack(self, now_ms: float, ack: Ack) -> None:
        """A bridge's answer to a batch; one for a batch that has its final answer is passed over."""
        self._last_ack_ms = now_ms
        self._unanswered_since_ms = None
        key = ChainKey(ProducerId(ack.producer_id), ProducerEpoch(ack.producer_epoch), ack.stream, ack.partition)
        chain = self._chains.get(key)
        if chain is not None:
            flight = next((item for item in chain.flights if item.batch.base_sequence == ack.base_sequence), None)
            if flight is not None and ack.error is None:
                self._stored(now_ms, chain, flight, ack.records)
            elif flight is not None and ack.error is not None and flight.is_meant_by(ack.records):
                self._failed(now_ms, chain, flight, ack.error)
        self._now_ms = now_ms

    def rows_available(self, now_ms: float, stream: str, count: int) -> None:
        """How many uncut rows a stream has now."""
        self._streams[stream].count_rows(now_ms, count)
        self._now_ms = now_ms

    def cut_made(self, now_ms: float, stream: str, batches: Sequence[CutBatch], encoded_bytes: int) -> None:
        """The batches asked for are written down; they took `encoded_bytes` before compression."""
        assert self._cutting == stream
        self._cutting = None
        state = self._streams[stream]
        records = sum(batch.record_count for batch in batches)
        size_bytes = sum(batch.size_bytes for batch in batches)
        state.measured(records, encoded_bytes, size_bytes)
        state.uncut_since_ms = now_ms
        for batch in batches:
            self._add(Flight(batch, 0, encoded_bytes=encoded_bytes * batch.size_bytes // size_bytes))
            if self._producer is not None and batch.producer_id == self._producer[0]:
                following = (batch.base_sequence + batch.record_count) % (SEQUENCE_MAX + 1)
                self._next_base[stream, batch.partition] = BatchSequence(following)
        self._now_ms = now_ms

    def cut_failed(self, now_ms: float, stream: str) -> None:
        """Nothing was cut: the rows were dropped meanwhile, or the only one was too large."""
        assert self._cutting == stream
        self._cutting = None
        self._now_ms = now_ms

    def settled(self, now_ms: float, cut: int) -> None:
        """The log has settled a cut."""
        for stream in self._streams.values():
            if (done := stream.cuts.pop(cut, None)) is not None:
                for flight in done.flights:
                    del self._by_number[flight.batch.number]
        self._now_ms = now_ms

    def tick(self, now_ms: float) -> None:
        """Time has passed; call it when `next_deadline_ms` comes."""
        for chain in list(self._chains.values()):
            self._check_answer_time(now_ms, chain)
        self._now_ms = now_ms

    # What the shell asks ---------------------------------------------------------------------------------------------

    def take_outputs(self) -> list[Output]:
        """What to do, in order; each is given once."""
        self._pump(self._now_ms)
        outputs, self._outputs = self._outputs, []
        return outputs

    def next_deadline_ms(self) -> float | None:
        """When `tick` has to be called next; None while only other inputs can change anything."""
        if self._greeting is None:
            return None
        times = [] if self._greeting.deadline_ms is None else [self._greeting.deadline_ms]
        if self._welcome is not None:
            for chain in self._chains.values():
                first = chain.first_sent()
                if first is not None and first.confirmed_ms is not None:  # until then it is the connection's affair
                    times.append(first.confirmed_ms + self.timeout.timeout_ms(chain.retries))
                if chain.not_before_ms > self._now_ms:
                    times.append(chain.not_before_ms)
            lingering = [stream for stream in self._streams.values() if stream.uncut_rows > 0]
            ends = [stream.uncut_since_ms + self._linger_ms for stream in lingering if stream.cuts]
            ends += [stream.gathered_ms(self._gather_ms) for stream in lingering]
            times += [end for end in ends if end > self._now_ms]  # one that has passed waits for room, not for time
        return min(times, default=None)

    def hears_no_bridge(self, now_ms: float) -> bool:
        """Whether hellos or batches have gone unanswered for long."""
        return self._unanswered_since_ms is not None and now_ms - self._unanswered_since_ms >= limits.UNANSWERED_MS

    @property
    def _welcome(self) -> Welcome | None:
        return None if self._greeting is None else self._greeting.welcome

    @property
    def _can_probe(self) -> bool:
        return self._welcome is not None and Feature.PROBE in self._welcome.features

    @property
    def is_welcomed(self) -> bool:
        """Whether a bridge answered on this connection."""
        return self._welcome is not None

    # Answers ---------------------------------------------------------------------------------------------------------

    def _expect_answer(self, now_ms: float) -> None:
        if self._unanswered_since_ms is None:
            self._unanswered_since_ms = now_ms

    def _stored(self, now_ms: float, chain: Chain, flight: Flight, records: int | None) -> None:
        if records is None and flight.is_probing:
            return  # of an older bridge beside a newer one: nobody knows what it is about
        if records == 1 and flight.batch.record_count > 1:
            flight.stored_records = 1
            self._return_from(chain, flight)
            return
        if flight.tries == 1 and flight.is_sent:  # Karn: otherwise nobody knows which transmission was answered
            self.timeout.measured(now_ms - (flight.confirmed_ms or flight.sent_ms))
        chain.retries = 0
        chain.not_before_ms = 0.0
        self._resolve(chain, flight, "stored")

    def _failed(self, now_ms: float, chain: Chain, flight: Flight, error: AckError) -> None:
        if error.code in PRODUCER_GONE:
            self._notice("uplink.producer_gone", producer_id=chain.key.producer_id, code=error.code)
            self._break(chain)
            self._resolve(chain, flight, "returned")
        elif error.code == OUT_OF_ORDER:
            self._out_of_order(now_ms, chain, flight)
        elif error.code == STREAM_NOT_ALLOWED:
            stream = self._streams[chain.key.stream]
            if not stream.is_held:
                self._notice("uplink.stream_not_allowed", stream=stream.name, reason=error.reason)
            stream.is_held = True
            self.hello_by(now_ms + limits.RECHECK_MS)
            self._send_again(chain.flights)
        elif error.retriable:
            self._retry_from(now_ms, chain, flight)
        elif error.code == TOO_LARGE:
            hint = "the bridge's batch_bytes_max, or the topic's max.message.bytes"
            self._refused_for_size(flight, f"{error.reason} ({hint})")
        else:
            self._refuse(chain, flight, error.code, error.reason)

    def _refuse(self, chain: Chain, flight: Flight, code: str, reason: str) -> None:
        batch = flight.batch
        self._notice(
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

    def _out_of_order(self, now_ms: float, chain: Chain, flight: Flight) -> None:
        if not self.is_welcomed:
            return  # what follows from it depends on what the bridge can do; the batch is sent again anyway
        if flight.is_probing and flight.is_absent:
            self._return_from(chain, flight)
        elif not chain.stays_out_of_order(now_ms, flight):
            self._retry_from(now_ms, chain, flight)
        elif flight.is_probing:  # behind a gap that tells nothing: rather twice than never
            chain.retries = 0
            self._resolve(chain, flight, "returned" if chain.is_broken else "stored")
        elif flight.is_inherited and flight.batch.record_count > 1 and self._can_probe:
            flight.is_absent = True
            self._probe(chain)  # an earlier process may have left its probe in this place
        else:
            if not chain.is_broken:
                reason = "the core lacks batches that it had acknowledged: was it put back to an older state?"
                key = chain.key
                self._notice("uplink.sequence_lost", stream=key.stream, producer_id=key.producer_id, reason=reason)
            self._return_from(chain, flight)

    def _return_from(self, chain: Chain, flight: Flight) -> None:
        """The core does not have the batch, so it can't have any behind it: their rows are cut again, under another
        producer id. What is before it in the chain waits for its answers as ever.
        """
        self._leave_producer(chain.key.producer_id)
        for behind in list(chain.flights)[chain.flights.index(flight) :]:
            self._resolve(chain, behind, "returned")

    def _break(self, chain: Chain) -> None:
        """The core will not take what follows in this chain under this producer id; hear it out, then leave the id."""
        chain.is_broken = True
        self._leave_producer(chain.key.producer_id)
        for flight in chain.flights:
            flight.out_of_order = None
        self._send_again(chain.flights)

    def _leave_producer(self, producer_id: ProducerId) -> None:
        if self._producer is not None and self._producer[0] == producer_id:
            self._producer = None

    def _resolve(self, chain: Chain, flight: Flight, fate: Fate) -> None:
        self._unsend(flight)
        flight.fate = fate
        chain.flights.remove(flight)
        if not chain.flights:
            del self._chains[chain.key]
        stream = self._streams[chain.key.stream]
        cut = stream.cuts[flight.batch.cut]
        if cut.is_stored():
            self._settle(cut)
        if fate != "stored":
            self._returning.add(stream.name)
        if fate == "returned":
            stream.due_rows += flight.batch.record_count - flight.stored_records

    def _settle_returned(self) -> None:
        """Rows go back in descending order, once no answer is open, so that uncut rows stay above all cut ones."""
        for name in sorted(self._returning):
            cuts = self._streams[name].cuts
            if self._cutting != name and all(cut.is_resolved() for cut in cuts.values()):
                self._returning.discard(name)
                for number in sorted(cuts, reverse=True):
                    if not cuts[number].is_settling:
                        self._settle(cuts[number])

    def _settle(self, cut: Cut) -> None:
        cut.is_settling = True
        self._outputs.append(cut.outcome())

    # Batches that are too large --------------------------------------------------------------------------------------

    def _refused_for_size(self, flight: Flight, reason: str) -> None:
        chain = self._chains[ChainKey.of(flight.batch)]
        if flight.is_probing:
            self._return_unprobed(chain, flight)
        elif not flight.too_large:
            flight.was_refused_at_once = flight.tries == 1
            if flight.batch.record_count > 1:
                self._streams[chain.key.stream].too_large(flight.encoded_bytes or flight.batch.size_bytes)
            self._hold(chain, flight, reason)

    def _strike(self, now_ms: float, flight: Flight, *, may_be_size: bool) -> None:
        """A connection ends over a batch. MQTT 3.1.1 has no other way to say that it is too large; and on a link that
        breaks before a batch is through, smaller ones help as well.
        """
        size_bytes = flight.batch.size_bytes
        if size_bytes < limits.STRIKE_BYTES_MIN:
            return
        flight.strikes += 1
        flight.size_strikes = flight.size_strikes + 1 if may_be_size else 0
        if flight.batch.record_count > 1 and not flight.is_probing:
            if flight.strikes >= (limits.STRIKES_MAX if self._can_probe else limits.STRIKES_COSTLY_MAX):
                self.flow.does_not_pass(now_ms, size_bytes)
        elif flight.size_strikes >= limits.STRIKES_COSTLY_MAX and size_bytes > self.flow.passed_bytes_max:
            self._refused_for_size(flight, f"the broker hangs up at {size_bytes} bytes: raise its maximum packet size")

    def _fit(self, now_ms: float, chain: Chain, limit: SizeLimit) -> None:
        """Hold back what is known not to pass, and decide on the chain's first batch if it is held."""
        for flight in chain.flights:
            size_bytes = flight.batch.size_bytes
            if flight.is_sent or flight.too_large or flight.is_probing:
                continue
            if size_bytes > limit.size_bytes:
                self._hold(chain, flight, limit.exceeded_by(size_bytes))
            elif size_bytes > self.flow.ceiling_bytes(now_ms) and flight.batch.record_count > 1:
                self._hold(chain, flight, f"batches of {size_bytes} bytes do not get through broker or link")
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

    def _hold(self, chain: Chain, flight: Flight, reason: str) -> None:
        flight.too_large = reason
        self._send_again(list(chain.flights)[chain.flights.index(flight) :])
        if (records := flight.batch.record_count) > 1:
            self._notice("uplink.batches_smaller", stream=chain.key.stream, records=records, reason=reason)

    def _probe(self, chain: Chain) -> None:
        self._send_again(chain.flights)
        first = chain.flights[0]
        first.is_probing, first.out_of_order = True, None
        chain.retries = 0

    def _return_unprobed(self, chain: Chain, flight: Flight) -> None:
        """The core can't be asked: the bridge is an older one, or the first record alone is too large."""
        if flight.is_absent or flight.tries == 0 or flight.was_refused_at_once:
            self._return_from(chain, flight)
            return
        first, last = flight.batch.first_sequence, flight.batch.last_sequence
        self._notice("uplink.may_store_twice", stream=chain.key.stream, first_sequence=first, last_sequence=last)
        self._break(chain)
        self._resolve(chain, flight, "returned")

    # Sending again ---------------------------------------------------------------------------------------------------

    def _retry_from(self, now_ms: float, chain: Chain, flight: Flight) -> None:
        if not flight.is_sent:
            return  # an answer to an earlier transmission: it waits to be sent again already
        pause_ms = min(limits.RETRY_MAX_MS, limits.RETRY_MS * 2 ** min(chain.retries, 16))
        chain.retries += 1
        chain.not_before_ms = now_ms + pause_ms
        position = chain.flights.index(flight)
        self._send_again(list(chain.flights)[position:])

    def _send_again(self, flights: Iterable[Flight]) -> None:
        for flight in flights:
            self._unsend(flight)

    def _unsend(self, flight: Flight) -> None:
        if flight.is_sent:
            flight.is_sent = False
            flight.confirmed_ms = None
            self._sent_count -= 1
            self._sent_bytes -= flight.link_bytes

    def _unconfirmed(self) -> list[Flight]:
        return [flight for flight in self._by_number.values() if flight.is_sent and flight.confirmed_ms is None]

    def _check_answer_time(self, now_ms: float, chain: Chain) -> None:
        first = chain.first_sent()
        if first is None or first.confirmed_ms is None:
            return
        if now_ms < first.confirmed_ms + self.timeout.timeout_ms(chain.retries):
            return
        assert first.first_sent_ms is not None
        if chain.retries + 1 >= limits.SILENT_ROUNDS_MAX and self._last_ack_ms <= first.first_sent_ms:
            self._strike(now_ms, first, may_be_size=False)  # some brokers confirm what they drop
            self._reconnect(
                f"the broker takes batches, but no bridge acknowledged one for {limits.SILENT_ROUNDS_MAX} rounds"
            )
            first.confirmed_ms = now_ms
            return
        chain.retries += 1
        self._send_again(chain.flights)

    def _reconnect(self, reason: str) -> None:
        if not any(isinstance(output, Reconnect) for output in self._outputs):
            self._outputs.append(Reconnect(reason=reason))

    # What comes next -------------------------------------------------------------------------------------------------

    def _pump(self, now_ms: float) -> None:
        """Do what the state allows: give up what was never sent, say hello, send, ask for a cut."""
        if self._welcome is not None and self.limit is not None:
            for chain in list(self._chains.values()):
                self._fit(now_ms, chain, self.limit)
        self._return_unsent()
        self._settle_returned()
        if self._greeting is None:
            return
        self._say_hello(now_ms, self._greeting)
        if self._welcome is not None:
            self._send(now_ms, self._welcome)
            self._ask_for_cut(now_ms, self._welcome)

    def _return_unsent(self) -> None:
        """What was cut for a producer id that is left by now, and never sent, needs no answer."""
        current = None if self._producer is None else self._producer[0]
        for chain in [chain for chain in self._chains.values() if chain.key.producer_id != current]:
            for flight in [flight for flight in chain.flights if flight.tries == 0]:
                self._resolve(chain, flight, "returned")

    def _say_hello(self, now_ms: float, greeting: Greeting) -> None:
        wants_producer_id = self._producer is None and self._taking is None and not self._has_open_cuts()
        output = greeting.next_output(now_ms, wants_producer_id=wants_producer_id)
        if isinstance(output, Reconnect):
            self._reconnect(output.reason)
        elif output is not None:
            self._expect_answer(now_ms)
            self._outputs.append(output)

    def _has_open_cuts(self) -> bool:
        """Whether a cut waits for its answer or to be settled, in a stream that the bridge takes."""
        return self._cutting is not None or any(stream.cuts and not stream.is_held for stream in self._streams.values())

    def _enter(self, cluster: str) -> None:
        """Another cluster has none of the batches on their way, and may know their producer ids from somebody else, or
        from a time when this edge was there before: then it would take new batches for old ones.
        """
        before, self._cluster = self._cluster, cluster or self._cluster
        if before in ("", self._cluster):
            return
        self._notice("uplink.cluster_changed", cluster=cluster, before=before)
        self._producer = None
        for chain in list(self._chains.values()):
            for flight in list(chain.flights):
                self._resolve(chain, flight, "returned")

    def _check_registered(self) -> None:
        """A stream that is granted late takes a new producer id: its log may be an older copy, or become one."""
        if not all(stream.is_held or stream.is_registered for stream in self._streams.values()):
            self._producer = None

    def _take_producer(self, welcome: Welcome) -> bool:
        if welcome.producer_id is None:
            return False
        producer_id = ProducerId(welcome.producer_id)
        if producer_id in self._used:
            self._notice("uplink.producer_id_used_before", producer_id=producer_id, bridge=welcome.bridge)
            return False
        self._used.append(producer_id)
        self._taking = (producer_id, ProducerEpoch(welcome.producer_epoch))
        self._outputs.append(
            TakeProducer(
                producer_id=producer_id, producer_epoch=ProducerEpoch(welcome.producer_epoch), cluster=welcome.cluster
            )
        )
        return True

    def _send(self, now_ms: float, welcome: Welcome) -> None:
        """Send what waits, a batch of each chain in turn, as far as window and flow allow."""
        waiting = [
            chain
            for chain in self._chains.values()
            if now_ms >= chain.not_before_ms and not self._streams[chain.key.stream].is_held
        ]
        while waiting:
            for chain in list(waiting):
                flight = chain.next_to_send()
                if flight is None:
                    waiting.remove(chain)
                    continue
                if not self._has_room(welcome, flight.link_bytes):
                    return
                self._chains.move_to_end(chain.key)
                self._transmit(now_ms, flight)

    def _transmit(self, now_ms: float, flight: Flight) -> None:
        flight.is_sent = True
        flight.tries += 1
        flight.sent_ms = now_ms
        flight.confirmed_ms = None
        if flight.first_sent_ms is None:
            flight.first_sent_ms = now_ms
        self._sent_count += 1
        self._sent_bytes += flight.link_bytes
        flight.queued_bytes = sum(other.link_bytes for other in self._unconfirmed())
        self._outputs.append(SendBatch(number=flight.batch.number, is_probe=flight.is_probing))

    def _has_room(self, welcome: Welcome, size_bytes: int) -> bool:
        if self._sent_count == 0:
            return True
        return self._sent_count < welcome.window_batches_max and self._sent_bytes + size_bytes <= self.flow.bytes_max

    def _ask_for_cut(self, now_ms: float, welcome: Welcome) -> None:
        if self._cutting is not None or self._producer is None or not self._has_room(welcome, 0):
            return
        assert self.limit is not None
        for name in list(self._turns):
            stream = self._streams[name]
            if stream.uncut_rows == 0 or now_ms < stream.gathered_ms(self._gather_ms) or not self._may_cut(stream):
                continue
            target_bytes = min(
                self.limit.size_bytes, self.flow.ceiling_bytes(now_ms), stream.target_bytes(self.flow.batch_bytes)
            )
            # Nagle: at once if nothing of the stream is on its way, otherwise a full batch or none for `linger_ms`.
            is_full = stream.uncut_rows * stream.event_bytes >= target_bytes
            is_on_its_way = not all(cut.is_stored() for cut in stream.cuts.values())
            if is_on_its_way and not is_full and now_ms < stream.uncut_since_ms + self._linger_ms:
                continue
            self._turns.remove(name)
            self._turns.append(name)
            self._cutting = name
            stream.due_rows = stream.uncut_rows
            self._outputs.append(
                CutWanted(
                    stream=name,
                    partitions=stream.partitions,
                    by_device=stream.by_device,
                    producer_id=self._producer[0],
                    producer_epoch=self._producer[1],
                    base_sequences={partition: base for (of, partition), base in self._next_base.items() if of == name},
                    target_bytes=target_bytes,
                    rows_max=limits.ROWS_MIN + int(limits.ROWS_MARGIN * target_bytes / stream.event_bytes),
                    batch_bytes_max=self.limit.size_bytes,
                )
            )
            return

    def _may_cut(self, stream: StreamWindow) -> bool:
        """Whether a further cut of the stream fits: none of another producer is open, and others keep room."""
        if stream.is_held or self._producer is None or self._welcome is None or self._cutting is not None:
            return False
        if any(cut.producer_id != self._producer[0] for cut in stream.cuts.values()):
            return False
        if any(not flight.is_sent for cut in stream.cuts.values() for flight in cut.flights if flight.fate is None):
            return False
        if stream.span >= min(limits.SPAN_BATCHES_MAX, self._welcome.window_batches_max):
            return False
        active = sum(1 for other in self._streams.values() if other.cuts or other.uncut_rows > 0)
        return len(stream.cuts) < max(1, self._welcome.window_batches_max - (active - 1))

    def _add(self, flight: Flight) -> None:
        batch = flight.batch
        if batch.stream not in self._streams:  # in the log from an earlier configuration
            self._streams[batch.stream] = StreamWindow(batch.stream, batch.device_partitions > 0)
            self._turns.append(batch.stream)
        self._by_number[batch.number] = flight
        key = ChainKey.of(batch)
        chain = self._chains.get(key)
        if chain is None:
            chain = self._chains[key] = Chain(key)
        chain.flights.append(flight)
        cuts = self._streams[batch.stream].cuts
        cut = cuts.get(batch.cut)
        if cut is None:
            stream = self._streams[batch.stream]
            cut = cuts[batch.cut] = Cut(batch.cut, stream.cuts_made, batch.stream, batch.producer_id)
            stream.cuts_made += 1
        cut.flights.append(flight)

    def _notice(self, event: str, **facts: object) -> None:
        self._outputs.append(Notice(event=event, facts=facts))
