"""Which records a move copies and deletes. The comparison's database is in memory, and no cluster runs."""

import json
from contextlib import closing, contextmanager
from random import Random

import pytest

from tidegate_admin.recovery.move.comparison import Comparison
from tidegate_admin.recovery.move.copy_rules import Side, identifies_gateway, kind_of
from tidegate_runtime.enrolment.lasting_keys import lasting_key
from tidegate_wire.internal_streams import Kind
from tidegate_wire.records import Record
from tidegate_wire.uplink.commands import Command

COMMANDS, EDGES, MAPPINGS, LOSSES = (f"tidegate.{name}" for name in ("commands", "edges", "mappings", "losses"))
ALARM_STATE, SITES = "tidegate.alarms.state", "tidegate.sites"
THEN_MS, NOW_MS = 1_800_000_000_000, 1_800_000_060_000
WILL, HEADERS = {"time_ms": 0}, ((b"edge", b"plant-1"),)


def record(key, value, time_ms=THEN_MS, headers=()):
    return Record(0, time_ms, key and key.encode(), None if value is None else json.dumps(value).encode(), headers)


@contextmanager
def compared(stream, old, new):
    with closing(Comparison()) as comparison:
        for side, records in ((Side.OLD, old), (Side.NEW, new)):
            comparison.add(side, stream, 3, [stored._replace(offset=offset) for offset, stored in enumerate(records)])
        yield comparison


def missing(stream, old, new=(), **options):
    with compared(stream, old, new) as comparison:
        found = list(comparison.missing(stream, NOW_MS, **options))
    assert all(partition == 3 for partition, _ in found)
    return [copy._replace(offset=0) for _, copy in found]


def test_a_table_gets_changed_values_and_loses_removed_keys():
    old = [record(*pair) for pair in (("a", 1), ("b", 9), ("b", 2), ("c", 3), ("d", None), ("e", None), ("g", None))]
    new = [
        *(record(key, 1, headers=HEADERS if key == "f" else ()) for key in "abdf"),
        record("g", None),
        record("h", None),
    ]
    assert missing(MAPPINGS, old, new) == [*old[2:5], record("f", None, NOW_MS)]
    with compared(MAPPINGS, old, new) as comparison:
        assert (comparison.count(MAPPINGS), [extra.key for extra in comparison.only_in_new(MAPPINGS)]) == (3, [b"f"])


@pytest.mark.parametrize(
    ("name", "is_deleted"),
    [
        *((name, True) for name in ("edges", "mappings", "desired", "alarms.state")),
        *((name, False) for name in ("births", "latest.events", "streams", "sites", "outcomes", "commands", "alarms")),
    ],
)
def test_a_key_that_only_the_new_cluster_has_is_deleted_only_where_keys_get_removed(name, is_deleted):
    assert missing(f"tidegate.{name}", [], [record("key", 1)]) == ([record("key", None, NOW_MS)] if is_deleted else [])


def test_the_site_lists_records_get_keys_that_compaction_keeps_apart():
    joined, revoked, version = old = [record("plant-1", "joined"), record("plant-1", "revoked"), record(None, 7)]
    copies = missing(SITES, [*old, record("plant-1", None)])
    assert copies == [
        joined._replace(key=lasting_key(b"plant-1", joined.value)),
        revoked._replace(key=lasting_key(b"plant-1", revoked.value)),
        version._replace(key=lasting_key(b"", version.value)),
    ]
    assert missing(SITES, old, copies) == []


def test_streams_are_compared_separately():
    with compared(MAPPINGS, [], [record("key", 1)]) as comparison:
        comparison.add(Side.OLD, EDGES, 0, [record("key", 1)])
        assert list(comparison.missing(EDGES, NOW_MS)) == [(0, record("key", 1))]
        assert (comparison.count(MAPPINGS), list(comparison.only_in_new(MAPPINGS))) == (0, [record("key", 1)])


def test_events_and_the_state_of_one_cluster_are_not_copied():
    assert [kind_of(name) for name in ("events", "tidegate.producers", COMMANDS)] == [None, None, Kind.COMMANDS]


def test_only_state_that_bridges_and_operators_write_shows_another_gateway():
    assert {*filter(identifies_gateway, Kind)} == {Kind.SITES, Kind.OUTCOMES, Kind.COMMANDS, Kind.EDGES, Kind.MAPPINGS}


def test_a_log_gets_each_missing_record_once_and_in_order():
    old = [record("a", 2), record("a", 1), record(None, 1), record("a", 2, NOW_MS), record("a", 1, headers=HEADERS)]
    assert missing(LOSSES, old, [record("a", 1, NOW_MS)]) == [old[0], old[2], old[4]]


