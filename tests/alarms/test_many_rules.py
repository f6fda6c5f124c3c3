"""The work for a topic grows no faster than its rules. Calls are counted, because a time would vary."""

import cProfile

import pytest

from tests.alarms.rig import Rig

GUARD = {"while": {"field": "on", "state": True}}
SHAPES = {
    "one field": (lambda n: {"field": "c", "above": n}, lambda count: [{"c": 10**6}]),
    "guarded": (lambda n: {"field": "c", "above": n} | GUARD, lambda count: [{"c": 10**6, "on": True}]),
    "own field": (lambda n: {"field": f"f{n}_*", "above": 9}, lambda count: [{f"f{n}_x": 1 for n in range(count)}]),
    "own sensor": (
        lambda n: {"field": f"Probe,{n}/*c", "above": 9},
        lambda count: [{"model": "Probe", "id": n, "c": 1} for n in range(count)],
    ),
    "no sensor": (lambda n: {"field": f"Probe,{n}/c", "above": 9}, lambda count: [{"d": 1}]),
}


def calls(shape, count):
    rule, payloads = SHAPES[shape]
    with cProfile.Profile() as profile:
        rig = Rig(*({"name": f"rule {n}", "topic": "freezers/+"} | rule(n) for n in range(count)), series_max=10**6)
        for minute in range(3):
            for payload in payloads(count):
                rig.send(minute, payload)
            rig.advance(minute + 0.5)
        notices, rows = rig.notices(), rig.rows()
    assert len(notices if shape == "no sensor" else rows) == count
    return sum(one.callcount for one in profile.getstats())


@pytest.mark.parametrize("shape", SHAPES)
def test_ten_times_as_many_rules_cost_at_most_ten_times_as_much(shape):
    calls(shape, 200)  # this fills the caches for both
    assert calls(shape, 200) <= 10 * calls(shape, 20)
