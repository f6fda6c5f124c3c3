"""What the bridge verifies inside a batch: every record is readable, and names the edge that sent it."""

import asyncio
import json
from random import Random

import pytest
import zstandard

from tests.bridge.batches import TIME_MS, own_headers
from tests.bridge.raw_records import AS_B, OWN, RECORDS_BYTES_MAX, formed, random_records, record, seal
from tidegate_bridge.uplink import record_checks
from tidegate_bridge.uplink.batch_checks import TIMESTAMP_MS_MAX, CheckedBatch
from tidegate_bridge.uplink.record_checks import check_records
from tidegate_bridge.uplink.record_pattern import match_records
from tidegate_bridge.uplink.verifier import Verifier
from tidegate_wire.records import check_batch, encode_headers, read_records
from tidegate_wire.uplink.messages import AckError


def verify(record_batch, stream="events"):
    checked = formed(record_batch, stream)
    if isinstance(checked, AckError):
        return checked
    steps = check_records(checked)
    try:
        while True:
            next(steps)
    except StopIteration as finished:
        return finished.value


def refusal(record_batch, stream="events"):
    result = verify(record_batch, stream)
    assert isinstance(result, AckError)
    assert not result.retriable
    return result.code


def among_good_ones(position, make):
    return seal(b"".join(make(index) if index == position else record(index) for index in range(100)), 100)


@pytest.mark.parametrize("seed", range(5))
def test_valid_batches_pass_unchanged_even_if_payloads_imitate_other_edges(seed):
    records = b"".join(random_records(Random(seed), 600))
    for batch in (seal(records, 600), seal(zstandard.compress(records), 600, attributes=4)):
        result = verify(batch)
        assert result.record_batch is batch
        assert result.last_sequence == int(dict(list(read_records(batch))[-1].headers)[b"sequence"])


def test_the_fast_path_takes_the_records_that_edges_usually_write():
    further = [(b"content-type", b"application/json")] * 7
    records = [
        record(size, OWN + further[: size % 8], value=bytes(size), key=bytes(size % 256)) for size in range(1536)
    ]
    data = b"".join(records)
    last_sequence = int(dict(OWN)[b"sequence"])
    assert match_records(memoryview(data), b"a", 0) == (len(records), len(data), last_sequence)
    first, truncated = record(20_000, own_headers("a", 77)), record(20_001)[:-1]
    assert match_records(memoryview(first + truncated), b"a", 20_000) == (1, len(first), 77)


@pytest.mark.parametrize("position", [0, 50, 99])
@pytest.mark.parametrize(
    "headers",
    [
        AS_B,
        OWN[1:],
        [*AS_B[:1], *OWN],
        [*OWN[1:], AS_B[0]],
        [(b"edge", None), *OWN],
        own_headers("a "),
        own_headers(""),
    ],
)
def test_a_record_that_does_not_name_its_edge_is_refused(position, headers):
    hidden = encode_headers(OWN)
    assert refusal(among_good_ones(position, lambda index: record(index, headers, value=hidden))) == "wrong_edge"


@pytest.mark.parametrize("position", [0, 50, 99])
def test_a_record_without_headers_gets_the_name_of_its_edge(position):
    batch = among_good_ones(position, lambda index: record(index, [], value=encode_headers(AS_B)))
    result = verify(batch)
    assert check_batch(result.record_batch) == result.header
    expected = list(read_records(batch))
    expected[position] = expected[position]._replace(headers=(OWN[0],))
    assert list(read_records(result.record_batch)) == expected


@pytest.mark.parametrize("position", [0, 50, 99])
@pytest.mark.parametrize("is_compressed", [False, True])
def test_a_user_property_named_edge_from_a_first_release_edge_is_renamed(position, is_compressed):
    batch = among_good_ones(
        position, lambda index: record(index, [*OWN, AS_B[0], (b"k", b"v"), (b"edge", None), OWN[0]])
    )
    batch = seal(zstandard.compress(batch[61:]), 100, attributes=4) if is_compressed else batch
    result = verify(batch)
    assert check_batch(result.record_batch) == result.header
    assert result.header[5:] == check_batch(batch)[5:], "producer id, sequence and count still identify the batch"
    expected = list(read_records(batch))
    renamed = (*OWN, (b"user.edge", b"b"), (b"k", b"v"), (b"user.edge", None), OWN[0])
    expected[position] = expected[position]._replace(headers=renamed)
    assert list(read_records(result.record_batch)) == expected


@pytest.mark.parametrize("position", [0, 50, 99])
@pytest.mark.parametrize(
    "fault",
    [
        {"off_by": 1},
        {"off_by": -1},
        {"off_by": -1_000},
        {"extra": b"\0"},
        {"attributes": 1},
        {"value": None},
        {"time_delta_ms": -TIME_MS - 1},
        {"time_delta_ms": TIMESTAMP_MS_MAX},
        {"time_delta_ms": 2**63 - 1},
        {"headers": [*OWN, (b"\xff", b"")]},
        {"headers": [*OWN, (b"\xed\xa0\x80", b"")]},
        {"headers": [*OWN, (b"edge\0", b"b")]},
        {"headers": OWN[:3]},
        {"headers": [OWN[0], *OWN[2:]]},
        {"headers": [*OWN[:2], (b"sequence", b"x"), OWN[3]]},
        {"headers": [*OWN[:3], (b"received", b"9" * 19)]},
        {"headers": OWN + [(b"", b"")] * 100_000},
    ],
)
def test_a_record_that_would_stop_a_reader_is_refused(position, fault):
    assert refusal(among_good_ones(position, lambda index: record(index, **fault))) == "malformed_batch"


