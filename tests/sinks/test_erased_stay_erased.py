"""Erased readings return neither by a replay, nor by a remap, nor with a dump from before the erase."""

import json
import subprocess
import time
from dataclasses import replace
from datetime import UTC, datetime
from uuid import uuid4

import pytest

from tests.sinks.postgres_rig import keep_up, message, opened, replay, tables_with
from tests.sinks.rig import (
    DEADLINE_S,
    PARTITION,
    SOURCES,
    batch_of,
    copy_to_end,
    create_stream,
    running_core,
    sink,
    tidegate,
)
from tests.support.postgres import PASSWORD, query, row_count
from tests.support.waiting import wait_until
from tidegate.checkpoint import Fingerprint
from tidegate_sinks.postgres.erasing import erase as erasing
from tidegate_sinks.postgres.erasing.scope import Scope
from tidegate_sinks.postgres.remapping.remap import replace_values
from tidegate_sinks.postgres.remapping.remap_scans import Selection
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.tables.schema import Schema
from tidegate_values.mappings import TopicMapping

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

YEAR_MS, START_MS = 365 * 86_400_000, 1_700_000_000_000


def settings_of(dsn):
    return PostgresSettings(core=["127.0.0.1:1"], dsn=dsn)


async def erase(dsn, scope):
    await erasing.erase(settings_of(dsn), scope, await erasing.preview(settings_of(dsn), scope), lambda *_: None)


def values(dsn):
    return [row[0] for row in query(dsn, "SELECT value FROM readings_fields ORDER BY 1")]


def reading(offset, sequence, received_ms, device="probe"):
    one = message(offset, {"a": offset}, device=device, topic=device, sequence=sequence, time_ms=received_ms)
    return replace(one, headers=[*one.headers[:3], ("received", b"%d" % received_ms)])


@pytest.mark.parametrize("error_ms", [-YEAR_MS, 0, YEAR_MS], ids=["slow", "right", "fast"])
async def test_a_replay_skips_the_erased_readings_and_stores_later_ones_whatever_the_sites_clock_says(dsn, error_ms):
    site_ms = time.time_ns() // 1_000_000 + error_ms
    before = [reading(0, 1, site_ms - 30, "tank"), reading(1, 2, site_ms - 20), reading(2, 3, site_ms - 10)]
    later = [reading(3, 4, site_ms), reading(4, 5, site_ms - 60_000), reading(5, 1, site_ms - error_ms + 60_000)]
    async with opened(dsn) as target:
        await target.write(batch_of(before))
        await erase(dsn, Scope("plant-7", "probe"))
        await replay(target, before + later)
        assert (target.counts.written, target.counts.duplicates) == (6, 1)
    assert (values(dsn), row_count(dsn)) == ([0, 3, 4, 5], 4)


@pytest.mark.parametrize("layout", [{}, {"compact_history": True}], ids=["plain", "compact"])
async def test_values_whose_events_stay_return_neither_by_a_remap_nor_by_a_reload(dsn, layout):
    mapping = {"device": "tag"}
    events = [message(n, {"tag": tag, "v": n}, mapping, device="hub") for n, tag in enumerate("xyyy")]
    mappings = [TopicMapping.parse({"topic": "#", **mapping})]
    async with opened(dsn, **layout) as target:
        await target.write(batch_of(events[:3]))
        await keep_up(dsn, mappings, **layout)
        await erase(dsn, Scope("plant-7", "y"))
        await replace_values(
            settings_of(dsn), events[0].mappings, Selection((), ()), is_dry_run=False, show=lambda *_: None
        )
        await replay(target, events[:3])
        await keep_up(dsn, mappings, **layout)
        assert (row_count(dsn), query(dsn, "SELECT device FROM readings_series")) == (3, [("x",)])
        await replay(target, events)
    assert values(dsn) == [0, 3]