def test_the_same_command_at_another_time_is_another_command():
    first, second = (record("plant-1", {"id": "c1"}, time_ms) for time_ms in (THEN_MS, THEN_MS + 1))
    assert missing(COMMANDS, [first, second], [first]) == [second]
    assert missing(COMMANDS, [first, second], since_ms=THEN_MS + 1) == [second]


def test_records_that_no_reader_uses_are_left_out_and_malformed_ones_are_copied_as_they_are():
    assert missing(MAPPINGS, [record(None, 1)]) == missing(COMMANDS, [record("plant-1", None)]) == []
    with compared(LOSSES, [record("plant-1", None)], []) as comparison:
        assert list(comparison.old_records(LOSSES)) == []
    for stream in (COMMANDS, EDGES):
        assert missing(stream, [record("plant-1", "no object")]) == [record("plant-1", "no object")]
    assert missing(MAPPINGS, [record("key", None, headers=HEADERS)], [record("key", None)]) == []


def test_the_positions_of_alarm_destinations_do_not_reach_the_new_cluster():
    positions = [record(key, 70) for key in ("sent/mail", "sent-copy/mail", "outbox/mail")]
    others = [record("mute/pump", 1), record("outbox/mail/1", 1)]
    assert missing(ALARM_STATE, positions + others) == others
    assert missing(ALARM_STATE, positions, positions[:1]) == [record("sent/mail", None, NOW_MS)]
    assert missing(MAPPINGS, positions) == positions


@pytest.mark.parametrize("payload", ['"é"', '{"level": 1.50, "ü": [null]}', '"\\ud83d\\ude00"'])
def test_a_command_without_an_id_keeps_its_implied_id_at_another_offset(payload):
    original = Record(1, THEN_MS, b"plant-1", f'{{"device": "valve", "payload": {payload}}}'.encode(), ())
    old = [record("plant-1", None), original]
    (copy,) = missing(COMMANDS, old)
    assert missing(COMMANDS, old, [copy]) == []
    assert Command.from_record(COMMANDS, *copy[:4]) == Command.from_record(COMMANDS, *original[:4])


def test_an_added_id_is_always_written_the_same_way_so_that_another_version_finds_the_copy():
    (copy,) = missing(COMMANDS, [Record(0, 5, b"plant-1", '{"payload": "é\\ud83d"}'.encode(), ())])
    assert copy.value == '{"payload":"é\\ud83d","id":"0-5"}'.encode()


@pytest.mark.parametrize(
    ("reports", "copied"),
    [
        ([{"time_ms": 1}, {"time_ms": 2}], [{"time_ms": 2}]),
        ([{"time_ms": 1}, {"time_ms": 2}, WILL], [{"time_ms": 2}, WILL]),
        ([{"time_ms": 1}, WILL, WILL], [{"time_ms": 1}, WILL]),
        ([{"time_ms": 1}, None, WILL], [WILL]),
        ([{"time_ms": 1}, "no object"], ["no object"]),
        ([WILL], [WILL]),
    ],
)
def test_a_will_is_copied_after_the_sites_last_full_report(reports, copied):
    other = record("plant-2", {"time_ms": 7})
    old, new = [other, *(record("plant-1", report) for report in reports)], [other, record("plant-1", {"time_ms": 9})]
    assert missing(EDGES, old, new) == [record("plant-1", report) for report in copied]


def test_only_a_status_report_can_be_a_will():
    assert missing(MAPPINGS, [record("key", 1), record("key", WILL)]) == [record("key", WILL)]


@pytest.mark.parametrize("seed", range(20))
def test_an_interrupted_copy_of_a_table_ends_with_the_old_clusters_values(seed):
    def values(records):
        return {key: value for key, value in {last.key: last.value for last in records}.items() if value is not None}

    chance, reports = Random(seed), [None, WILL, {"time_ms": 1}, {"time_ms": 2}]
    old, new = ([record(chance.choice("abcdef"), chance.choice(reports)) for _ in range(8)] for _ in range(2))
    new += missing(EDGES, old, new)[: chance.randint(0, 4)]
    new += missing(EDGES, old, new)
    assert (values(new), missing(EDGES, old, new)) == (values(old), [])


def test_comparing_takes_the_same_work_for_each_record_however_many_there_are():
    def steps_for_each(count):
        wills, steps = [record(f"plant-{number}", WILL) for number in range(count)], []
        with compared(EDGES, wills, wills) as comparison:
            comparison._db.set_progress_handler(lambda: steps.append(1), 100)
            assert not list(comparison.missing(EDGES, NOW_MS))
            return len(steps) / count

    assert steps_for_each(400) < 1.5 * steps_for_each(50)
