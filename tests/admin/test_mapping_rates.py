"""Tests which counters lack a rate, and the rate that is proposed for them."""

import pytest

from tidegate_admin.mappings.rates import proposed_rate, rateless
from tidegate_values.counters import Counter, steps_of
from tidegate_values.mappings import TopicMapping, TopicMappings

COUNTER = {"name": "kwh", "kind": "counter"}
RATE = {"max_rate": "4/h"}


@pytest.mark.parametrize(
    ("numbers", "rate"),
    [
        ([500, 500.02, 500.04, 500.04, 500.3], "10/h"),
        ([500, 500.02, 500.04, 0, 0, 500.1, 500.12], "1/h"),
        ([500, 500.02, 500.04, 500.9, 500.08, 500.1, 500.12], "1/h"),
        ([500, 500.02, 500.04, 9000, 9000.02, 2**32 - 1], "1/h"),
        ([500, 500.02, 500.04, 500.06, 9000, 9000.02], "1/h"),
        ([0, 1e6, 3e6], "100000000/h"),
        ([500, 500, 500, 501], None),
        ([], None),
    ],
    ids=["peak", "false zeros", "spike", "two jumps", "replaced", "large", "one rise", "none"],
)
def test_the_proposal_is_round_and_ignores_faults(numbers, rate):
    assert proposed_rate([[(at * 600_000, number) for at, number in enumerate(numbers)]]) == rate


def test_the_fastest_of_several_counters_keeps_its_steps_under_the_proposal():
    slow, fast = ([(at * 60_000, at * step) for at in range(9)] for step in (0.001, 7))
    rate = float(proposed_rate([slow, fast[::-1]]).removesuffix("/h"))
    steps = steps_of((*reading, Counter(rate_per_ms=rate / 3_600_000)) for reading in fast)
    assert (rate, [step.increase for step in steps[1:]]) == (5000, [7] * 8)


@pytest.mark.parametrize(
    ("broader", "own", "lacking"),
    [
        ([], [COUNTER], 1),
        ([], [COUNTER | RATE, COUNTER | {"site": "a", "wraps_at": 9}], 0),
        ([], [COUNTER | RATE | {"site": "a"}, COUNTER], 1),
        ([], [COUNTER | RATE | {"since": "2027-01-01T00:00Z"}, COUNTER], 1),
        ([COUNTER | RATE | {"name": "k*"}], [COUNTER | {"name": "plug/kwh"}], 0),
        ([COUNTER | RATE], [COUNTER | {"name": "k*"}], 1),
        ([COUNTER | RATE], [COUNTER | {"without": ["max_rate"]}], 1),
    ],
)
def test_a_rate_is_an_entrys_own_or_inherited(broader, own, lacking):
    wide, narrow = (TopicMapping.parse({"topic": t, "fields": f}) for t, f in (("m/#", broader), ("m/+", own)))
    mappings = TopicMappings([wide, narrow])
    assert len(rateless(narrow, mappings)) == lacking
    assert rateless(narrow, mappings, saved=narrow) == []


def test_the_rate_of_a_narrower_mapping_does_not_count_for_a_broader_one():
    wide = TopicMapping.parse({"topic": "m/#", "fields": [COUNTER]})
    narrow = TopicMapping.parse({"topic": "m/+", "fields": [COUNTER | RATE]})
    assert rateless(wide, TopicMappings([wide, narrow])) == list(wide.fields)
