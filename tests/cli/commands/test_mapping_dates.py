"""`tidegate mapping` with dates, sites and kinds, its question about the past, and its warnings."""

import json
import os
import pty
import re
import shlex
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest
from confluent_kafka.admin import AdminClient, NewTopic

from tests.cli.commands.office import office, running
from tests.cli.commands.tidegate import in_process
from tests.support.homes import clean_environment
from tidegate.mapping_records import encode_mapping
from tidegate_admin.mappings.preview import event_of
from tidegate_values.mappings import TopicMapping, TopicMappings
from tidegate_values.payloads import values_of
from tidegate_wire.mappings import MAPPINGS_STREAM
from tidegate_wire.uplink.event import EDGES_STREAM

__all__ = ["office", "running"]

PAST_MS, MARCH = 1_777_615_200_000, "2026-03-01T00:00:00Z"
METER = {"kwh": 1000, "t1": 50, "t2": 60}
NAME = "--site plant-7 --topic meters/1"


@pytest.fixture(scope="module")
def meters(running):
    for kwh in (999, 1000):
        running.produce("events", json.dumps(METER | {"kwh": kwh}), "meter", "meters/1")


def saved(office):
    return TopicMappings(map(TopicMapping.parse, json.loads(office.run("mapping list --json").stdout)["mappings"]))


def reading(mappings, time_ms):
    event = replace(
        event_of(json.dumps(METER).encode(), "meters/1", "plant-7"), event_time_ms=time_ms, mappings=mappings
    )
    mapping = mappings.find("meters/1")
    name = mapping and mapping.sensor_name("plant-7", "meters/1", "meter", [""], time_ms)
    return name, [(one.name, one.number, one.unit) for one in values_of(event)]


@pytest.mark.slow
@pytest.mark.usefixtures("meters")
def test_a_terminal_is_asked_before_the_past_changes_and_a_script_is_not(office):
    def on_terminal(answer, *options):
        words = ["mapping", "set", "meters/1", "--field", *options, "--core", office.core.address]
        ours, theirs = pty.openpty()
        with os.fdopen(ours, "wb", buffering=0) as keyboard, os.fdopen(theirs, "rb") as terminal:
            keyboard.write(answer)
            command = [Path(sys.executable).with_name("tidegate"), *words]
            return subprocess.run(
                command,
                stdin=terminal,
                capture_output=True,
                text=True,
                timeout=60,
                env=clean_environment(),
                check=False,
            )

    def kwh():
        return reading(saved(office), PAST_MS)[1][0][1]

    office.run("mapping set meters/1 --field 'kwh scale=2'")
    declined = on_terminal(b"\n", "kwh scale=10")
    assert "2 of 2 recent events would read differently, such as kwh = 2000, which becomes 10000" in declined.stderr
    assert ("--since" in declined.stderr, declined.returncode, kwh()) == (True, 2, 2000)
    assert (on_terminal(b"y\n", "kwh scale=10").returncode, kwh()) == (0, 10_000)
    assert ("past" in on_terminal(b"", "kwh scale=3", "--yes").stderr, kwh()) == (False, 3000)


