"""`tidegate mapping`, and how its mappings reach consumers: on a core that has logins and ACLs."""

import asyncio
import json
import pickle
import re
import shlex
import threading

import pytest

from tests.cli.commands.office import METER, PAGE, PAYLOAD, RADIO, office, running
from tests.cli.commands.tidegate import in_process
from tests.support.markdown import programs_of
from tests.support.waiting import wait_until
from tidegate import BlockingConsumer, Event, Table
from tidegate.errors import RefusedError, UnreachableError
from tidegate.mapping_store import read_mappings
from tidegate_values.mappings import TopicMapping
from tidegate_values.payloads import read_values, values_of
from tidegate_wire.mappings import MAPPINGS_STREAM

__all__ = ["office", "running"]

SETTINGS = "--records '$.items[*]' --name pt --value reading"


def fields(event):
    return {value.name: value.number for value in values_of(event)}


def followers():
    return [thread for thread in threading.enumerate() if thread.name == "tidegate-mappings"]


def first_event(**options):
    with BlockingConsumer("events", until_end=True, **options) as consumer:
        return next(iter(consumer)), consumer.mappings_problem


@pytest.mark.slow
@pytest.mark.parametrize("running", ["own"], indirect=True)  # the page shows the newest event of all streams
def test_the_page_is_true(office, monkeypatch):
    monkeypatch.setenv("SUDO_USER", "operator")
    office.produce("events", RADIO, "rtl_433", "rtl_433/events")
    office.produce("events", METER, "meter", "meters/1")
    steps = [
        step.partition("\n")[::2]
        for block in programs_of(PAGE, "console")
        for step in re.split(r"^server\$ sudo tidegate ", block, flags=re.MULTILINE)[1:]
    ]
    assert len(steps) >= 6
    for line, output in steps:
        declines = "[y/N]: n" in output
        printed = office.run(line, answer="n" if declines else "y", code=2 * declines).output
        shown = output.removesuffix("...\n")
        assert (printed if shown == output else printed[: len(shown)]) == shown


@pytest.mark.slow
def test_a_running_consumer_follows_each_change_and_costs_nothing_before_the_first(office, caplog, monkeypatch):
    stream = office.core.new_stream(1)
    with BlockingConsumer(stream, core=office.core.address) as consumer:
        events = iter(consumer)

        def read_now():
            office.produce(stream, PAYLOAD)
            return next(events)

        assert (read_now().mappings, followers()) == (None, [])
        office.run(f"mapping set 'plant/#' {SETTINGS}")
        assert fields(read_now())["oven"] == 181.5
        office.run(f"mapping set 'plant/#' {SETTINGS} --ignore oven")
        assert fields(read_now()) == {"fan": 1462}
        assert fields(pickle.loads(pickle.dumps(read_now()))) == {"fan": 1462}
        assert not [record for record in caplog.records if record.levelname == "WARNING"]
        monkeypatch.setattr("tidegate.reading.stream_discovery._PARTITIONS_CHECK_INTERVAL_S", 0.5)
        office.core.delete(MAPPINGS_STREAM)
        wait_until(lambda: read_now().mappings is None, 60, "the deleted stream's mappings are gone")
        office.run(f"mapping set 'plant/#' {SETTINGS} --ignore fan")
        wait_until(lambda: fields(read_now()) == {"oven": 181.5}, 60, "the stream that was created again is read")
        office.run("mapping remove 'plant/#'")
        wait_until(lambda: read_now().mappings is None, 20, "the mapping is gone")
    wait_until(lambda: not followers(), 20, "the follower ends with its consumer")


@pytest.mark.slow
def test_a_table_applies_a_change_to_the_events_that_it_has(office):
    office.run(f"mapping set 'plant/#' {SETTINGS}")
    table = Table("events", core=office.core.address)
    with asyncio.Runner() as runner:
        runner.run(table.__aenter__())
        try:
            assert fields(table["plc"]) == {"oven": 181.5, "fan": 1462}
            office.run(f"mapping set 'plant/#' {SETTINGS} --keep fan")
            wait_until(lambda: runner.run(asyncio.sleep(0.05)) or fields(table["plc"]) == {"fan": 1462}, 20, "a change")
        finally:
            runner.run(table.__aexit__())


