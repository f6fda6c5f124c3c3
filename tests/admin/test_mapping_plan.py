"""What setting, merging, naming and removing do to the other mappings."""

import pytest

from tidegate_admin.mappings.plan import Plan
from tidegate_values.mappings import NamedSensor, TopicMapping
from tidegate_wire.errors import ConfigError, RefusedError

NAME = {"name": "freezer", "site": "s", "topic": "a/b"}


def mappings(by_filter):
    return [TopicMapping.parse({"topic": topic} | settings) for topic, settings in by_filter.items()]


def after(saved, edit, *arguments):
    """Return what a reader has after the plan's changes."""
    edit(plan := Plan(mappings(saved)), *arguments)
    changed = {one.topic: one.after and one.after.to_dict() for one in plan.changes()}
    kept = {topic: one for topic, one in (saved | changed).items() if one is not None}
    return {topic: {key: one[key] for key in one.keys() - {"topic"}} for topic, one in kept.items()}


def test_a_name_joins_a_new_broader_mapping_and_outlives_its_own():
    named = after({}, Plan.name, NamedSensor(**NAME))
    assert named == {"a/b": {"sensors": [NAME]}}
    assert after(named, Plan.unname, "freezer", ("s", None, None, None)) == {}
    broad = after(named, Plan.replace, mappings({"#": {"keep": "x"}}))
    assert broad == {"#": {"keep": "x", "sensors": [NAME]}}
    assert after(broad, Plan.name, NamedSensor(**NAME)) == broad
    narrow = after(broad, Plan.replace, mappings({"a/+": {"keep": "y"}}))
    assert narrow == broad | {"a/+": {"keep": "y"}}
    assert after({"#": {"keep": "x"}, "a/+": {"keep": "y", "sensors": [NAME]}}, Plan.remove, "a/+") == broad
    stored = {"a/b": {"inherit": False, "sensors": [NAME]}}
    assert after(stored, Plan.replace, mappings({"#": {"keep": "x"}})) == broad
    assert after(broad, Plan.replace, mappings({"#": {"sensors": []}})) == {"#": {}}


def test_merge_copies_nothing_that_a_mapping_inherits():
    base = {"records": "l", "fields": [{"name": "c", "unit": "°C"}], "sensors": [{"name": "x", "site": "s"}]}
    saved = {"#": {"keep": "x"}, "a/#": base, "a/b": {"keep": "y"}}
    merged = after(saved, Plan.merge, "a/+", {"time_step": "n", "fields": [{"name": "c", "from_unit": "K"}]})
    assert merged == saved | {"a/+": {"time_step": "n", "fields": [{"name": "c", "unit": "°C", "from_unit": "K"}]}}
    assert after({}, Plan.merge, "a", {"source": "id"}) == {"a": {"source": "id"}}


@pytest.mark.parametrize(
    ("setting", "needed"),
    [("time_step", "records"), ("value_names", "value"), ("good", "quality"), ("separator", "columns")],
)
def test_a_setting_needs_its_companion_in_the_same_or_a_broader_mapping(setting, needed):
    broad = {"a/#": {needed: "n"}}
    assert after(broad, Plan.merge, "a/b", {setting: "x"}) == broad | {"a/b": {setting: "x"}}
    for saved, more in (({}, {}), (broad, {"inherit": False}), (broad, {"without": needed})):
        with pytest.raises(ConfigError, match=f"a/b: {setting} needs {needed}"):
            after(saved, Plan.merge, "a/b", {setting: "x"} | more)


def test_a_stored_mapping_begins_to_inherit_only_if_a_command_says_so():
    saved = {"a/+": {"keep": "x", "inherit": False}, "a/b": {"ignore": "y", "inherit": False}}
    assert after(saved, Plan.merge, "a/b", {"source": "id"})["a/b"] == saved["a/b"] | {"source": "id"}
    assert after(saved, Plan.replace, mappings({"a/+": {"keep": "x"}, "a/b": {"ignore": "y"}})) == saved
    assert after(saved, Plan.merge, "a/b", {"inherit": True})["a/b"] == {"ignore": "y"}


def test_overlapping_mappings_are_reported():
    closed = {"inherit": False, "comma": "decimal"}
    saved = mappings({"#": {"ignore": "x"}, "a/#": {"keep": "x"}, "a/b": closed, "a/c": {}, "z/+": closed})
    (plan := Plan(saved)).replace(mappings({"a/+": {"source": "id"}, "z/+": {"source": "id"}}))
    assert [(one.kind, one.text) for one in plan.notices] == [
        ("note", "a/+ takes what it leaves unset from a/#, #"),
        ("warning", "a/+ does not reach the topics of a/b; `tidegate mapping set FILTER --inherit` changes that"),
        ("warning", "z/+ has --no-inherit, so it takes nothing from #"),
    ]


def test_the_records_of_the_mappings_that_begin_or_cease_to_inherit_are_written_again():
    narrow = {"a/1": {"keep": "x"}, "a/2": {"ignore": "y"}, "a/3": {"keep": "x", "inherit": False}, "b": {"keep": "x"}}
    broad = {"a/+": {"ignore": "z"}, "#": {"per_client": False}}
    (plan := Plan(mappings(narrow))).replace(mappings(broad))
    assert ([one.topic for one in plan.heirs()], list(filter(plan.takes_settings, plan.mappings))) == (["a/1"], ["a/1"])
    (plan := Plan(mappings(narrow | broad))).remove("a/+")
    assert ([one.topic for one in plan.heirs()], list(filter(plan.takes_settings, plan.mappings))) == (["a/1"], [])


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
    assert after(broad, Plan.merge, "z", {"ignore": "y"})["z"] == {"ignore": "y"}
    for saved, topic, settings in ((default, "z", {"keep": "x"}), (named, "#", default["#"]), (broad, "z", {})):
        (plan := Plan(mappings(saved))).merge(topic, settings)
        overlaps = plan.notices
        assert [one.kind for one in overlaps] == (["note"] if saved is broad else [])


def test_entries_with_other_dates_stay_apart_when_they_merge_or_move():
    since = {"since": "2026-03-01T00:00:00Z"}
    counter, names = {"name": "e", "kind": "counter", "wraps_at": 10}, [NAME, NAME | since | {"name": "fridge"}]
    saved = {"#": {"fields": [counter], "sensors": names}}
    rated = after(saved, Plan.merge, "a/+", {"fields": [{"name": "e", "max_rate": "5/h"} | since]})["a/+"]
    assert rated == {"fields": [{"name": "e", "kind": "counter", "max_rate": "5/h"} | since]}
    state = {"name": "e", "kind": "state"}
    assert after(saved, Plan.merge, "#", {"fields": [state]})["#"]["fields"] == [state]