@pytest.mark.slow
@pytest.mark.usefixtures("meters")
@pytest.mark.parametrize(
    ("earlier", "change", "words"),
    [
        ([], "set meters/1 --field 'kwh scale=10'", "kwh = 1000, which becomes 10000"),
        (["set 'meters/+' --field 'kwh scale=2'"], "set meters/1 --no-inherit", "kwh = 2000, which becomes 1000"),
        (["set meters/1 --field 't1 scale=2'"], "set meters/1 --field 't* scale=10'", "t2 = 60, which becomes 600"),
        (["set meters/1 --field 'kwh scale=2'"], "set meters/1 --drop-field kwh", "which becomes 1000"),
        ([f"set meters/1 --since {MARCH} --field 'kwh scale=5'"], "remove meters/1", "kwh = 5000"),
        ([], "set meters/1 --field 'kwh since=now scale=2' --field 't1 unit=°C'", "which becomes 50 °C"),
        ([], "set meters/1 --keep t1", "kwh, which is no longer read"),
        ([], "set meters/1 --field 'kwh holds_for=26h'", "kwh, whose hourly figures change"),
        (["set meters/1 --field 'kwh kind=counter max_rate=1/s'"], "set meters/1 --field 'kwh max_rate=5/h'", "hourly"),
        ([], f"name fridge {NAME}", "one from meter, which then belongs to fridge"),
        ([f"name fridge {NAME}"], "unname fridge --site plant-7", "one from fridge"),
        ([f"name fridge {NAME}"], "set meters/1 --sensor 'freezer site=plant-7 topic=meters/1'", "to freezer"),
    ],
)
def test_a_change_of_the_past_is_saved_only_if_the_operator_agrees(office, earlier, change, words):
    for line in earlier:
        office.run(f"mapping {line}")
    before = saved(office)
    assert words in office.run(f"mapping {change}", answer="n", code=2).stderr
    assert saved(office) == before
    office.run(f"mapping {change}", answer="y")
    assert saved(office) != before


@pytest.mark.slow
@pytest.mark.usefixtures("meters")
def test_the_question_comes_only_if_the_past_changes_or_was_not_checked(office, monkeypatch):
    for line in (
        "set silent --field 'kwh scale=10'",
        "set meters/1 --field 'kwh max=5000 kind=counter max_rate=60/min'",
        "set meters/1 --field 'kwh max_rate=1/s'",
        f"set meters/1 --field 'kwh since={MARCH} scale=10'",
        f"name fridge {NAME} --since {MARCH}",
        "set '#' --no-per-client",
    ):
        printed = office.run(f"mapping {line}", answer="n").stderr
        assert ("past" in printed, "dropped" in printed) == (False, False), printed
    line = "mapping set meters/1 --field 'kwh min=0'"
    monkeypatch.setattr("tidegate_admin.mappings.review._EVENTS_MAX", 1)
    assert "older ones were not checked" in office.run(line, answer="n", code=2).stderr
    office.run("mapping set meters/1 --since now --field 't1 min=0'", answer="n")
    monkeypatch.setattr("tidegate_admin.mappings.search._TIMEOUT_S", 0)
    assert "could not be checked" in office.run(line, answer="n", code=2).stderr