@pytest.mark.slow
def test_a_record_that_cannot_be_parsed_withholds_only_the_values_of_its_topics(office):
    office.run(f"mapping set 'plant/#' {SETTINGS}")
    bad = {"a": b"\xff", "b": b'{"version": 5, "mapping": {}}', "c/#/d": b'{"version": 1, "mapping": {}}'}
    bad["\x1b[2J"] = b'{"version": 1, "mapping": {"\\u001b": 1}}'
    for key, value in bad.items():
        office.produce(MAPPINGS_STREAM, value, key)
    event, problem = first_event(core=office.core.address, mappings="required")
    assert (fields(event)["oven"], "can't be read" in problem, problem.isprintable()) == (181.5, True, True)
    withheld = read_values(Event.of({"c": 1}, topic="b", mappings=pickle.loads(pickle.dumps(event.mappings))))
    assert (withheld.values, "tidegate mapping remove b" in withheld.problems[0].detail) == ([], True)
    assert "can't be read" in office.run("mapping set b --time t", code=4).stderr
    office.run("mapping set b --replace --time t")
    office.produce(MAPPINGS_STREAM, bad["b"], "b")
    listed = office.run("mapping list --json")
    assert [one["topic"] for one in json.loads(listed.stdout)["mappings"]] == ["plant/#"]
    assert (listed.stderr.count("can't be read"), "\x1b" in listed.stderr) == (len(bad), False)
    for key in bad:
        office.run(f"mapping remove {shlex.quote(key)}")
    assert first_event(core=office.core.address)[1] is None
    assert "there is no mapping" in office.run("mapping remove a", code=4).stderr


@pytest.mark.slow
def test_logins_from_before_the_first_mapping_get_it_and_a_missing_right_is_reported(office, caplog):
    anna, bob, late = map(office.user, ("anna", "bob", "late"))
    office.run("acl add anna --allow read --stream events")
    office.run("acl add bob --allow read --stream '*' --group bob --group 'bob-*'")
    office.run("reader repair")  # bob is now a reader as 0.3.0 made them, with a deny for tidegate.m*
    assert first_event(**anna, mappings="required")[1] is None
    assert not asyncio.run(read_mappings(anna["core"], anna["login"]))
    assert "anna, bob may now read" in office.run(f"mapping set 'plant/#' {SETTINGS}").stderr
    office.run("acl add late --allow read --stream events")
    for login in (anna, bob, late):
        assert fields(first_event(**login)[0])["oven"] == 181.5
    assert "warning" not in office.run("reader list").stderr
    assert not [record for record in caplog.records if record.levelname == "WARNING"]

    office.run("acl remove anna --allow read --stream tidegate.mappings.anna")
    event, problem = first_event(**anna)
    assert (event.payload, values_of(event), "tidegate reader repair" in problem) == (PAYLOAD.encode(), [], True)
    with pytest.raises(RefusedError, match="mappings can't be read"):
        first_event(**anna, mappings="required")
    with pytest.raises(RefusedError):
        asyncio.run(read_mappings(anna["core"], anna["login"]))
    office.run("acl add anna --deny read --stream 'tidegate.*'")
    assert "allow anna no mappings" in office.run(f"mapping set 'plant/#' {SETTINGS}").stderr


