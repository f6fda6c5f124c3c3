"""The monitor shows no number for an event whose mappings it could not get."""

from tests.tui.test_sensors import listed
from tidegate import Event
from tidegate_values.mappings import TopicMappings


def test_a_row_says_that_the_mappings_are_unreadable_until_they_are_read():
    withheld = Event.of({"c": 200}, time=1000, mappings=TopicMappings(unknown={"#": "the login lacks a right"}))
    assert list(listed(withheld).values()) == ["mappings unreadable"]
    assert list(listed(withheld, Event.of({"c": 4}, time=2000, sequence=2)).values()) == [4]
