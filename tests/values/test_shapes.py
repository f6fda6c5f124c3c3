"""Real devices' payload shapes are read correctly. `python -m tests.values.shapes.score` prints all verdicts."""

import pytest

from tests.values.shapes import ARRIVAL_S, BASE_S, SHAPES
from tests.values.shapes.score import Point, Series, faults, score

SHORT_SETTINGS_MAX = 7


each_shape = pytest.mark.parametrize("shape", SHAPES, ids=[one["name"] for one in SHAPES])


@each_shape
def test_with_defaults_no_shape_gives_a_wrong_number_silently(shape):
    result = score(shape, is_best=False)
    assert result.verdict == "right" or result.reported, str(result)


@each_shape
def test_with_at_most_one_short_mapping_every_shape_is_right(shape):
    result = score(shape, is_best=True)
    assert (result.verdict, result.reported) == ("right", set()), str(result)
    assert len(shape.get("mapping", {})) <= SHORT_SETTINGS_MAX


OVEN = [
    {"device": "", "name": ["celsius"], "value": 181.5, "at": 0, "unit": "C"},
    {"device": "", "name": ["celsius"], "value": 182.5, "at": 10, "unit": "C"},
    {"device": "", "name": ["rpm"], "value": 1462, "at": 10},
    {"device": "", "name": ["celsius"], "value": -999, "at": 20, "quality": "bad"},
]


def point(field, number, at_s, unit=None):
    return Point(Series("hub", "oven", field, unit), number, BASE_S + at_s)


FIRST, SECOND, RPM = point("celsius", 181.5, 0, "C"), point("celsius", 182.5, 10, "C"), point("rpm", 1462, 10)


@pytest.mark.parametrize(
    ("points", "expected"),
    [
        ([FIRST, SECOND, RPM, point("celsius", None, 20, "C")], set()),
        ([FIRST, SECOND], {"no values"}),
        ([FIRST, SECOND, point("values.1", 1462, 10)], {"unnamed"}),
        ([FIRST, SECOND, point("celsius", 1462, 10, "C")], {"mixed", "unnamed"}),
        ([FIRST, point("1.celsius", 182.5, 10, "C"), RPM], {"split"}),
        ([FIRST, SECOND, RPM._replace(time_s=ARRIVAL_S)], {"time"}),
        ([FIRST, SECOND, RPM, point("celsius", -999, 20, "C")], {"quality"}),
        ([point("celsius", 181.5, 0, "F"), point("celsius", 182.5, 10, "F"), RPM], {"wrong unit"}),
    ],
)
def test_the_scorer_finds_each_fault(points, expected):
    assert faults(OVEN, points, needs_own_time=True) == expected


def test_an_unbuffered_reading_may_have_its_time_of_arrival_but_no_third_time():
    assert faults(OVEN, [FIRST, SECOND, RPM._replace(time_s=ARRIVAL_S)], needs_own_time=False) == set()
    assert faults(OVEN, [FIRST, SECOND, point("rpm", 1462, 3610)], needs_own_time=False) == {"time"}