@pytest.mark.slow
def test_what_list_prints_as_toml_can_be_saved_and_a_wrong_file_saves_nothing(office, tmp_path):
    file = tmp_path / "mappings.toml"
    office.run("""mapping set 'a/+' --unit "'°C'" --keep x --keep 'y.*' --time-zone UTC""")
    file.write_text(office.run("mapping list --toml").stdout + '[[mapping]]\ntopic = "b"\nrecrods = "x"\n')
    assert "mapping 2: recrods" in office.run(f"mapping set --toml {file}", code=2).stderr
    file.write_text(file.read_text().replace("recrods", "records"))
    assert office.run(f"mapping set --toml {file}").stderr.startswith("a/+: unchanged\nb: saved\n")
    shown = office.run("mapping list").stdout.splitlines()[1]
    assert office.run(f"mapping set {shown}").stderr == "a/+: unchanged\n"
    *_, row, unread = office.run("""mapping try '{"x": 1, "z": 2}' --topic a/1""").stdout.splitlines()
    assert (row.split()[1:4], unread.startswith("not read: z = 2")) == (["x", "1", "°C"], True)


@pytest.mark.slow
def test_try_finds_the_latest_events_of_a_rare_topic_and_keeps_its_sensors_apart(office):
    stream = office.core.new_stream(1)
    for number, sensor in enumerate((40, 41, 42)):
        office.produce(stream, json.dumps({"model": "TH", "id": sensor, "c": number}), topic="rtl/events")
    office.core.produce(stream, 2_500, partitions=1)
    events = json.loads(office.run("mapping try --topic 'rtl/#' --count 2 --json").stdout)["events"]
    found = {one["field"]: one["value"] for event in events for one in event["values"] if one["field"].endswith("c")}
    assert found == {"TH,41/c": 1, "TH,42/c": 2}
    assert "no topic matches" in office.run("mapping try --topic other --stream events", code=4).stderr


@pytest.mark.slow
def test_declarations_survive_each_listing_and_set_shows_what_it_replaces(office, tmp_path):
    field = shlex.quote("""'Oven Temp' error_codes='-127,"no, really",0x7FFF' scale=1/60""")
    office.run(f"mapping set a --source '$none' --no-per-client --no-guess --field {field} --sensor 'x site=s'")
    fields = [{"name": "Oven Temp", "error_codes": [-127, "no, really", "0x7FFF"], "scale": "1/60"}]
    names = {"topic": "a", "sensors": [{"name": "x", "site": "s"}]}
    saved = names | {"source": "$none", "per_client": False, "guess": False, "fields": fields}
    assert json.loads(office.run("mapping list --json").stdout) == {"mappings": [saved]}
    (tmp_path / "file").write_text(office.run("mapping list --toml").stdout)
    for again in (f"--toml {tmp_path / 'file'}", office.run("mapping list").stdout.splitlines()[1]):
        assert office.run(f"mapping set {again}").stderr == "a: unchanged\n"
    assert "a: saved\n  dropped: --no-guess\nto apply" in office.run("mapping set a --unset guess").stderr
    printed = office.run("mapping set a --replace --per-client").stderr
    assert "dropped: --source '$none'\n  changed: --no-per-client to --per-client\n  dropped: --field" in printed
    assert json.loads(office.run("mapping list --json").stdout) == {"mappings": [names | {"per_client": True}]}


@pytest.mark.slow
def test_set_merges_and_unsets_settings_and_those_of_an_entry(office, tmp_path):
    def after(options):
        office.run(f"mapping set {options}")
        (mapping,) = json.loads(office.run("mapping list --json").stdout)["mappings"]
        return mapping

    office.run(
        "mapping set m --time t --time-zone UTC --field 'kwh kind=counter max_rate=1/h scale=2' --field 'v min=0'"
    )
    kwh = {"name": "kwh", "kind": "counter", "max_rate": "5/h"}
    kept = {"topic": "m", "time": "t", "time_zone": "UTC", "fields": [kwh | {"scale": 2}, {"name": "v", "min": 0}]}
    assert after("m --field 'kwh max_rate=5/h'") == after("m --merge") == kept
    rest = {"topic": "m", "time": "t", "fields": [kwh]}
    assert after("m --unset time-zone --field 'kwh scale=' --field 'v min='") == rest
    (file := tmp_path / "file").write_text(office.run("mapping list --toml").stdout.replace('time = "t"\n', ""))
    assert after(f"--toml {file}") == {"topic": "m", "fields": [kwh]}
    assert after("m --no-merge --name n") == {"topic": "m", "name": "n"}


