"""Tests the follower's rule for rollbacks against seeded histories of a stream."""

from contextlib import suppress
from random import Random

import pytest

from tests.runtime.model_stream import ModelStream
from tidegate_runtime.kafka_client.follower import StreamFollower
from tidegate_wire.errors import UnreachableError

HARMLESS = ("append", "append", "append", "reconnect", "expire")


class Reader:
    def __init__(self, stream):
        self.stream, self.held, self.restarts = stream, [], 0
        self.follower = StreamFollower("s", self.forget)

    def forget(self):
        self.held, self.restarts = [], self.restarts + 1

    async def read(self):
        async for read in self.follower.read_on(self.stream, range(len(self.stream.logs))):
            self.held += read.records


def change(stream, kind):
    """Change one partition, and return the records that were rolled back."""
    chance, before = stream.chance, stream.records()
    partition = chance.randrange(len(stream.logs))
    some = chance.randint(0, len(stream.logs[partition]))
    if kind == "expire":
        stream.expire(partition, some)
    elif kind == "compact" and some < len(stream.logs[partition]) - 1:
        del stream.logs[partition][some]
    elif kind == "damage":
        stream.append(b"x", partition=partition, is_damaged=True)
    elif kind in ("restore", "jump"):
        stream.restore(partition, some)
        stream.ends[partition] += 10**15 * (kind == "jump")
    elif kind == "recreate":
        stream.starts[partition] = 0
        stream.restore(partition, 0)
    if kind in ("append", "jump"):
        stream.append(*(chance.randbytes(8) for _ in range(chance.randint(1, 3))), partition=partition)
    stream.tenure += kind in ("reconnect", "restore", "jump", "recreate")
    return set() if kind in ("expire", "compact") else before - stream.records()


@pytest.mark.parametrize(
    ("kinds", "may_restart"),
    [
        ((*HARMLESS, "damage"), False),
        ((*HARMLESS, "compact"), True),
        (("append",) * 6 + ("reconnect", "compact", "restore", "jump", "recreate"), True),
    ],
    ids=["retention", "compaction", "rollbacks"],
)
async def test_a_reader_holds_each_record_once_and_in_order_and_none_that_was_rolled_back(kinds, may_restart):
    for seed in range(40):
        chance, lost = Random(seed), set()
        reader = Reader(stream := ModelStream(chance, partitions=2))
        stream.failure_rate = 0.1
        for _ in range(15):
            for kind in chance.choices(kinds, k=chance.randrange(6)):
                lost |= change(stream, kind)
            with suppress(UnreachableError):
                await reader.read()
                assert stream.records() <= set(reader.held), seed
                assert lost.isdisjoint(reader.held), seed
            for key in (b"0", b"1"):
                offsets = [record.offset for record in reader.held if record.key == key]
                assert offsets == sorted(set(offsets)), seed
        assert may_restart or not reader.restarts, seed


async def test_the_last_record_is_fetched_again_only_once_in_each_tenure():
    reader = Reader(stream := ModelStream(Random(1)))
    stream.append(b"a")
    trusted = []
    for stream.tenure in (1, 1, 2, 2, None, None):
        trusted.append(reader.follower.is_trusted(lambda *_: stream.tenure))
        await reader.read()
    assert trusted == [True, True, False, True, False, False]
    assert [size > 0 for size in stream.fetched_bytes] == [True, False, True, False, True, True]


async def test_a_stream_that_has_shrunk_in_the_same_tenure_is_read_again():
    reader = Reader(stream := ModelStream(Random(1)))
    stream.append(b"a", b"b")
    await reader.read()
    stream.restore(0, 0)
    stream.append(b"c")
    await reader.read()
    assert [record.value for record in reader.held] == [b"c"]
