"""Drives a sender and its chains, without a window."""

from dataclasses import replace

from tests.edge.window_script import a_batch
from tidegate_edge.uplink.in_flight import ChainKey, InFlightBatch, StreamWindow
from tidegate_edge.uplink.link import FlowLimit
from tidegate_edge.uplink.outputs import Notice, Settle
from tidegate_edge.uplink.sender import Sender
from tidegate_wire.uplink.messages import Ack, AckError

PRODUCER = (9, 0)


class Rig:
    """A sender with the streams `events` and `other`. Its batches have 10 records."""

    def __init__(self):
        self.streams = {name: StreamWindow(name, False, producer=PRODUCER) for name in ("events", "other")}
        self.stream, self.outputs = self.streams["events"], []
        self.sender = Sender(self.streams, self.outputs, FlowLimit())
        self.chains = self.sender.chains

    def add(self, number, *, is_sent=True, **fields):
        flight = InFlightBatch(replace(a_batch(number, base=10 * number), **fields), tries=0)
        self.chains.add(flight)
        if is_sent:
            self.chains.mark_sent(100.0, flight)
        return flight

    def chain(self, flight):
        return self.chains.by_key[ChainKey.of(flight.batch)]

    def answer(self, flight, code=None, *, retriable=False, **changes):
        batch, error = flight.batch, code and AckError(code=code, reason="a test", retriable=retriable)
        names = ("stream", "partition", "producer_id", "producer_epoch", "base_sequence")
        fields = {name: getattr(batch, name) for name in names} | {"records": batch.record_count} | changes
        self.sender.ack(200.0, Ack(error=error, **fields))

    def settlements(self, cutting=None):
        self.chains.settle_returned(cutting)
        return self._take(Settle)

    def notices(self):
        return [(notice.event, notice.facts) for notice in self._take(Notice)]

    def _take(self, kind):
        taken = [output for output in self.outputs if isinstance(output, kind)]
        self.outputs[:] = [output for output in self.outputs if not isinstance(output, kind)]
        return taken