@pytest.mark.slow
def test_a_name_that_fits_no_sensor_or_several_gets_a_warning(office):
    stream = office.core.new_stream(1)
    for client, sensor in (("hub-1", 1), ("hub-2", 1), ("hub-2", 2)):
        office.produce(stream, json.dumps({"model": "TH", "id": sensor, "c": 4}), client, "radio")
    for options, words in {
        "--source TH,3": "recent sources are: TH,2 TH,1",
        "--source TH,2 --device hub-0": "recent devices are: hub-2.",
        "--source TH,1": "fits several devices",
        "--source TH,2 --site other": "check --site",
        "": "fits several sensors",
    }.items():
        assert words in office.run(f"mapping name x --site plant-7 --topic radio {options}").stderr
    line = "mapping name x --site plant-7 --topic radio --source TH,1 --device hub-1"
    assert "warning: " not in office.run(line).stderr.partition("saved")[0]
    office.run("mapping set '#' --no-per-client")
    assert "from another client, hub-2." in office.run(line).stderr


@pytest.mark.slow
def test_the_names_of_ten_thousand_sites_reach_a_consumer(office, tmp_path):
    entry = '[[mapping.sensors]]\nname="walk-in freezer"\nsite="shop-{0}"\ntopic="{1}"\nsource="Nexus-TH,2,{0}"\n'
    topic = "plant/radio/rtl_433/receiver/events"
    (tmp_path / "file").write_text('[[mapping]]\ntopic="#"\n' + "".join(entry.format(n, topic) for n in range(10_000)))
    office.run(f"mapping set --toml {tmp_path / 'file'}")
    mapping = first_event(core=office.core.address)[0].mappings.find(topic)
    assert mapping.sensor_name("shop-9999", topic, "hub", ["Nexus-TH,2,9999"]) == "walk-in freezer"


def test_try_explains_each_missing_number_and_a_setting_that_does_not_fit():
    payload = json.dumps({"l": [{"id": "a", "v": -127}, {"id": "b", "v": 1, "q": "Bad"}], "rssi": -70})
    options = "--field 'l.a error_codes=-127' --field 'b min=0' --ignore rssi --device 'l[*].id'"
    words = ["mapping", "try", payload, *shlex.split(options)]
    report = json.loads(in_process(*words, "--json").stdout)
    (event,) = report["events"]
    assert [one["reason"] for one in event["values"]] == ["It is an error code.", "Its quality is bad."]
    assert [(one["path"], one["raw"]) for one in event["unread"]] == [("rssi", -70)]
    assert [one.rpartition(" ")[2] for one in report["warnings"][-2:]] == ["id", "'l.b'?"]
    printed = in_process(*words).output
    assert "not read: rssi = -70: " in printed
    assert "warning: the declared field 'b' matches none" in printed


def test_a_payload_is_tried_without_a_gateway_from_an_argument_a_file_or_stdin(tmp_path):
    (tmp_path / "payload").write_text(PAYLOAD)
    ways = [([PAYLOAD], ""), (["--file", str(tmp_path / "payload")], ""), ([], PAYLOAD), (["-", "--topic=t"], PAYLOAD)]
    for words, typed in ways:
        result = in_process("mapping", "try", *words, *shlex.split(SETTINGS), "--json", typed=typed)
        (event,) = json.loads(result.stdout)["events"]
        assert [(one["field"], one["value"]) for one in event["values"]] == [("oven", 181.5), ("fan", 1462)]


