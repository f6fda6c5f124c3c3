"""Durations, sizes and times as operators type them, and which changes of a stream need confirmation."""

from datetime import UTC, datetime

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from tidegate_admin.cluster.groups import parse_target
from tidegate_admin.cluster.stream_changes import retention_text, risks, settings_from
from tidegate_admin.units import format_duration, format_size, parse_duration_ms, parse_size_bytes
from tidegate_wire.errors import ConfigError

DAY = 86_400_000
NOW = datetime(2026, 5, 1, 12, tzinfo=UTC)


def test_durations_and_sizes():
    durations = {"30d": 30 * DAY, " 30 Days": 30 * DAY, "1.5d": 1.5 * DAY, "1d 12h": 1.5 * DAY, "90m": 5_400_000}
    durations |= {"2w": 14 * DAY, "1y": 365 * DAY, "500ms": 500, "forever": -1, "-1": -1}
    assert {text: parse_duration_ms(text, "") for text in durations} == durations
    sizes = {"10GiB": 10 << 30, "10g": 10 << 30, "500 MB": 500_000_000, "1.5KiB": 1536, "unlimited": -1}
    assert {text: parse_size_bytes(text, "") for text in sizes} == sizes


@pytest.mark.parametrize("parse", [parse_duration_ms, parse_size_bytes])
def test_what_is_ambiguous_or_out_of_range_is_refused(parse):
    for text in ["", "30", "0d", "0B", "-5d", "1,5d", "3mo", "d", "1e3s", "٣d", "9" * 19 + "y", "9" * 5000 + "GB"]:
        with pytest.raises(ConfigError, match=r"^--flag: "):
            parse(text, "--flag")


def test_months_are_not_taken_for_minutes():
    with pytest.raises(ConfigError):
        parse_duration_ms("6M", "")


@settings(max_examples=40)
@given(st.integers(1, 2**63 - 2))
@example(10 << 30)
def test_a_limit_that_is_shown_can_be_typed_again(number):
    assert parse_duration_ms(format_duration(number), "") == number == parse_size_bytes(format_size(number), "")


def test_the_targets_of_a_reset():
    ten = NOW.replace(hour=10)
    targets = {"earliest": "start", "End": "end", "0": 0, "2026": 2026, "2026-05-01": NOW.replace(hour=0)}
    targets |= dict.fromkeys(["2h", "-2h", "2 hours ago", "2026-05-01 10:00", "2026-05-01T12:00+02:00"], ten)
    assert {text: parse_target(text, NOW) for text in targets} == targets
    for text in ["", "-1", "yesterday", "2026-13-01", "99999y", "0001-01-01T00:00+14:00"]:
        with pytest.raises(ConfigError, match=r"^--to: "):
            parse_target(text, NOW)


def test_options_become_topic_settings():
    assert settings_from("1d", None, ["segment.ms=1h", "segment.bytes=1024"], ["retention.bytes"]) == {
        "retention.ms": str(DAY),
        "segment.ms": "3600000",
        "segment.bytes": "1024",
        "retention.bytes": None,
    }
    for assignment in ["retention.ms=5", "segment.ms", "=1", "a b=1", "segment.ms=soon"]:
        with pytest.raises(ConfigError):
            settings_from("1d", None, [assignment])


@pytest.mark.parametrize(
    ("changes", "is_risky"),
    [
        ({"retention.ms": "999"}, True),
        ({"retention.ms": "0"}, True),
        ({"retention.ms": None}, True),
        ({"retention.bytes": "999999"}, True),
        ({"cleanup.policy": "delete, compact"}, True),
        ({"retention.ms": "1001", "retention.bytes": "-1", "cleanup.policy": "delete", "segment.ms": "1"}, False),
        ({"retention.ms": "-1", "cleanup.policy": None}, False),
    ],
)
def test_a_change_that_can_delete_events_is_a_risk(changes, is_risky):
    current = {"retention.ms": "1000", "retention.bytes": "-1", "cleanup.policy": "delete"}
    assert bool(risks(current, changes)) == is_risky


def test_a_change_is_a_risk_if_the_current_value_is_hidden_or_keeps_more():
    assert risks({}, {"retention.ms": str(365 * DAY)})
    assert risks({"cleanup.policy": "compact"}, {"cleanup.policy": None})


def test_retention_in_words():
    week = {"retention.ms": str(7 * DAY)}
    assert retention_text(week | {"retention.bytes": str(2**30)}) == "7d or 1GiB a partition"
    assert retention_text(week | {"cleanup.policy": "compact"}) == "compacted"
    assert [retention_text({"retention.ms": "-1"}), retention_text({})] == ["forever", "-"]
