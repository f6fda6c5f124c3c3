"""An invalid tag in a CBOR payload costs only its own field."""

import pytest
from cbor2 import CBORTag, dumps

from tidegate import Event
from tidegate_values.payloads import read_values

NOW_MS = 1_800_000_000_000


def read(document):
    place = {"stream": "events", "partition": 0, "offset": 0, "device": "d", "event_time_ms": NOW_MS}
    found = read_values(Event(**place, payload=dumps(document), headers=[("topic", b"t")]))
    return [(one.name, one.number, one.time_ms) for one in found.values], [one.kind for one in found.problems]


@pytest.mark.parametrize("tag", [0, 1])
@pytest.mark.parametrize("content", ["2027-13-45T00:00:00Z", "", 1e300, 1e21, float("nan"), -(2**63), [1], None])
def test_an_invalid_time_is_reported_and_the_values_get_the_events(tag, content):
    assert read({"ts": CBORTag(tag, content), "bar": 2}) == ([("bar", 2, NOW_MS)], ["time"])


def test_milliseconds_in_place_of_seconds_are_understood():
    assert read({"ts": CBORTag(1, NOW_MS - 7), "bar": 2}) == ([("bar", 2, NOW_MS - 7)], [])


@pytest.mark.parametrize("tag", [0, 1, 37, 52, 54, 100, 258, 260, 261, 1004, 43000])
def test_a_valid_time_counts_beside_an_invalid_tag(tag):
    document = {"ts": CBORTag(1, NOW_MS // 1000 - 5), "serviced": CBORTag(tag, 1e300), "bar": 2}
    assert read(document) == ([("bar", 2, NOW_MS - 5000)], [])
