"""A word that varies among a list's records is a state or a name."""

import pytest

from tidegate import Event
from tidegate_values.payloads import read_values

NOW_MS = 1_799_565_600_000


def read(payload):
    return read_values(Event.of(payload, topic="a/b", edge="shop", received=NOW_MS))


def records(key, words, step_ms=60_000, **others):
    return [{"ts": NOW_MS - 600_000 + at * step_ms, key: word, **others} for at, word in enumerate(words)]


@pytest.mark.parametrize("key", ["action", "s", "door", "water_leak", "contact", "code"])
def test_a_word_alone_is_a_sample(key):
    found = read(sent := records(key, ["emergency", "single", "emergency"]))
    assert [(one.name, one.time_ms, one.raw) for one in found.values] == [(key, one["ts"], one[key]) for one in sent]
    assert not found.problems


@pytest.mark.parametrize(
    ("key", "words", "beside"),
    [
        ("leakage_status", ["a", "b"], {}),
        ("s", ["dry", "wet"], {}),
        ("window", ["open", "tilted", "ajar"], {}),
        ("program", ["eco", "boost"], {"program": "eco", "celsius": 3}),
    ],
)
def test_a_state_beside_numbers_is_a_sample(key, words, beside):
    found = read({"history": records(key, words, celsius=4), **beside})
    assert [one.raw for one in found.values if one.name == f"history.{key}"] == words
    assert sum(one.name == "history.celsius" for one in found.values) == len(words)
    assert not found.problems


@pytest.mark.parametrize(
    "payload",
    [
        records("pt", ["oven", "fan"], celsius=4),
        records("pt", ["oven", "fan"], t=4),
        records("pt", ["oven", "fan"], state="tripped"),
        records("bulb", ["wet", "dry"], celsius=4),
        records("s", ["wet", "dry", "dry"], step_ms=0),
        {"owner": "hub", "readings": records("owner", ["attic", "cellar"], celsius=4)},
    ],
)
def test_a_word_that_may_be_a_name_mixes_nothing_and_is_reported(payload):
    found = read(payload)
    assert {one.name for one in found.values} <= {"owner"}
    assert [one.kind for one in found.problems] == ["ambiguous"]
    assert found.withheld