def test_a_devices_text_is_escaped():
    payload = json.dumps({"\x1b[2J": "\x9b\u202e", "a": {"value": float("nan"), "unit": "\n"}})
    printed = in_process("mapping", "try", payload).stdout
    assert ("\\x1b[2J" in printed, all(line.isprintable() for line in printed.split("\n"))) == (True, True)
    json.loads(in_process("mapping", "try", payload, "--json").stdout, parse_constant=pytest.fail)


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("try", "give a payload"),
        ("try 1 --topic 'a/#'", "is a filter"),
        ("try 1 --records '$['", "not a JSONPath"),
        ("try --file /missing", "can't be read"),
        ("try 1 --field value", "no settings follow"),
        ("try 1 --field 'Oven Temp min=1'", "'Temp' is not KEY=VALUE"),
        ("try 1 --field 'value scael=2'", "did you mean scale?"),
        ("try 1 --toml /missing --replace --unset time", "either --toml or --unset"),
        ("set a --replace --unset time --core 127.0.0.1:1", "either --replace or --unset"),
        ("set a --unset field --core 127.0.0.1:1", "--drop-field"),
        ("set a --time-zone Mars --core 127.0.0.1:1", "not a time zone"),
        ("try 1 --field 'value scael='", "did you mean scale?"),
        ("name x --site s --topic 'a/+' --core 127.0.0.1:1", "is a filter"),
        ("try --topic a", "--core"),
        ("set 'a/#/b' --core 127.0.0.1:1", "topic: "),
        ("set --core 127.0.0.1:1", "either a topic filter or --toml"),
    ],
)
def test_a_mistake_is_explained_before_anything_connects(line, words):
    result = in_process("mapping", *shlex.split(line))
    assert (result.exit_code, words in result.stderr) == (2, True), result.stderr


def test_every_setting_of_a_mapping_is_an_option():
    flags = set(re.findall(r"^  --([\w-]+)", in_process("mapping", "set", "-h").stdout, re.MULTILINE))
    singular = {"fields": "field", "sensors": "sensor"}
    assert flags >= {singular.get(name, name).replace("_", "-") for name in TopicMapping.model_fields} - {"topic"}


@pytest.mark.slow
def test_an_event_that_a_logins_copy_does_not_cover_is_held_back_and_then_delivered(office, monkeypatch, caplog):
    """No bridge runs here, so nothing adds a new topic to the copy."""
    monkeypatch.setattr("tidegate.reading.mapping_follower._WAIT_S_MAX", 1)
    anna, stream = office.user("anna"), office.core.new_stream(1)
    office.run(f"acl add anna --allow read --stream {stream}")
    office.produce(stream, "7", topic="covered")
    office.run(f"mapping set 'plant/#' {SETTINGS}")
    office.produce(stream, PAYLOAD)
    with (
        BlockingConsumer(stream, **anna) as optional,
        BlockingConsumer(stream, mappings="required", start={0: 1}, **anna) as consumer,
    ):
        assert [fields(next(iter(optional))) for _ in range(2)] == [{"value": 7}, {}]
        assert "reader repair" in optional.mappings_problem
        assert "reader repair" in caplog.text
        with pytest.raises(UnreachableError, match="does not cover the topic 'plant/line-1/data'"):
            next(iter(consumer))
        office.run("reader repair")
        assert fields(next(iter(consumer)))["oven"] == 181.5
        wait_until(lambda: optional.mappings_problem is None, 20, "the other consumer notices the repair")
        office.produce(stream, PAYLOAD)
        assert fields(next(iter(optional)))["oven"] == 181.5


@pytest.mark.slow
def test_a_site_with_more_topics_than_a_copy_records_still_gets_each_mapping(office, monkeypatch):
    monkeypatch.setattr("tidegate_runtime.mapping_copy.SITE_BYTES_MAX", 1)
    anna, stream = office.user("anna"), office.core.new_stream(1)
    for number in range(4):
        office.produce(stream, json.dumps({"c": 10}), topic=f"jobs/{number}")
    office.run(f"acl add anna --allow read --stream {stream}")
    for number in (1, 2):
        office.run(f"mapping set jobs/{number} --field 'c scale={number + 1}'")
    with BlockingConsumer(stream, until_end=True, **anna) as consumer:
        assert [fields(event)["c"] for event in consumer] == [10, 20, 30, 10]
