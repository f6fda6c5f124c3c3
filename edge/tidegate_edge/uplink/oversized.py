"""Decides what happens to a batch that is too large. No I/O.

A batch that is too large for the core, the bridge or a broker may have been stored earlier, under a higher limit. Once
it is first in its chain, the edge sends a probe: the batch's first record alone, with the same sequence (ADR 0020). If
the probe is stored, the core never had the batch and never will, so the rest is returned. If the probe is out of order,
the core is past this sequence and has the batch. That holds only if all earlier batches are stored. So partly stored
sets are settled newest first, and a restart never finds a batch after a gap.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from tidegate_edge.uplink.chains import Chains
from tidegate_edge.uplink.in_flight import Chain, ChainKey, InFlightBatch, StreamWindow
from tidegate_edge.uplink.link import Ceiling

TOO_LARGE: Final = "message_too_large"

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


class OversizedBatches:
    """Holds back the batches that exceed a limit, and then probes, returns or refuses each."""

    def __init__(self, streams: Mapping[str, StreamWindow], chains: Chains, ceiling: Ceiling) -> None:
        self._streams = streams
        self._chains = chains
        self._ceiling = ceiling

    def refused(self, flight: InFlightBatch, reason: str) -> None:
        """Note that a batch or its probe was refused because of its size."""
        chain = self._chains.by_key[ChainKey.of(flight.batch)]
        if flight.is_probing:
            self._return_unprobed(chain, flight)
        elif not flight.too_large:
            flight.was_refused_at_once = flight.tries == 1
            if flight.batch.record_count > 1:
                self._streams[chain.key.stream].too_large(flight.encoded_bytes or flight.batch.size_bytes)
            self._hold(chain, flight, reason)

    def fit(self, now_ms: float, chain: Chain, limit: SizeLimit) -> None:
        """Hold back the batches that are known to be too large.

        If the chain's first batch is held, decide what to do with it.
        """
        ceiling_bytes = CEILING_TOLERANCE * self._ceiling.size_bytes(now_ms)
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
            if not first.too_large or first.is_probing:
                return
            if first.batch.record_count == 1:
                self._chains.refuse(chain, first, TOO_LARGE, first.too_large)
            elif first.tries > 0:
                self.probe(chain)
            else:
                self._chains.return_from(chain, first)

    def probe(self, chain: Chain) -> None:
        """Send a probe in place of the chain's first batch."""
        self._chains.send_again(chain.flights)
        first = chain.flights[0]
        first.is_probing, first.out_of_order = True, None
        chain.retries = 0

    def _hold(self, chain: Chain, flight: InFlightBatch, reason: str) -> None:
        flight.too_large = reason
        self._chains.send_again(list(chain.flights)[chain.flights.index(flight) :])
        if (records := flight.batch.record_count) > 1:
            self._chains.notice("uplink.batches_smaller", stream=chain.key.stream, records=records, reason=reason)

    def _return_unprobed(self, chain: Chain, flight: InFlightBatch) -> None:
        """Return a batch without a probe, because its first record alone is too large."""
        if flight.is_absent or flight.tries == 0 or flight.was_refused_at_once:
            self._chains.return_from(chain, flight)
            return
        self._chains.may_store_twice(flight, "the batch is too large to be sent again unchanged")
        self._chains.break_off(chain)
        self._chains.resolve(chain, flight, "returned")