@pytest.mark.slow
@pytest.mark.usefixtures("meters")
def test_an_undated_entry_can_be_given_its_date_afterwards(office):
    office.run("mapping set meters/1 --field 'kwh scale=10'")
    office.run("mapping set meters/1 --since now --replace-undated --field 'kwh scale=10'")
    assert [reading(saved(office), one)[1][0][1] for one in (PAST_MS, time.time_ns() // 1_000_000)] == [1000, 10_000]


@pytest.mark.slow
def test_joining_client_ids_changes_the_past(office):
    for client in ("a", "b"):
        office.produce("events", "1", client, "fleet")
    office.run("mapping set fleet --per-client", answer="n")
    office.run("mapping remove fleet")
    assert "of 2 sensors would belong to 1" in office.run("mapping set fleet --no-per-client", answer="y").stderr
    assert "several devices" not in office.run("mapping name x --site plant-7 --topic fleet").stderr
    office.run("mapping set fleet --per-client")
    assert "several devices" in office.run("mapping name x --site plant-7 --topic fleet").stderr


@pytest.mark.slow
@pytest.mark.usefixtures("meters")
def test_a_probe_moves_and_moves_back(office):
    office.run(f"mapping name fridge {NAME}")
    assert "add --since" in office.run(f"mapping name freezer {NAME}", code=4).stderr
    office.run(f"mapping name freezer {NAME} --since now")
    office.run(f"mapping name fridge {NAME} --since 2090-01-01T00:00Z")
    times_ms = PAST_MS, time.time_ns() // 1_000_000, 4_000_000_000_000
    assert [reading(saved(office), one)[0] for one in times_ms] == ["fridge", "freezer", "fridge"]
    assert "another one" in office.run("mapping unname fridge --site plant-7 --since now", code=4).stderr
    office.run("mapping unname fridge --site plant-7 --since 2090-01-01")
    assert [reading(saved(office), one)[0] for one in times_ms] == ["fridge", "freezer", "freezer"]


@pytest.mark.slow
def test_dated_entries_survive_each_listing_and_can_be_dropped_one_by_one(office, tmp_path):
    file = tmp_path / "mappings.toml"
    office.run("mapping set a --field 'e kind=counter max_rate=1/h' --field 'e site=s scale=2'")
    printed = office.run("mapping set a --since 2026-03-01 --field 'e max_rate=5/h' --sensor 'x site=s'").stderr
    assert f"--since 2026-03-01 is {MARCH} (a time without a zone is UTC)" in printed
    toml = office.run("mapping list --toml").stdout
    assert toml.count(f'"{MARCH}"') == 2
    file.write_text(toml.replace(f'"{MARCH}"', "2026-03-01T01:00:00+01:00"))
    for again in (f"--toml {file}", office.run("mapping list").stdout.splitlines()[1]):
        assert office.run(f"mapping set {again}").stderr == "a: unchanged\n"
    file.write_text(toml.replace(f'"{MARCH}"', "2026-03-01"))
    assert "not a time with a zone" in office.run(f"mapping set --toml {file}", code=2).stderr
    assert f"'e since={MARCH}'" in office.run("mapping set a --since now --drop-field e", code=4).stderr
    printed = office.run(f"mapping set a --drop-field 'e since={MARCH}'").stderr
    assert f"a: saved\n  dropped: --field 'e since={MARCH} kind=counter max_rate=5/h'\nto apply" in printed


@pytest.mark.slow
@pytest.mark.parametrize("running", ["own"], indirect=True)  # it makes sites known
def test_set_name_and_try_report_what_cannot_match_once(office):
    admin = AdminClient({"bootstrap.servers": office.core.address})
    admin.create_topics([NewTopic(EDGES_STREAM, 1)])[EDGES_STREAM].result(20)
    office.produce(EDGES_STREAM, "{}", "plant-8")
    office.produce("events", json.dumps(METER), "meter", "meters/1")
    unknown = "'plant7', which has never reported to this gateway; did you mean 'plant-7'?"
    for line in ("try --topic meters/1", "set meters/1"):
        printed = office.run(f"mapping {line} --field 'kwh site=plant7 min=0' --field 'kwhh min=0'").stderr
        assert (unknown in printed, "did you mean 'kwh'?" in printed) == (True, True)
    assert "warning" not in office.run("mapping set meters/1 --field 'kwh site=plant-8 min=0'").stderr
    assert "never reported" in office.run("mapping name x --site plant8 --topic meters/1").stderr
    assert "at plant-8" in office.run("mapping try --topic meters/1 --site plant-8", code=4).stderr


@pytest.mark.slow
def test_try_shows_each_counters_increase(office):
    stream, producer = office.core.new_stream(1), office.core.producer()
    for second, (client, count) in enumerate([("a", 65_530), ("b", 10), ("a", 4), ("b", 12)]):
        headers = [("edge", b"plant-7"), ("topic", b"pulses")]
        producer.produce(stream, str(count), client, partition=0, headers=headers, timestamp=PAST_MS + second * 60_000)
    assert producer.flush(20) == 0
    line = "mapping try --topic pulses --count 4 --field 'value kind=counter wraps_at=65536 max_rate=1/s'"
    events = json.loads(office.run(f"{line} --json").stdout)["events"]
    assert [one["values"][0]["increase"] for one in events] == [None, None, 10, 2]
    assert re.findall("counter.*", office.run(line).stdout) == ["counter", "counter", "counter: +10", "counter: +2"]


@pytest.mark.slow
def test_a_counter_without_a_rate_is_refused_with_a_command_that_has_one(office, tmp_path):
    stream, producer = office.core.new_stream(1), office.core.producer()
    for at, wh in enumerate([9000, 9020, 9040, 0, 9080, 9100]):
        headers = [("edge", b"plant-7"), ("topic", b"plugs/1")]
        producer.produce(stream, str(wh), "plug", partition=0, headers=headers, timestamp=PAST_MS + at * 600_000)
    assert producer.flush(20) == 0
    entry = "--field 'value kind=counter scale=0.001' --field 'v unit=V'"
    assert "readings suggest 1/h" in office.run(f"mapping try --topic plugs/+ --count 9 {entry}").stderr
    printed = office.run(f"mapping set plugs/+ {entry}", code=4).stderr
    assert ("the counter 'value' needs max_rate" in printed, len(saved(office))) == (True, 0)
    office.run(printed.splitlines()[-1].partition("tidegate ")[2])
    assert [(one.max_rate, one.scale, one.unit) for one in saved(office).find("plugs/1").fields] == [
        ("1/h", 0.001, None),
        (None, None, "V"),
    ]
    office.run("mapping set plugs/1 --field 'value kind=counter wraps_at=65536'")
    assert "max_rate=N/h" in office.run("mapping set quiet --field 'n kind=counter'", code=4).stderr
    (file := tmp_path / "m.toml").write_text('[[mapping]]\ntopic = "a"\nfields = [{name = "n", kind = "counter"}]\n')
    assert "needs max_rate" in office.run(f"mapping set --toml {file}", code=4).stderr


@pytest.mark.slow
def test_the_proposed_command_is_the_operators_own_and_undoes_no_other_change(office):
    office.run("mapping set quiet --time t --field 'v unit=V'")
    own = "mapping set quiet --since 2026-01-01 --field='n kind=counter max_rate=' --field 'm kind=counter site=a'"
    proposed = office.run(own, code=4).stderr.splitlines()[-1].partition("tidegate ")[2]
    office.run("mapping set quiet --time ts --field 'v unit=mV'")
    office.run(proposed.replace("N/h", "5/h"))
    mapping, since = saved(office).find("quiet"), "2026-01-01T00:00:00Z"
    assert (mapping.time, [(one.name, one.unit, one.max_rate, one.since) for one in mapping.fields]) == (
        "ts",
        [("v", "mV", None, None), ("n", None, "5/h", since), ("m", None, "5/h", since)],
    )


@pytest.mark.slow
def test_a_stored_counter_without_a_rate_blocks_only_a_change_of_its_entry(office):
    office.run("mapping set old --time t")
    stored = TopicMapping.parse({"topic": "old", "fields": [{"name": "n", "kind": "counter"}]})
    producer = office.core.producer()
    producer.produce(MAPPINGS_STREAM, encode_mapping(stored), "old", partition=0)
    assert producer.flush(20) == 0
    office.run("mapping set old --time ts --field 'v unit=V'")
    assert "needs max_rate" in office.run("mapping set old --field 'n wraps_at=9'", code=4).stderr
    office.run("mapping set old --field 'n max_rate=5/h'")


@pytest.mark.slow
@pytest.mark.usefixtures("meters")
def test_a_counters_wrap_is_checked(office):
    printed = office.run("mapping set meters/1 --field 'kwh kind=counter max_rate=48000/h wraps_at=10'").stderr
    assert "has wraps_at=10, but a device sent 1000" in printed


@pytest.mark.parametrize(
    ("settings", "sent", "words"),
    [
        ("wraps_at=10", 100, "has wraps_at=10, but a device sent 100"),
        ("wraps_at=65535 scale=-0.1", 65_535, "has wraps_at=65535, but a device sent 65535"),
        ("wraps_at=32768", -5, "has wraps_to=0, but a device sent -5"),
        ("wraps_at=32768 wraps_to=-32768 scale=-10", -32_768, None),
        ("wraps_at=10 error_codes=100", 100, None),
    ],
)
def test_a_reading_beyond_the_wrap_is_reported(settings, sent, words):
    warnings = tried(f"--field 'e kind=counter max_rate=1/h {settings}'", json.dumps({"e": sent}))["warnings"]
    assert [words in one for one in warnings] == ([True] if words else [])


def tried(options, payload='{"model": "TH", "id": 5, "temp": 4, "pump": "TRIPPED"}'):
    result = in_process("mapping", "try", payload, *shlex.split(options), "--json")
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def test_try_shows_a_states_word():
    values = {one["field"]: one for one in tried("--field 'pump kind=state'")["events"][0]["values"]}
    assert [values["pump"][key] for key in ("kind", "word", "reason")] == ["state", "TRIPPED", None]
    assert [values["temp"][key] for key in ("kind", "word", "increase")] == ["measurement", None, None]
    assert "state: TRIPPED" in in_process("mapping", "try", "TRIPPED", "--field", "value kind=state").stdout


def test_try_takes_the_site_and_the_date_of_a_payload():
    for options, number in {"--site s --since now": 40, "--site other": 4, "--site s --since 2090-01-01": 4}.items():
        (event,) = tried(f"--field 'value site=s scale=10' {options}", "4")["events"]
        assert event["values"][0]["value"] == number


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("--field 'temp site=s min=0'", "give the payload's site with --site"),
        ("--site s --sensor 'fridge site=s' --field 'temp sensor=frige min=0'", "did you mean 'fridge'?"),
        ("--site s --sensor 'x site=s' --field 'temp sensor=x site=t min=0'", "given at 's', and not at 't'"),
        (
            "--site s --sensor 'x site=s' --sensor 'y site=s since=2d' --field 'temp sensor=x since=1d min=0'",
            "any more at that time",
        ),
        ("--site s --sensor 'x site=s' --field 'x/temp min=0'", "write 'temp sensor=x'"),
        ("--device model --field 'TH/temp min=0'", "write 'temp sensor=NAME'"),
        ("--keep pump --field 'temp min=0'", "--keep leaves"),
        ("--ignore 't*' --field 'TH,5/temp min=0'", "--ignore leaves"),
        ("--field 'tmp since=now min=0'", "did you mean 'temp'?"),
        ("--field 'temp since=2090-01-01 min=0'", "starts only in"),
        ("--site s --field 'temp since=1d scale=2' --field 'temp site=s scale=3'", "'temp site=s' overrides it"),
        ("--sensor 'x site=s source=TH,5' --sensor 'y site=s since=1d'", "more specific name 'x'"),
    ],
)
def test_an_entry_that_cannot_match_is_reported(options, words):
    (warning,) = tried(options)["warnings"]
    assert words in warning


