"""What setting, merging, naming and removing do to the other mappings."""

import pytest

from tidegate_admin.mappings.plan import Plan
from tidegate_values.mappings import NamedSensor, TopicMapping
from tidegate_wire.errors import RefusedError

NAME = {"name": "freezer", "site": "s", "topic": "a/b"}


def mappings(by_filter):
    return [TopicMapping.parse({"topic": topic} | settings) for topic, settings in by_filter.items()]


def after(saved, edit, *arguments):
    """Return what a reader has after the plan's changes."""
    edit(plan := Plan(mappings(saved)), *arguments)
    changed = {one.topic: one.after and one.after.to_dict() for one in plan.changes()}
    kept = {topic: one for topic, one in (saved | changed).items() if one is not None}
    return {topic: {key: one[key] for key in one.keys() - {"topic"}} for topic, one in kept.items()}


def test_a_name_follows_the_mapping_that_applies_to_its_topic():
    named = after({}, Plan.name, NamedSensor(**NAME))
    assert named == {"a/b": {"sensors": [NAME]}}
    assert after(named, Plan.unname, "freezer", ("s", None, None, None)) == {}
    broad = after(named, Plan.replace, mappings({"#": {"keep": "x"}}))
    assert broad == {"#": {"keep": "x", "sensors": [NAME]}}
    assert after(broad, Plan.name, NamedSensor(**NAME)) == broad
    narrow = after(broad, Plan.replace, mappings({"a/+": {"keep": "y"}}))
    assert narrow == {"#": {"keep": "x"}, "a/+": {"keep": "y", "sensors": [NAME]}}
    assert after(narrow, Plan.remove, "a/+") == broad
    assert after(broad, Plan.replace, mappings({"#": {"sensors": []}})) == {"#": {}}


def test_merge_starts_from_the_mapping_that_applies():
    base = {"records": "l", "fields": [{"name": "c", "unit": "°C"}], "sensors": [{"name": "x", "site": "s"}]}
    saved = {"#": {"keep": "x"}, "a/#": base, "a/b": {"keep": "y"}}
    merged = after(saved, Plan.merge, "a/+", {"time_step": "n", "fields": [{"name": "c", "from_unit": "K"}]})
    assert merged == saved | {
        "a/+": base | {"time_step": "n", "fields": [{"name": "c", "unit": "°C", "from_unit": "K"}]}
    }
    assert after({}, Plan.merge, "a", {"source": "id"}) == {"a": {"source": "id"}}


def test_overlapping_mappings_are_reported():
    plan = Plan(mappings({"#": {"ignore": "x"}, "a/#": {"keep": "x"}, "a/b": {}, "a/b/c": {}, "z/+": {}}))
    plan.replace(mappings({"a/+": {}}))
    assert [one.text for one in plan.notices] == [
        "a/+ does not apply to the topics that have a more specific mapping: a/b",
        "a/+ hides the mapping a/# from its topics, which lose these settings: keep",
    ]


def test_a_name_overwrites_neither_another_name_nor_a_mapping_that_cannot_be_read():
    with pytest.raises(RefusedError, match="already has the name 'freezer'"):
        Plan(mappings({"#": {"sensors": [NAME]}})).name(NamedSensor(**NAME | {"name": "fridge"}))
    with pytest.raises(RefusedError, match="can't be read"):
        Plan([], ["a/#"]).name(NamedSensor(**NAME))


def test_the_gateways_per_client_is_neither_copied_nor_hidden_and_collects_no_names():
    default, named = {"#": {"per_client": False}}, {"a/b": {"sensors": [NAME]}}
    assert after(default, Plan.name, NamedSensor(**NAME)) == default | named
    assert after(named, Plan.merge, "#", {"per_client": False}) == default | named
    assert after(default | named, Plan.unname, "freezer", ("s", None, None, None)) == default
    broad = after(default | named, Plan.merge, "#", {"keep": "x"})
    assert broad == {"#": {"per_client": False, "keep": "x", "sensors": [NAME]}}
    assert after(broad, Plan.merge, "z", {"ignore": "y"})["z"] == {"keep": "x", "ignore": "y"}
    for saved, topic, settings in ((default, "z", {"keep": "x"}), (named, "#", default["#"]), (broad, "z", {})):
        (plan := Plan(mappings(saved))).merge(topic, settings)
        overlaps = plan.notices
        assert [one.kind for one in overlaps] == (["note"] if saved is broad else [])


def test_entries_with_other_dates_stay_apart_when_they_merge_or_move():
    since = {"since": "2026-03-01T00:00:00Z"}
    counter, names = {"name": "e", "kind": "counter", "wraps_at": 10}, [NAME, NAME | since | {"name": "fridge"}]
    saved = {"#": {"fields": [counter], "sensors": names}}
    rated = after(saved, Plan.merge, "a/+", {"fields": [{"name": "e", "max_rate": "5/h"} | since]})["a/+"]
    assert rated == {"fields": [counter, {"name": "e", "kind": "counter", "max_rate": "5/h"} | since], "sensors": names}
    state = {"name": "e", "kind": "state"}
    assert after(saved, Plan.merge, "#", {"fields": [state]})["#"]["fields"] == [state]
