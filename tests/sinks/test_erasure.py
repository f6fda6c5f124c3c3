"""The record of an erase: which events and values it keeps out, whatever a site's clock does."""

import json
import random
from dataclasses import replace

import pytest

from tests.sinks.rig import event
from tidegate_sinks.postgres.erasing.erasure import Erasure, Erasures, Mark, digest_of, fewest_marks
from tidegate_sinks.values import TIME_MS_MIN
from tidegate_values.payloads import read_values
from tidegate_values.sensors.sender import Sender

NOW_MS, HOUR_MS, DAY_MS = 1_800_000_000_000, 3_600_000, 86_400_000
SITE = Erasure(digest_of("plant-7"), None, None, None, NOW_MS, (Mark("events", 500, 1000, NOW_MS),), frozenset())
PROBE = replace(SITE, device=digest_of("probe"), start_ms=10, end_ms=20, senders=frozenset([digest_of("y", "t", "")]))


def received(sequence, received_ms, site="plant-7", **fields):
    headers = [("edge", site), ("topic", "t"), ("sequence", sequence), ("received", received_ms)]
    return replace(event(0, **fields), headers=[(name, str(value).encode()) for name, value in headers])


@pytest.mark.parametrize(
    ("one", "is_erased"),
    [
        (received(500, NOW_MS), True),
        (received(1, 1000), True),
        (received(1, 999), False),
        (received(501, NOW_MS - DAY_MS), False),
        (received(1, NOW_MS + 1), False),
        (received(1, NOW_MS, "plant-8"), False),
        (replace(received(1, NOW_MS), stream="other"), False),
        (received("", "", time_ms=NOW_MS), True),
        (received("", "", time_ms=NOW_MS + 1), False),
    ],
)
def test_only_what_the_site_had_delivered_is_erased(one, is_erased):
    assert Erasures([SITE]).has_event(one) == is_erased


def test_an_event_is_selected_by_its_device_and_time_and_a_value_by_its_own():
    erasures, hub = Erasures([PROBE]), received(1, NOW_MS, device="hub", time_ms=15)
    times = (9, 10, 19, 20)
    assert [ms for ms in times if erasures.has_event(received(1, NOW_MS, device="probe", time_ms=ms))] == [10, 19]
    assert not erasures.has_event(hub)
    sender = Sender.of(hub, read_values(hub))._replace(device="y")
    assert list(filter(erasures.of_values(hub, sender, "t"), times)) == [10, 19]
    assert erasures.of_values(hub, sender, "other") is None
    assert erasures.of_values(received(501, NOW_MS), sender, "t") is None
    assert Erasures([SITE]).of_values(hub, sender, "other")(0)


@pytest.mark.parametrize("seed", range(50))
def test_marks_cover_every_earlier_event_and_no_later_one_through_wrong_clocks_and_new_edges(seed):
    chance, found, sequence, error_ms = random.Random(seed), [], 0, 0
    for time_ms in range(NOW_MS - 200 * HOUR_MS, NOW_MS, HOUR_MS):
        sequence = 1 if chance.random() < 0.02 else sequence + 1
        error_ms = chance.choice([0, -9000 * DAY_MS, 9000 * DAY_MS]) if chance.random() < 0.05 else error_ms
        found.append(Mark(chance.choice("ab"), sequence, time_ms + error_ms, time_ms + error_ms))
    erasure = replace(SITE, marks=fewest_marks(found, NOW_MS))
    assert len(erasure.marks) < len(found) / 3
    assert all(erasure.covers(*one[:3]) for one in found)
    for stream in "ab":
        assert not erasure.covers(stream, 1, NOW_MS + 1), "a new edge with a right clock"
        assert not erasure.covers(stream, 201, NOW_MS - 9000 * DAY_MS), "a clock that has jumped back"


def test_a_mark_in_the_past_also_covers_the_events_that_a_retention_has_deleted():
    found = [Mark("a", 5, 50, 60), Mark("a", 9, 70, 80), Mark("a", 10, 200, 300), Mark("a", 11, 400, 500)]
    assert fewest_marks(found, 100) == (Mark("a", 9, TIME_MS_MIN, 80), Mark("a", 11, 200, 500))


def test_only_the_earlier_losses_of_a_wholly_erased_site_are_left_out():
    assert Erasures([SITE]).has_loss("plant-7", "events", 500, NOW_MS)
    assert not Erasures([SITE]).has_loss("plant-7", "events", 501, NOW_MS)
    assert not Erasures([SITE]).has_loss("plant-7", "events", 1, NOW_MS + 1)
    assert not Erasures([SITE]).has_loss("plant-7", "other", 1, NOW_MS)
    assert not Erasures([PROBE]).has_loss("plant-7", "events", 1, NOW_MS)


@pytest.mark.parametrize("erasure", [SITE, PROBE])
def test_a_record_is_read_back_and_has_no_name(erasure):
    assert Erasure.decode(erasure.text) == erasure
    assert "plant-7" not in erasure.text


@pytest.mark.parametrize(
    "change", [{"version": 2}, {"marks": [["a", 1]]}, {"marks": 3}, {"end_ms": "x"}, {"time_ms": 1e999}]
)
def test_a_damaged_or_later_record_erases_nothing(change):
    assert Erasure.decode(json.dumps(json.loads(SITE.text) | change)) is None
    assert Erasure.decode(b"\xff") is Erasure.decode("[]") is Erasure.decode("{}") is None