async def test_the_other_values_of_an_event_are_not_stored_twice(dsn):
    samples = [{"n": "x", "v": n, "t": START_MS // 1000 - 10 * (3 - n)} for n in range(3)]
    first, second = (datetime.fromtimestamp(one["t"], UTC) for one in samples[:2])
    async with opened(dsn) as target:
        await target.write(batch_of(events := [message(0, samples)]))
        await erase(dsn, Scope("plant-7", None, first, second))
        await replay(target, events)
    await keep_up(dsn)
    assert values(dsn) == [1, 2]


async def test_a_record_may_be_longer_than_an_index_entry(dsn):
    events = [message(n, {"a": n}, topic=f"topic-{n}") for n in range(400)]
    async with opened(dsn) as target:
        await target.write(batch_of(events))
        await erase(dsn, Scope("plant-7", "d"))
        await replay(target, events)
    assert row_count(dsn) == 0


async def test_an_erased_site_leaves_no_name_but_the_evidence_for_the_offset(dsn):
    events = [reading(n, n + 1, START_MS + n) for n in range(3)]
    async with opened(dsn) as target:
        await target.write(batch_of(events))
        query(
            dsn,
            """INSERT INTO readings_complete VALUES ('plant-7', '{events}', now());
            INSERT INTO readings_progress VALUES ('plant-7', 'events', now());
            INSERT INTO readings_losses VALUES ('a', 'plant-7', 'events', now(), now(), 1, 'dropped', ''),
                ('checked/5/plant-7', '', '', NULL, NULL, NULL, 'checked', '')""",
        )
        await keep_up(dsn)
        await erase(dsn, Scope("plant-7"))
        for _ in range(2):
            assert tables_with(dsn, "plant-7") == []
            checkpoint = await target.checkpoint(PARTITION, SOURCES["events"], 3)
            assert checkpoint.fingerprints == (Fingerprint.of(2, events[2].id),)
            await replay(target, events)


class Site:
    """Publishes to a stream of its own, and runs the sink's commands on it."""

    def __init__(self, core):
        self.core, self.stream, self._sequence = core, f"s{uuid4().hex}", 0
        create_stream(core, self.stream)

    def send(self, device, *numbers):
        producer = self.core.producer()
        for number in numbers:
            self._sequence += 1
            time_ms = START_MS + 1000 * self._sequence
            headers = {"edge": "plant-7", "topic": device, "sequence": str(self._sequence), "received": str(time_ms)}
            producer.produce(self.stream, json.dumps({"a": number}), device, timestamp=time_ms, headers=headers)
        assert producer.flush(DEADLINE_S) == 0

    def copy(self, dsn):
        return copy_to_end("postgres", self.core, self.stream, "--dsn", dsn)

    def run(self, command, dsn, *words, core=None, exit_code=0):
        done = tidegate("sink", "postgres", command, "--core", core or self.core.address, "--dsn", dsn, *words)
        assert done.returncode == exit_code, done.stderr
        return done

    def erase(self, dsn, **options):
        return self.run("erase", dsn, "--site=plant-7", "--device=probe", "--all-time", "--yes", **options)


@pytest.fixture
def site(core, dsn):
    site = Site(core)
    site.send("tank", 1)
    site.send("probe", 91, 92)
    site.copy(dsn)
    return site


def dump_of(postgres, dsn):
    return subprocess.check_output([postgres.programs / "pg_dump", dsn])


def restore(postgres, dump, dsn):
    emptying = b"SET client_min_messages = warning; DROP SCHEMA public CASCADE; CREATE SCHEMA public;\n"
    command = [postgres.programs / "psql", "-1", "-v", "ON_ERROR_STOP=1", "-f-", dsn]
    subprocess.check_output(command, input=emptying + dump)
    return dsn


def test_an_older_dump_loses_the_readings_again_also_under_another_name(postgres, dsn, site):
    dump = dump_of(postgres, dsn)
    site.send("probe", 93)
    site.copy(dsn)
    assert "warning" not in site.erase(dsn).stderr
    site.send("probe", 2)
    for restored in (dsn, postgres.new_database()):
        assert values(restore(postgres, dump, restored)) == [1, 91, 92]
        site.copy(restored)
        assert (values(restored), row_count(restored)) == ([1, 2], 2)
    restore(postgres, b"", dsn)
    assert "Events added: 2." in site.run("reload", dsn, "--stream", site.stream).stdout
    assert query(dsn, "SELECT sum(sum) FROM readings_hourly") == [(3,)]


def test_an_erase_in_a_copy_of_the_database_deletes_nothing_in_the_original(postgres, dsn, site):
    site.erase(restore(postgres, dump_of(postgres, dsn), postgres.new_database()))
    site.copy(dsn)
    assert values(dsn) == [1, 91, 92]


def test_a_running_sink_notices_a_restore_that_changes_no_offset(postgres, dsn, site, tmp_path):
    dump = dump_of(postgres, dsn)
    site.erase(dsn)
    with sink("postgres", site.core, site.stream, tmp_path, "--dsn", dsn) as running:
        wait_until(lambda: "sink_assigned" in running.output(), DEADLINE_S, "the sink has its partition")
        restore(postgres, dump, dsn)
        wait_until(lambda: "sink_erased_again" in running.output(), DEADLINE_S, "the sink has erased again")
    assert values(dsn) == [1]


def test_a_record_that_arrives_late_spares_the_readings_that_came_after_the_erase(postgres, dsn, site, tmp_path):
    dump = dump_of(postgres, dsn)
    site.erase(dsn)
    restore(postgres, dump, dsn)
    with running_core(tmp_path) as other:  # it lacks the record
        later = Site(other)
        later._sequence = 10
        later.send("probe", 2)
        later.copy(dsn)
    assert values(dsn) == [1, 2, 91, 92]
    site.copy(dsn)
    assert values(dsn) == [1, 2]


def test_nothing_is_erased_while_the_core_does_not_answer(dsn, site):
    assert "nothing was erased" in site.erase(dsn, core="127.0.0.1:1", exit_code=3).stderr
    assert values(dsn) == [1, 91, 92]


@pytest.mark.parametrize("finish", [Site.erase, Site.copy])
def test_a_second_erase_or_the_sink_gives_the_core_a_record_that_it_lacks(postgres, dsn, site, finish, tmp_path):
    dump = dump_of(postgres, dsn)
    with running_core(tmp_path) as other:
        site.erase(dsn, core=other.address)
    finish(site, dsn)
    site.copy(restore(postgres, dump, dsn))
    assert values(dsn) == [1]


def test_a_role_that_may_not_erase_again_reports_that_and_keeps_storing(postgres, dsn, site):
    query(dsn, f"CREATE USER {(role := f'sink_{uuid4().hex}')} PASSWORD '{PASSWORD}'")
    query(dsn, Schema("readings").script(writer=role, readers=(), deletes_events=False))
    dump, limited = dump_of(postgres, dsn), dsn.replace("tidegate:", f"{role}:")
    site.erase(dsn)
    restore(postgres, dump, dsn)
    query(dsn, f"GRANT USAGE ON SCHEMA public TO {role}")
    site.send("probe", 2)
    assert "GRANT DELETE ON" in site.copy(limited).stderr
    assert values(dsn) == [1, 2, 91, 92]
    query(dsn, f"GRANT DELETE ON readings, readings_last TO {role}")
    site.copy(limited)
    assert values(dsn) == [1, 2]