@pytest.mark.parametrize(
    "options",
    [
        "--field 'temp scale=2' --field 'temp since=now scale=3'",
        "--site s --sensor 'x site=s' --sensor 'y site=s since=1d' --field 'temp sensor=x min=0'",
        "--site s --sensor 'x site=s' --sensor 'y site=s since=1d' --field 'temp sensor=y min=0'",
        "--keep temp --field 'TH,5/temp min=0' --field 't* max=9'",
        "--sensor 'x site=s source=TH,5' --sensor 'y site=s source=TH,6 since=1d'",
    ],
)
def test_an_entry_that_matches_is_not_reported(options):
    assert tried(options)["warnings"] == []


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("set a --since now --source id --field 'a min=0'", "--source can't have a date"),
        ("set a --since now", "needs a --field"),
        ("set a --since tomorrow --field 'a min=0'", "is not a time"),
        ("set a --field 'a since=1969-01-01 min=0'", "is not a time"),
        ("set a --replace-undated --field 'a min=0'", "needs --since"),
        ("set --toml file --since now", "either --toml or --since"),
        ("name x --site s --topic a --replace-undated", "needs --since"),
    ],
)
def test_a_wrong_date_is_explained_before_anything_connects(line, words):
    result = in_process("mapping", *shlex.split(line), "--core", "127.0.0.1:1")
    assert (result.exit_code, words in result.stderr) == (2, True), result.stderr
