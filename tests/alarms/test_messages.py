"""Tests the wording of notifications."""

import random
import re
from zoneinfo import ZoneInfo

import pytest

from tidegate.alarms import Alarm
from tidegate_admin.observe.state.resends import period_text
from tidegate_admin.units import when
from tidegate_alarms.messages import BODY_BYTES_MAX, compose
from tidegate_alarms.wording import describe

BERLIN = ZoneInfo("Europe/Berlin")
NOW_MS = 1_774_654_200_000  # Friday 2026-03-27 23:30 UTC; summer time begins on Sunday
DAY_MS = 86_400_000
UNLIMITED = 1_000_000


def warm(number=1, site="shop-1", **fields):
    usual = {"id": f"{site} {number}", "state": "raised", "rule": "warm", "text": "celsius is above -15", "site": site}
    usual |= {"topic": f"freezers/{number}", "value": -3.5, "unit": "°C", "began_ms": NOW_MS, "raised_ms": NOW_MS}
    return Alarm(**usual | fields)


def probe(number, **fields):
    text = "celsius has no usable value (it is null), so the rule 'warm' is not applied."
    usual = {"rule": "status", "field": "celsius has no usable value", "value": None, "unapplied_rules": ("warm",)}
    return warm(number, text=text, **usual | fields)


def outage(site, **fields):
    hint = "At the site, run `sudo tidegate doctor edge`. "
    hint += f"If the site is gone for good, run `tidegate site remove {site}`."
    usual = {"rule": "status", "topic": "", "value": None, "field": f"edge:{site} offline", "hint": hint}
    usual |= {"text": f"Edge {site} has been offline since {when(NOW_MS, NOW_MS)}. {hint}"}
    usual |= {"unwatched_sensors": ("freezers/1", "freezers/2"), "unwatched_count": 5}
    return warm("outage", site, **usual | fields)


def words(text):
    return set(re.findall(r"[\w/-]+", text))


def test_the_subject_has_the_site_the_sensor_and_its_value():
    assert compose([warm()], UNLIMITED, zone=BERLIN) == (
        "ALARM: warm at shop-1, freezers/1: -3.5 °C",
        (
            "ALARM: warm at shop-1. freezers/1: celsius is above -15 (last value -3.5 °C). "
            "It began at 2026-03-28 00:30:00 CET."
        ),
        True,
    )


def test_an_excursion_that_is_over_when_it_is_first_sent_is_still_an_alarm():
    clear = warm(state="cleared", ended_ms=NOW_MS + 5, late=True, value=-20, peak=-2)
    assert compose([warm(late=True), clear], 2000)[::2] == (
        "ALARM, now over (late): warm at shop-1, freezers/1: peak -2 °C",
        True,
    )
    assert compose([clear], 2000)[::2] == ("Cleared (late): warm at shop-1, freezers/1: -20 °C", False)


def test_a_closed_alarm_does_not_claim_that_the_probe_works():
    message = compose([probe(1, state="cleared", reason="its sensor was retired")], 2000)
    assert message.title == "Closed: celsius has no usable value at shop-1, freezers/1"
    assert "No longer true" not in message.body
    assert message.body.endswith("No end was seen: its sensor was retired.")


@pytest.mark.parametrize("kind", ["ambiguous", "client_ids", "source"])
def test_a_doubt_about_a_topic_has_a_plain_title(kind):
    doubt = warm(rule="status", topic="", value=None, field=f"alarms:tele/shift/SENSOR {kind}")
    assert compose([doubt], 2000).title == "ALARM: sensors may be mixed up on tele/shift/SENSOR at shop-1"


def test_the_title_names_the_other_rules_as_far_as_they_fit():
    frost = [warm(number, rule="frost") for number in range(13)]
    door = warm("door", rule="door", state="cleared", ended_ms=NOW_MS)
    title = compose([*frost, door, warm("pump", rule="pump dry")], 2000).title
    assert title.endswith("freezers/pump: -3.5 °C, and 14 more alarms, including frost, door (no longer open)")
    assert compose(frost, 2000).title.endswith("and 12 more alarms")
    title = compose([warm(number, rule=f"a rule with the number {number}") for number in range(30)], 2000).title
    assert re.search(r"and 29 more alarms, including (a rule with the number \d+,? ){5}and 24 more$", title)


def test_a_reminder_does_not_pass_for_news():
    title = compose([warm()], 2000, reminded={warm().id}).title
    assert title == "ALARM, still open (reminder): warm at shop-1, freezers/1: was -3.5 °C"
    assert compose([warm(2), warm()], 2000, reminded={warm().id}).title.startswith("ALARM: warm at shop-1, freezers/2")


