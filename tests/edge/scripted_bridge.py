"""Provides a scripted bridge and core, which answer over a real broker by rules that the test sets."""

import asyncio
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any

from tests.edge.support import EDGE
from tests.support.waiting import until
from tidegate_edge.uplink.broker_client import BrokerClient
from tidegate_edge.uplink.link import FastPings
from tidegate_runtime.address import Address
from tidegate_wire.mqtt.packets import Connect
from tidegate_wire.records import BatchHeader, Record, check_batch, read_records
from tidegate_wire.uplink.messages import REQUIRED_OF_BRIDGE, Ack, AckError, Batch, Feature, Hello, StreamInfo, Welcome
from tidegate_wire.uplink.receipts import CHECK_AGAIN, CHECK_REQUEST, ReceiptAnswer, Shortfall
from tidegate_wire.uplink.status_report import StatusReport
from tidegate_wire.uplink.topics import FROM_EDGE, UplinkKind, filter_for, parse_topic, topic

Rule = Callable[[Batch, BatchHeader], AckError | None]


@dataclass
class ScriptedBridge:
    """Keeps what it takes, by (stream, partition); batches of a producer must come in order, as in Kafka."""

    port: int
    partitions: int = 1
    batch_bytes_max: int = 1_000_000
    window_batches_max: int = 5
    rule: Rule | None = None
    """May refuse a batch."""
    is_answering: bool = True
    hellos: list[Hello] = field(default_factory=list)
    received: list[bytes] = field(default_factory=list)
    """Every batch message as it came."""
    status_reports: list[StatusReport] = field(default_factory=list)
    stored: dict[tuple[str, int], list[Record]] = field(default_factory=dict)
    next_producer_id: int = 1000
    features: frozenset[Feature] = REQUIRED_OF_BRIDGE
    cause: str = Shortfall.ROLLED_BACK
    batches: list[tuple[str, int, BatchHeader]] = field(default_factory=list)
    """The stream, partition and header of each stored batch."""
    _ends: dict[tuple[str, int, int], int] = field(default_factory=dict)
    _seen: dict[tuple[str, int, int, int], int] = field(default_factory=dict)
    _is_fenced: bool = False
    _client: BrokerClient | None = None

    async def __aenter__(self) -> ScriptedBridge:
        self._client = BrokerClient(
            Connect(client_id="bridge", keep_alive_s=30),
            on_message=self._received,
            fast_pings=FastPings(),
            on_look=lambda *_: None,
            on_lost=lambda _: None,
        )
        await self._client.open(Address("127.0.0.1", self.port), tuple(filter_for(kind) for kind in FROM_EDGE))
        return self

    async def __aexit__(self, *_: Any) -> None:
        assert self._client is not None
        await self._client.close(1.0)

    def records(self, stream: str = "events") -> list[Record]:
        return [record for (name, _), records in sorted(self.stored.items()) if name == stream for record in records]

    async def until_stored(self, count: int, stream: str = "events", timeout_s: float = 20.0) -> None:
        await until(lambda: len(self.records(stream)) >= count, f"{count} events of {stream} are stored", timeout_s)

    def roll_back(self, batches: int, *, is_noticed: bool = True) -> None:
        """Keep only the first batches, and ask the edge for a handshake if the bridge notices that."""
        while len(self.batches) > batches:
            stream, partition, header = self.batches.pop()
            del self.stored[stream, partition][-header.record_count :]
            del self._seen[stream, partition, header.producer_id, header.base_sequence]
            self._ends[stream, partition, header.producer_id] = header.base_sequence
        if is_noticed:
            self._is_fenced = True
            self._send(UplinkKind.WELCOME, CHECK_REQUEST)

    def back_up(self) -> Callable[[], None]:
        """Return a function that restores the present state, whatever has happened since."""
        backup = deepcopy((self.stored, self.batches, self._ends, self._seen))

        def restore() -> None:
            self.stored, self.batches, self._ends, self._seen = deepcopy(backup)
            self.roll_back(len(self.batches))

        return restore

    def _verdicts(self, hello: Hello) -> dict[str, ReceiptAnswer]:
        verdicts = {}
        for stream, (_, receipts) in hello.receipts.items():
            held = tuple(self._ends.get((stream, one.partition, one.producer_id), 0) for one in receipts)
            if held != tuple(one.records for one in receipts):
                verdicts[stream] = ReceiptAnswer(held, self.cause)
        return verdicts

    def _send(self, kind: UplinkKind, payload: bytes) -> None:
        assert self._client is not None
        self._client.publish(topic(EDGE, kind), payload)

    def _received(self, name: str, payload: bytes) -> None:
        parsed = parse_topic(name)
        assert parsed is not None
        if parsed[1] is UplinkKind.STATUS_REPORT:
            self.status_reports.append(StatusReport.decode(payload))
        elif parsed[1] is UplinkKind.HELLO:
            self._hello(Hello.decode(payload))
        else:
            self._batch(payload)

    def _hello(self, hello: Hello) -> None:
        self.hellos.append(hello)
        if not self.is_answering:
            return
        if hello.wants_producer_id:
            self.next_producer_id += 1
        welcome = Welcome(
            session=hello.session,
            producer_id=self.next_producer_id if hello.wants_producer_id else None,
            producer_epoch=0,
            streams=tuple(StreamInfo(name=name, partitions=self.partitions) for name in hello.streams),
            batch_bytes_max=self.batch_bytes_max,
            window_batches_max=self.window_batches_max,
            features=tuple(self.features),
            verdicts=self._verdicts(hello),
        )
        self._is_fenced = False
        self._send(UplinkKind.WELCOME, welcome.encode())

    def _batch(self, payload: bytes) -> None:
        self.received.append(payload)
        batch = Batch.decode(payload)
        header = check_batch(memoryview(batch.record_batch))
        assert len(batch.record_batch) <= self.batch_bytes_max
        error = self.rule(batch, header) if self.rule is not None else None
        if self._is_fenced:
            error = AckError(code=CHECK_AGAIN, reason="rolled back", retriable=True)
        if error is None:
            error = self._store(batch, header)
        if self.is_answering:
            ack = Ack(
                stream=batch.stream,
                partition=batch.partition,
                producer_id=header.producer_id,
                producer_epoch=header.producer_epoch,
                base_sequence=header.base_sequence,
                offset=self._seen.get((batch.stream, batch.partition, header.producer_id, header.base_sequence)),
                error=error,
                records=header.record_count,
            )
            self._send(UplinkKind.ACK, ack.encode())

    def _store(self, batch: Batch, header: BatchHeader) -> AckError | None:
        chain = (batch.stream, batch.partition, header.producer_id)
        if (*chain, header.base_sequence) in self._seen:
            return None
        if header.base_sequence != self._ends.get(chain, 0):
            return AckError(code="out_of_order_sequence_number", reason="a gap", retriable=True)
        self._seen[*chain, header.base_sequence] = len(self.stored.get(chain[:2], ()))
        self.batches.append((batch.stream, batch.partition, header))
        self._ends[chain] = header.base_sequence + header.record_count
        self.stored.setdefault((batch.stream, batch.partition), []).extend(read_records(batch.record_batch))
        return None


async def quiet(seconds: float = 0.2) -> None:
    """Let messages that are under way arrive: what must not happen gets the chance to."""
    await asyncio.sleep(seconds)
