"""Each number of a payload becomes a value, or `unread_numbers` says what became of it."""

import json
import random

import cbor2
import pytest

from tests.values.payloads import T0, event_of
from tidegate_values.payloads import VALUES_MAX, unread_numbers, values_of
from tidegate_wire.sparkplug.codec import encode
from tidegate_wire.sparkplug.message import Metric


@pytest.mark.parametrize(
    ("payload", "mapping", "expected"),
    [
        ([{"id": 1, "v": 1, "q": 1, "ts": T0}], {}, {"0.id": "name", "0.q": "quality", "0.ts": "time"}),
        ([{"wo": "a", "c": 1}, {"wo": "b", "c": "1"}], {}, {"0.c": "may name", "1.c": "may name"}),
        ([{"id": "a", "v": 1}, {"id": "a", "v": 2}], {}, {"0.v": "same time", "1.v": "same time"}),
        ({"p": '{"fft": [1], "c": 1}'}, {}, {"p.fft.0": "waveform"}),
        ({"times": [T0], "c": [1]}, {}, {"times.0": "time"}),
        ("[" * 33 + "1" + "]" * 33, {}, {".".join("0" * 33): "levels deep"}),
        ({"x" * 513: 1}, {}, {"x" * 512: "too long"}),
        ({"a": 1, "b": 1}, {"ignore": "a"}, {"a": "ignore"}),
        (
            {"z": 1, "l": [{"k": 1, "x": 1, "y": 1}]},
            {"records": "l", "device": "k", "value": "x"},
            {"z": "outside", "l.0.k": "device", "l.0.y": "reads only"},
        ),
        ([{"n": "c", "bv": 1, "v": 1}], {}, {"0.bv": "SenML"}),
        ("m,rack=1 c=1", {}, {"0.tags.rack": "name"}),
        (
            encode([Metric("a", "Int32", 1), Metric("b", "Int32", 1)]),
            {"topic": "spBv1.0/g/NDATA/n", "keep": "b"},
            {"a": "keep"},
        ),
        ({"value": 1, "quality": "Bad"}, {}, {}),
        (b"\xff\xd8", {}, {}),
    ],
)
def test_a_number_without_a_value_has_its_path_and_reason(payload, mapping, expected):
    unread = unread_numbers(event_of(payload, **mapping))
    assert [one.path for one in unread] == list(expected)
    assert all(expected[one.path] in one.reason for one in unread), unread


def test_numbers_beyond_the_limit_are_listed():
    unread = unread_numbers(event_of({f"x{n}": 1 for n in range(VALUES_MAX + 1)}))
    assert unread == [(f"x{VALUES_MAX}", 1, "The payload has more than 10,000 values.")]


KEYS = "id name n v value values ts times dt q status unit tags fields type input created_at columns fft interval c"
MAPPINGS = [{}, {}, {"guess": False}, {"ignore": "*c"}, {"records": "$.*", "device": "id"}, {"value": "v"}]


def document_of(chance, numbers, depth):
    """Make a document whose numbers all differ, and add them to `numbers`."""
    kind = chance.choice("ddllnj" if depth else "nnnnt")
    if kind in "dj":
        members = {key: document_of(chance, numbers, chance.randrange(depth)) for key in chance.sample(KEYS.split(), 4)}
        return json.dumps(members) if kind == "j" and depth == 1 else members
    if kind == "l":
        return [document_of(chance, numbers, depth - 1) for _ in range(chance.randrange(4))]
    if kind == "t":
        return chance.choice(["a", "b", None])
    numbers.append(chance.choice([int, float, str])(chance.choice([0, T0]) + len(numbers)))
    return numbers[-1]


def test_every_number_is_either_a_value_or_listed():
    for seed in range(1000):
        chance, numbers = random.Random(seed), []
        document = {"c": document_of(chance, numbers, 3), "v": document_of(chance, numbers, 2)}
        event = event_of(chance.choice([json.dumps, cbor2.dumps])(document), **chance.choice(MAPPINGS))
        read = {one.raw for one in values_of(event)}
        assert [one.raw for one in unread_numbers(event)] == [one for one in numbers if one not in read], seed
