"""The rule for a counter's steps, on the faults that meters have. The sink's tests run the same cases in SQL."""

import pytest

from tests.support.counters import CASES, meaning_of
from tidegate_values.counters import increases


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_increases(case):
    meaning = meaning_of(case.settings)
    samples = [(1000 * case.step_s * at, meaning.converted(sent), meaning) for at, sent in enumerate(case.sent)]
    assert increases(samples) == [None, *case.increases]


def test_a_new_scale_is_no_step_but_a_new_rate_is():
    plain, limited, scaled = meaning_of({}), meaning_of({"max_rate": "1/s"}), meaning_of({"scale": 10})
    samples = [(0, 5, plain), (9000, 7, limited), (18_000, 90, scaled), (27_000, 120, scaled)]
    assert increases(samples) == [None, 2, None, 30]


def test_a_field_that_is_not_a_counter_yet_has_no_steps():
    earlier, counter = meaning_of({"kind": "measurement"}), meaning_of({})
    assert increases([(0, 1, earlier), (1, 2, earlier), (2, 3, counter), (3, 5, counter)]) == [None, None, None, 2]
    assert increases([]) == []
