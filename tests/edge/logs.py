"""Fills an event log, builds its batches and damages its file."""

from tests.edge.support import burst, event
from tidegate_edge.event_log import AddBatchSet, EncodedBatch, EventLog, RecordedBatch
from tidegate_edge.event_log.changes import Change
from tidegate_wire.identifiers import BatchSequence, EventSequence, ProducerEpoch, ProducerId

MIB = 1024 * 1024
EVENTS = 603


async def cut(
    log: EventLog, first: int, last: int, *, stream: str = "events", base: int = 0, records: int | None = None
) -> tuple[RecordedBatch, ...]:
    return await log.change(
        AddBatchSet(
            stream=stream,
            read_from=log.stats.streams[stream].first_unbatched,
            first_sequence=EventSequence(first),
            last_sequence=EventSequence(last),
            device_partitions=0,
            producer_id=ProducerId(7),
            producer_epoch=ProducerEpoch(0),
            batches=[
                EncodedBatch(
                    partition=0,
                    base_sequence=BatchSequence(base),
                    record_count=last - first + 1 if records is None else records,
                    record_batch=b"x" * 100,
                    crc=1,
                )
            ],
        )
    )


async def fill(log):
    for first in range(1, EVENTS + 1, 40):
        numbers = range(first, min(first + 40, EVENTS + 1))
        await log.append([burst(numbers)] if first % 120 == 1 else [event(number) for number in numbers], b"note")


def flip(path, sequence):
    """One bit in the payload of an event."""
    content, payload = path.read_bytes(), b'"sequence": %d}' % sequence
    assert payload in content
    path.write_bytes(content.replace(payload, payload.replace(b"s", b"r")))


class TakeNotes(Change):
    def apply(self, transaction):
        return transaction.take_notes()
