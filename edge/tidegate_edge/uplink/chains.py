"""Keeps the batches in flight and their final answers, and decides when the log settles them. No I/O.

A batch is recorded before it is first sent. It stays here until every batch of its set has a final answer and the log
has settled the set. The final answers are:

    stored      the core has the batch, and its rows are freed
    refused     it will never be accepted; it is kept for the operator, and consumers get a loss record
    returned    the core lacks it and can't accept it from this producer id, so its rows are batched again

Stored batch sets are settled in their order, so that a stream's receipts never cover a batch that is still in flight.
"""

from collections import OrderedDict
from collections.abc import Iterable, Mapping
from itertools import takewhile

from tidegate_edge.uplink.in_flight import BatchSet, Chain, ChainKey, Fate, InFlightBatch, StreamWindow
from tidegate_edge.uplink.outputs import Notice, Output
from tidegate_edge.uplink.priorities import Priorities
from tidegate_wire.uplink.receipts import count_near


class Chains:
    """Owns the chains and the batch sets. It appends settlements and log messages to the window's `outputs`."""

    def __init__(self, streams: Mapping[str, StreamWindow], outputs: list[Output], priorities: Priorities) -> None:
        self.possible_duplicates = 0
        """How many events were sent again although the core may have had them."""
        self._streams = streams
        self._outputs = outputs
        self.by_key: OrderedDict[ChainKey, Chain] = OrderedDict()
        self.by_number: dict[int, InFlightBatch] = {}
        self._returning: set[str] = set()
        """Streams with returned or refused batches that wait until no other answer is open."""
        self.sent_count = 0
        self._priorities = priorities

    def add(self, flight: InFlightBatch) -> None:
        """Add a batch that has been recorded."""
        batch = flight.batch
        self.by_number[batch.number] = flight
        key = ChainKey.of(batch)
        chain = self.by_key.get(key)
        if chain is None:
            chain = self.by_key[key] = Chain(key)
        chain.flights.append(flight)
        batch_sets = self._streams[batch.stream].batch_sets
        cut = batch_sets.get(batch.cut)
        if cut is None:
            stream = self._streams[batch.stream]
            cut = batch_sets[batch.cut] = BatchSet(batch.cut, stream.batch_sets_built, batch.stream, batch.producer_id)
            stream.batch_sets_built += 1
        cut.flights.append(flight)

    def settled(self, cut: int) -> None:
        """Note that the log has settled a batch set."""
        for stream in self._streams.values():
            if (done := stream.batch_sets.pop(cut, None)) is not None:
                for flight in done.flights:
                    del self.by_number[flight.batch.number]

    def unanswered_events(self) -> int:
        """Return the number of events that were sent and have no final answer, so that the core may have them."""
        return sum(one.batch.record_count for chain in self.by_key.values() for one in chain.flights if one.tries)

    def unconfirmed(self) -> list[InFlightBatch]:
        """Return the batches that are sent, and have no PUBACK yet."""
        return [flight for flight in self.by_number.values() if flight.is_sent and flight.confirmed_ms is None]

    def is_sending_since(self, time_ms: float) -> bool:
        """Whether a batch that was sent before this time has not reached the broker yet."""
        return any(flight.sent_ms < time_ms for flight in self.unconfirmed())

    def is_retrying(self, stream: StreamWindow) -> bool:
        """Whether a batch of the stream is stuck, or has failed on this connection."""
        chains = self.by_key.values()
        return stream.stuck is not None or any(chain.retries for chain in chains if chain.key.stream == stream.name)

    def mark_sent(self, now_ms: float, flight: InFlightBatch) -> None:
        """Note that a batch is being transmitted."""
        flight.is_sent = True
        flight.tries += 1
        flight.sent_ms = now_ms
        flight.confirmed_ms = None
        if flight.first_sent_ms is None:
            flight.first_sent_ms = now_ms
        self.sent_count += 1
        self._priorities.sent(self._streams[flight.batch.stream], flight.link_bytes)

    def send_again(self, flights: Iterable[InFlightBatch]) -> None:
        """Make these batches wait for another transmission."""
        for flight in flights:
            self._unsend(flight)

    def resolve(self, chain: Chain, flight: InFlightBatch, fate: Fate) -> None:
        """Give a batch its final answer, and settle the batch sets that are stored now."""
        self._unsend(flight)
        flight.fate = fate
        chain.flights.remove(flight)
        if not chain.flights:
            del self.by_key[chain.key]
        stream = self._streams[chain.key.stream]
        for cut in takewhile(BatchSet.is_stored, stream.batch_sets.values()):
            if not cut.is_settling:
                self._settle(cut)
        if fate != "stored":
            stream.producer = None  # the chain has a gap
            self._returning.add(stream.name)
        if fate == "returned":
            stream.due_rows += flight.batch.record_count - flight.stored_records

    def refuse(self, chain: Chain, flight: InFlightBatch, code: str, reason: str) -> None:
        """Give up a batch that will never be accepted."""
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
        self.break_off(chain)
        self.resolve(chain, flight, "refused")

    def break_off(self, chain: Chain) -> None:
        """Mark a chain as broken, because the core won't accept its later batches under this producer id.

        Wait for their answers, and then take a new id.
        """
        chain.is_broken = True
        for flight in chain.flights:
            flight.out_of_order = None
        self.send_again(chain.flights)

    def return_from(self, chain: Chain, flight: InFlightBatch) -> None:
        """Return a batch that the core lacks, and all later ones, to be rebuilt under another producer id.

        Earlier batches of the chain still wait for their answers.
        """
        for behind in list(chain.flights)[chain.flights.index(flight) :]:
            self.resolve(chain, behind, "returned")

    def return_unsent(self) -> None:
        """Return the unsent batches of an abandoned producer id, which need no answer."""
        for chain in [chain for chain in self.by_key.values() if self._streams[chain.key.stream].producer is None]:
            for flight in [flight for flight in chain.flights if flight.tries == 0]:
                self.resolve(chain, flight, "returned")

    def return_all(self) -> None:
        """Return all batches to the log, because the edge now talks to another cluster, which has neither them nor the
        producer id.
        """
        for stream in self._streams.values():
            stream.producer = None
        for chain in list(self.by_key.values()):
            for flight in list(chain.flights):
                self.resolve(chain, flight, "returned")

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
                    self.resolve(self.by_key[ChainKey.of(batch)], flight, "returned")
                elif flight.fate == "stored":
                    flight.fate = "returned"
                    self._returning.add(stream.name)

    def settle_returned(self, cutting: str | None) -> None:
        """Return rows newest first, once no answer is pending, so that unbatched rows always follow batched ones."""
        for name in sorted(self._returning):
            batch_sets = self._streams[name].batch_sets
            if cutting != name and all(cut.is_resolved() for cut in batch_sets.values()):
                self._returning.discard(name)
                for number in sorted(batch_sets, reverse=True):
                    if not batch_sets[number].is_settling:
                        self._settle(batch_sets[number])

    def may_store_twice(self, flight: InFlightBatch, reason: str) -> None:
        """Count and log a batch's events as possible duplicates."""
        batch = flight.batch
        self.possible_duplicates += batch.record_count
        self.notice(
            "uplink.may_store_twice",
            stream=batch.stream,
            first_sequence=batch.first_sequence,
            last_sequence=batch.last_sequence,
            reason=reason,
        )

    def notice(self, event: str, **facts: object) -> None:
        """Ask the uplink to log a message."""
        self._outputs.append(Notice(event=event, facts=facts))

    def _settle(self, cut: BatchSet) -> None:
        cut.is_settling = True
        self._outputs.append(cut.outcome())

    def _unsend(self, flight: InFlightBatch) -> None:
        if flight.is_sent:
            flight.is_sent = False
            flight.confirmed_ms = None
            self.sent_count -= 1
            self._priorities.landed(self._streams[flight.batch.stream], flight.link_bytes)
