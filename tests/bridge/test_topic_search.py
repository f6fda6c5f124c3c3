"""The bridge's search for a batch's topics finds those that parsing finds, or gives up."""

from tests.support.seeds import seeded
from tidegate_bridge.uplink.reader_mappings import search_topics
from tidegate_wire.records import HEADER_BYTES, RecordBatchBuilder


def searched(messages):
    batch = RecordBatchBuilder()
    for topic, payload in messages:
        batch.append(0, b"probe", payload, [(b"edge", b"plant-7"), (b"topic", topic.encode()), (b"sequence", b"1")])
    return search_topics(batch.build()[HEADER_BYTES:], len(messages))


def test_topics_of_any_length_are_found():
    chance = seeded()
    topics = ["".join(chance.choices("ab/é", k=length)) for length in (0, 1, 40, 63, 64, 85, 8_192, 30_000)]
    assert searched([(one, chance.randbytes(20)) for one in topics * 2]) == set(topics)


def test_the_headers_name_in_a_payload_or_a_topic_ends_the_search():
    assert searched([("new", b"\ntopic\x0aknown")]) is None
    assert searched([("known\ntopic", b"1")]) is None
