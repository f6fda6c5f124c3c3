"""The plan for a flat payload gives exactly what the general rules give."""

import pickle
from collections import Counter

import pytest

from tests.values.flat_payloads import events
from tidegate import Event
from tidegate_values import payloads as values
from tidegate_values.payloads import VALUES_MAX, PayloadValues, read_values
from tidegate_values.payloads.flat import FlatValues
from tidegate_values.payloads.keys import LAYOUTS


def everything_in(found):
    """As a text, so that 1, 1.0 and True differ, as 0.0 and -0.0 do."""
    columns = list(found.raw_items()), list(map(tuple, found.elements()))
    return repr([columns, *(getattr(found, name) for name in PayloadValues.__annotations__)])


@pytest.mark.parametrize("seed", range(4))
def test_the_plan_equals_the_general_rules(seed, monkeypatch):
    cases = [(event, VALUES_MAX if event.offset % 10 else event.offset % 7) for event in events(seed, 5000)]
    results = [read_values(event, values_max=values_max) for event, values_max in cases]
    monkeypatch.setattr(values, "_FLAT_STARTS", frozenset())
    planned = Counter()
    for (event, values_max), found in zip(cases, results, strict=True):
        expected = read_values(event, values_max=values_max)
        assert not isinstance(expected, FlatValues)
        assert everything_in(found) == everything_in(expected), event
        if isinstance(found, FlatValues):
            own_time = found.time_ms != event.event_time_ms
            planned.update(all=1, own_time=own_time, source=bool(found.source), doubt=bool(found.doubt))
    assert 0.35 * len(cases) < planned["all"] < 0.8 * len(cases)
    assert min(planned.values()) > 0.02 * len(cases)


def test_a_planned_result_behaves_like_any_other():
    found = read_values(Event.of({"c": 1.5}))
    assert isinstance(found, FlatValues)
    assert pickle.loads(pickle.dumps(found)).values == found.values
    assert found.values is found.values
    found.values = []
    assert found.values == []


@pytest.mark.parametrize("key", ["c{}", "c{}_id", "c{}" + "x" * 500])
def test_keys_that_always_change_take_bounded_memory(key, monkeypatch):
    monkeypatch.setattr("tidegate_values.payloads.keys._REMEMBERED_CHARS_MAX", 10_000)
    for number in range(1000):
        assert read_values(Event.of({key.format(number): 1})).values[0].number == 1
    assert len(LAYOUTS) <= 100
    assert sum(len(one) for keys in LAYOUTS for one in keys) <= 10_000