THREE = record(0) + record(1) + record(2)
FRAME = zstandard.compress(THREE)


@pytest.mark.parametrize(
    "batch",
    [
        seal(THREE, 2),
        seal(THREE, 1),
        seal(THREE, 4),
        seal(THREE + b"\0", 3),
        seal(record(0) + record(0) + record(2), 3),
        seal(record(0) + record(2) + record(1), 3),
        *(seal(THREE, 3, attributes=attributes) for attributes in (1, 2, 3, 4, 5, 8, 16, 32, 64, -32768)),
        seal(THREE, 3, base_timestamp_ms=-1),
        seal(THREE, 3, max_timestamp_ms=0),
        seal(THREE, 3, max_timestamp_ms=2**63 - 1),
        seal(FRAME[:-1], 3, attributes=4),
        seal(FRAME + b"\0", 3, attributes=4),
        seal(FRAME + FRAME, 3, attributes=4),
        seal(FRAME, 2**31 - 1, attributes=4),
        seal(b"\x50\x2a\x4d\x18\x01\0\0\0x" + FRAME, 3, attributes=4),
        seal(zstandard.ZstdCompressor(write_content_size=False).compress(THREE), 3, attributes=4),
        seal(b"", 3, attributes=4),
    ],
    ids=lambda _: "",
)
def test_a_batch_that_would_stop_a_reader_is_refused(batch):
    assert refusal(batch) == "malformed_batch"


def test_a_batch_may_decompress_to_the_limit_and_no_further():
    def of(size_bytes):
        return seal(zstandard.compress(record(0, value=bytes(size_bytes))), 1, attributes=4)

    assert isinstance(verify(of(RECORDS_BYTES_MAX - 100)), CheckedBatch)
    assert refusal(of(RECORDS_BYTES_MAX)) == "message_too_large"


LOSS = {"edge": "a", "stream": "s", "first_sequence": 1, "last_sequence": 2, "count": 2, "reason": "ü", "time_ms": 1}


def loss(value, key=b"a"):
    return seal(record(0, key=b"a", value=json.dumps(LOSS).encode()) + record(1, key=key, value=value), 2)


def loss_with(text):
    return loss(json.dumps(LOSS).encode()[:-1] + b"," + text + b"}")


def test_loss_records_name_their_edge_for_every_json_parser():
    stream = "tidegate.losses"
    assert isinstance(verify(loss_with(b'"device":"b"'), stream), CheckedBatch)
    assert refusal(loss(json.dumps(LOSS | {"edge": "b"}).encode()), stream) == "wrong_edge"
    assert refusal(loss(json.dumps(LOSS).encode(), key=b"b"), stream) == "wrong_edge"
    for batch in (
        loss(b'{"edge":"b",' + json.dumps(LOSS).encode()[1:]),
        *map(loss_with, (b'"Edge":"b"', b'"edge\\u0000":"b"', b'"\\u0065dge":"a"', b'"x":NaN', b'"x":1e999')),
        *map(loss_with, (b'"x":"\\ud800"', b'"x":' + b"[" * 50 + b"]" * 50)),
        loss(json.dumps(LOSS).encode("utf-16")),
        loss(json.dumps(LOSS | {"count": "2"}).encode()),
        loss(b"[]"),
    ):
        assert refusal(batch, stream) == "malformed_batch"


@pytest.mark.parametrize("seed", range(4))
def test_damaged_batches_get_one_verdict_with_and_without_the_fast_path(seed, monkeypatch):
    random, batches = Random(seed), []
    for _ in range(600):
        data = bytearray(b"".join(record(index, OWN + [(b"edgf", b"b")] * (index % 3)) for index in range(6)))
        data = data if random.random() < 0.7 else bytearray(b"".join(random_records(random, 6)))
        at = random.randrange(len(data))
        changes = [
            bytes([data[at] ^ 1 << random.randrange(8)]),
            bytes([(data[at] - 1) % 256]),
            random.randbytes(2),
            b"",
        ]
        data[at : at + 1] = random.choice(changes)
        batches.append(seal(bytes(data), 6))
    results = list(map(verify, batches))
    passed = [result for result in results if isinstance(result, CheckedBatch)]
    assert 30 < len(passed) < 570
    for result in passed:
        records = list(read_records(result.record_batch))
        assert [one.offset for one in records] == list(range(6))
        assert all({value for name, value in one.headers if name == b"edge"} == {b"a"} for one in records)
    monkeypatch.setattr(record_checks, "match_records", lambda *_: None)
    for fast, slow in zip(results, map(verify, batches), strict=True):
        assert fast == slow if isinstance(slow, CheckedBatch) else isinstance(fast, AckError)


async def test_a_large_batch_delays_its_own_edge_only():
    unusual = [*OWN[1:], OWN[0]]
    large = seal(zstandard.compress(b"".join(record(index, unusual) for index in range(5_000))), 5_000, attributes=4)
    verifier, results = Verifier(), asyncio.Queue()
    verifier.verify(formed(large), results.put_nowait)
    verifier.verify(formed(seal(record(0), 1)), results.put_nowait)
    await asyncio.sleep(0)
    assert results.empty(), "the event loop runs while the large batch is checked"
    verifier.verify(formed(seal(record(0, AS_B), 1), edge="b"), results.put_nowait)
    finished = [await results.get() for _ in range(3)]
    assert [(one.edge, one.header.record_count) for one in finished] == [("b", 1), ("a", 5_000), ("a", 1)]
