"""Builds records byte by byte, also ones that no edge would write."""

from crc32c import crc32c

from tests.bridge.batches import SENT_MS, TIME_MS, own_headers
from tidegate_bridge.uplink.batch_checks import check_form
from tidegate_wire.records import BatchHeader, encode_headers, encode_record_body
from tidegate_wire.records.header import CRC_START, HEADER
from tidegate_wire.records.varint import encode_varint
from tidegate_wire.uplink.messages import Batch

OWN = own_headers("a")
AS_B = own_headers("b")
RECORDS_BYTES_MAX = 8 * 1024 * 1024


def record(index, headers=OWN, *, key=b"meter", value=b"42", time_delta_ms=0, attributes=0, extra=b"", off_by=0):
    body = bytes([attributes]) + encode_varint(time_delta_ms) + encode_varint(index)
    body += encode_record_body(key, value, encode_headers(headers)) + extra
    return encode_varint(len(body) + off_by) + body


def seal(payload, count, **fields):
    """A batch with a correct length and CRC, whatever it holds."""
    header = BatchHeader(0, 49 + len(payload), -1, 2, 0, 0, count - 1, TIME_MS, TIME_MS, 7, 0, 0, count)
    header = header._replace(**fields)
    crc = crc32c(HEADER.pack(*header)[CRC_START:] + payload)
    return HEADER.pack(*header._replace(crc=crc)) + payload


def formed(record_batch, stream="events", edge="a"):
    batch = Batch(stream=stream, partition=0, record_batch=record_batch, sent_ms=SENT_MS)
    return check_form(edge, batch, 1_000_000, RECORDS_BYTES_MAX)


def random_records(random, count):
    def text(*sizes):
        return random.randbytes(random.randrange(random.choice(sizes)))

    names = [b"unit", b"", "größe".encode(), b"user.edge", b"topic", b"edge-clock", b"x" * 70]
    return [
        record(
            index,
            own_headers("a", random.randrange(10 ** random.randrange(1, 17)))
            + [(random.choice(names), text(5, 300)) for _ in range(random.choice([0, 0, 0, random.randrange(10)]))],
            key=text(20, 20, 300),
            value=random.choice([text(8, 100, 2_000), encode_headers(AS_B), record(index + 1, AS_B)]),
            time_delta_ms=random.choice([index, -index, random.randrange(-TIME_MS, TIME_MS)]),
        )
        for index in range(count)
    ]