@pytest.mark.parametrize("bytes_max", [140, 300, 1000, UNLIMITED])
def test_a_storm_buries_neither_the_rare_alarm_nor_the_newest(bytes_max):
    storm = [warm(number, f"shop-{number % 70}") for number in range(5000)]
    message = compose([warm("hall", rule="fire"), *storm, warm("later", "shop-33")], bytes_max)
    assert message.title == "ALARM: fire at shop-1, freezers/hall: -3.5 °C, and 5,001 more alarms, including warm"
    assert {"freezers/hall", "freezers/later"} <= words(message.body)
    assert len(message.body.encode()) <= min(bytes_max, BODY_BYTES_MAX)


@pytest.mark.parametrize("make", [warm, probe])
@pytest.mark.parametrize("sites", [1, 3, 24])
def test_two_dozen_sensors_are_all_named_on_their_sites_line(make, sites):
    storm = [make(f"back-room/aisle-{number}/probe", site=f"shop-{number % sites}") for number in range(24)]
    lines = compose(storm, UNLIMITED).body.splitlines()
    assert len(lines) == 1 + sites
    assert all(any({one.site, one.topic} <= words(line) for line in lines) for one in storm)


def test_a_storm_that_is_over_has_its_true_times():
    clears = [warm(number, state="cleared", ended_ms=NOW_MS + 60_000 * number, peak=-2) for number in range(9)]
    body = compose([*map(warm, range(9)), *clears], UNLIMITED, zone=BERLIN).body
    assert "freezers/7 (peak -2 °C, Sat 00:30 to Sat 00:37)" in body


@pytest.mark.parametrize("count", [1, 3, 42])
@pytest.mark.parametrize("fields", [{}, {"hint": ""}], ids=["today", "0.4.0"])
def test_a_power_cut_is_short_and_names_what_is_not_watched(count, fields):
    sites = [f"shop-{number}" for number in range(count)]
    body = compose([outage(site, **fields) for site in sites], UNLIMITED, zone=BERLIN).body
    assert len(body) < 750
    assert set(sites) <= words(body)
    assert "5 sensors are not watched: freezers/1, freezers/2 and 3 more" in body
    assert [body.count(text) for text in ("doctor edge", "site remove", "UTC")] == [1, 0, 0]


def test_a_power_cut_stays_short_if_each_shop_has_other_sensors():
    records = [outage(f"shop-{number}", unwatched_sensors=(f"probes/{number}",)) for number in range(42)]
    body = compose(records, UNLIMITED).body
    assert len(body) < 1000
    assert {one.site for one in records} <= words(body)
    assert "In all, 210 sensors are not watched." in body


def test_an_operators_listing_keeps_the_whole_hint():
    assert outage("shop-1").hint in describe(outage("shop-1"))


@pytest.mark.parametrize(
    ("text", "local"),
    [
        (when(NOW_MS - 3 * DAY_MS, NOW_MS), "Wednesday 00:30 CET"),
        (f"until about {when(NOW_MS + 4 * DAY_MS, NOW_MS)}", "Wednesday 01:30 CEST"),
        (period_text(NOW_MS, NOW_MS + 1000), "2026-03-28 00:30:00 CET and 2026-03-28 00:30:01 CET"),
        ("99:99 UTC", "99:99 UTC"),
    ],
)
def test_the_times_in_a_finding_are_converted(text, local):
    assert local in describe(outage("shop-1", text=text), BERLIN)


@pytest.mark.parametrize("seed", range(40))
def test_any_message_fits_and_device_text_stays_text(seed):
    choose = random.Random(seed).choice
    texts = ["a\r\nBcc: x\x1b[2J", "<b>@everyone <!channel> [x](http://example.com)", "❄" * 256, "@" * 256]
    records = [
        choose([warm, probe])(
            number, topic=choose(texts), value=choose([1, *texts]), unit=choose(texts), began_ms=2**62
        )
        for number in range(choose([1, 2, 30]))
    ]
    records += [outage(f"shop-{number}", unwatched_sensors=texts) for number in range(choose([0, 1, 80]))]
    records += [warm(number, "other", rule=f"rule {number}") for number in range(choose([0, 0, 100]))]
    for bytes_max in (140, 141, 500, 1024):
        title, body, _ = compose(records, bytes_max)
        assert len(body.encode()) <= bytes_max
        assert body.startswith("ALARM")
        assert not re.search(r"\r|\nBcc|\x1b|<b|@e|<!|\]\(|://", title + body)


def test_a_storm_names_its_newest_and_then_its_warmest_freezer():
    storm = [warm(number, peak=12 if number == 7 else -9, written_ms=number) for number in range(100)]
    assert re.findall(r"freezers/(\d+)", compose(storm, UNLIMITED).body)[:2] == ["99", "7"]
    assert "freezers/7:" in compose(storm, UNLIMITED).title
