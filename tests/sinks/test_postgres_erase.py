"""`tidegate sink postgres erase`, against a database that never had the erased readings."""

import asyncio
import os
import random
import shlex
from dataclasses import replace
from datetime import UTC, datetime
from uuid import uuid4

import pytest

from tests.cli.commands.tidegate import tidegate
from tests.sinks.postgres_rig import expire, keep_up, message, opened, timescale
from tests.sinks.readings import Reading, event_of
from tests.sinks.rig import NAMES, batch_of
from tests.support.markdown import manual, programs_of
from tests.support.postgres import PASSWORD, query, row_count
from tidegate.errors import RefusedError
from tidegate_sinks.postgres.erasing import erase as erasing
from tidegate_sinks.postgres.erasing.scope import Scope
from tidegate_sinks.postgres.lease import Lease
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.tables.definitions import VIEWS
from tidegate_sinks.postgres.tables.marker import TableLostError
from tidegate_sinks.postgres.tables.schema import Schema

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

START_S, HOUR_S = 1_772_409_600, 3600  # 2026-03-02
SEEDS = int(os.environ.get("TIDEGATE_SUMMARY_SEEDS", "1"))
KINDS = {"fields": [{"name": "energy", "kind": "counter", "max_rate": "99/h"}, {"name": "state", "kind": "state"}]}
LAYOUTS = {"plain": {}, "partitioned": {"partition_tables": True}, "compact": {"compact_history": True}}
RELATIONS = (
    "",
    "_last",
    "_rejected",
    "_series",
    "_times",
    "_kinds",
    *(f"_{view.removeprefix('all_')}" for view in VIEWS),
)


def at(time_s):
    return datetime.fromtimestamp(START_S + time_s, UTC)


def sent(offset, time_s, document, device="probe", *, site="plant-7", mapping=KINDS):
    one = message(offset, document, mapping, device=device, topic=device, time_ms=1000 * (START_S + time_s))
    return received(one, site)


def received(one, site):
    return replace(one, headers=[("edge", site.encode()), *one.headers[1:3], ("received", b"%d" % one.event_time_ms)])


def history(chance):
    """Six hours of two sites. `visitor` sends only in the third and fourth hour, and `leaver` stops there."""
    events = [sent(0, 0, {"a": 1}, "first")]  # without the first offset, the sink would record a gap
    for offset, time_s in enumerate(sorted(chance.sample(range(0, 6 * HOUR_S, 10), 500)), 1):
        site, device = chance.choice(("plant-7", "plant-7", "plant-8")), chance.choice(("probe", "tank", "leaver"))
        if device == "leaver" and time_s >= 2 * HOUR_S:
            device = chance.choice(("leaver", "visitor")) if time_s < 4 * HOUR_S else "probe"
        if device == "tank":
            number, kind = chance.choice((None, 1, 2, 3, 5, 8)), chance.choice(("DBIRTH", "DDATA", "DDATA"))
            number, kind = (number, kind) if offset > 60 else (1, ("DBIRTH", "DDATA")[offset % 2])
            events.append(received(event_of(offset, Reading(START_S + time_s, number, device, kind=kind)), site))
        else:
            energy = chance.choices((1000 + offset, 0), (30, 1))[0]
            document = {"energy": energy, "state": chance.choice(("RUN", "RUN", "IDLE")), "celsius": offset % 17}
            events.append(sent(offset, time_s, document, device, site=site))
    return events


def without(events, scope):
    def is_selected(one):
        time = datetime.fromtimestamp(one.event_time_ms / 1000, UTC)
        is_named = one.edge == scope.site and scope.device in {None, one.device}
        return is_named and (scope.start is None or scope.start <= time < scope.end)

    return [one for one in events if not is_selected(one)]


async def fill(dsn, events, **settings):
    async with opened(dsn, **settings) as target:
        await target.write(batch_of(events))
    for site in ("plant-7", "plant-8"):
        query(dsn, "INSERT INTO readings_complete VALUES (%s, '{events}', %s)", site, at(7 * HOUR_S))
    await keep_up(dsn, **settings)
    return dsn


def contents(dsn):
    dsn += "?options=-cjit%3Doff"
    return {name: sorted(query(dsn, f"SELECT r::text FROM readings{name} AS r")) for name in RELATIONS}


def assert_same(dsn, expected):
    for name, rows in contents(dsn).items():
        assert rows == expected[name], f"readings{name}"


def settings_of(dsn):
    return PostgresSettings(core=["127.0.0.1:1"], dsn=dsn)


async def erase(dsn, scope, show=lambda *_: None):
    found = await erasing.preview(settings_of(dsn), scope)
    erased = await erasing.erase(settings_of(dsn), scope, found, show)
    assert (erased.events, erased.rejected, erased.values) == (found.events, found.rejected, found.values)
    return found


async def never_had(postgres, events, *scopes):
    """Return a database with these events, whose states end where the erased periods start."""
    dsn = await fill(postgres.new_database(), events)
    for scope in (one for one in scopes if one.start):
        found = await erase(dsn, scope)
        assert (found.events, found.values) == (0, 0)
    await keep_up(dsn)
    return dsn


def command(dsn, *words, core="127.0.0.1:1"):
    return tidegate("sink", "postgres", "erase", "--core", core, "--dsn", dsn, *words)


@pytest.fixture(autouse=True)
def small_pages(monkeypatch):
    monkeypatch.setattr(erasing, "PAGE_EVENTS", 70)
    monkeypatch.setattr(erasing, "PAGE_ROWS", 1)


async def erase_and_compare(postgres, dsn, seed, **settings):
    chance = random.Random(seed)
    await fill(dsn, events := history(chance), **settings)
    inside_s = chance.randrange(HOUR_S, HOUR_S + 1800)
    scopes = []
    for scope in (
        Scope("plant-7", "tank", at(inside_s), at(inside_s + 1200)),
        Scope("plant-7", None, at(chance.randrange(HOUR_S, 2 * HOUR_S)), at(chance.randrange(4 * HOUR_S, 5 * HOUR_S))),
        Scope("plant-8", "probe"),
    ):
        found = await erase(dsn, scope)
        before, events = len(events), without(events, scope)
        assert found.events == before - len(events)
        assert (found.values_of_other_events, found.other_values, found.summaries_kept) == (0, 0, 0)
        scopes.append(scope)
        assert_same(dsn, expected := contents(await never_had(postgres, events, *scopes)))
    await keep_up(dsn, **settings)
    assert_same(dsn, expected)


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("seed", range(SEEDS))
async def test_every_view_equals_that_of_a_database_that_never_had_the_readings(postgres, dsn, layout, seed):
    await erase_and_compare(postgres, dsn, f"{layout}{seed}", **LAYOUTS[layout])
    assert layout != "compact" or row_count(dsn, "readings_samples") == 0


@pytest.mark.timeout(900)
async def test_the_chunks_of_timescaledb(postgres):
    with timescale() as dsn:
        await erase_and_compare(postgres, dsn, 0, partition_tables=True)


@pytest.mark.parametrize("layout", ["plain", "compact"])
async def test_summaries_whose_values_have_expired_go_with_whole_hours_and_otherwise_stay(postgres, dsn, layout):
    events, scope = history(random.Random(1)), Scope("plant-7", None, at(2 * HOUR_S), at(4 * HOUR_S))
    other = await never_had(postgres, without(events, scope), scope)
    await fill(dsn, events, **LAYOUTS[layout])
    for one in (dsn, other):
        await expire(one, values_retention_days=1)
    assert (await erase(dsn, scope)).values == 0
    assert_same(dsn, contents(other))

    summaries = query(dsn, "TABLE readings_hourly")
    found = await erase(dsn, Scope("plant-7", "probe", at(0), at(1800)))
    await keep_up(dsn)
    assert (found.summaries_kept, set(query(dsn, "TABLE readings_hourly"))) == (3, set(summaries))


@pytest.mark.parametrize("layout", ["plain", "compact"])
async def test_a_state_does_not_hold_across_an_erased_period(dsn, layout):
    def periods():
        return query(dsn, "SELECT word, from_time, to_time FROM readings_state_periods ORDER BY 2")

    words = {0: "RUN", 600: "RUN", 5400: "IDLE", 18_000: "RUN"}
    events = [sent(offset, time_s, {"state": word}) for offset, (time_s, word) in enumerate(words.items())]
    await fill(dsn, events, **LAYOUTS[layout])
    await erase(dsn, Scope("plant-7", "probe", at(HOUR_S + 60), at(3 * HOUR_S)))
    assert periods() == [("RUN", at(0), at(HOUR_S + 60)), ("RUN", at(18_000), at(7 * HOUR_S))]
    async with opened(dsn, **LAYOUTS[layout]) as target:
        await target.write(batch_of([sent(4, 19_000, {"state": "RUN"})]))
    await keep_up(dsn, **LAYOUTS[layout])
    assert periods() == [("RUN", at(0), at(HOUR_S + 60)), ("RUN", at(18_000), at(7 * HOUR_S))]
    assert query(dsn, "SELECT sum(duration_s) FROM readings_hourly_states") == [(3660 + 7200,)]


async def test_a_summary_without_values_goes_if_all_of_them_were_in_the_period(dsn):
    await fill(dsn, [sent(0, 600, {"a": 1}), sent(1, 700, {"a": 2}), sent(2, 3000, {"b": 3})])
    await expire(dsn, values_retention_days=1)
    assert (await erase(dsn, Scope("plant-7", "probe", at(500), at(800)))).summaries_kept == 0
    assert query(dsn, "SELECT field, time_weighted_mean FROM readings_hourly") == [("b", 3)]


async def test_an_erase_that_stops_after_any_step_is_finished_by_the_next(postgres, dsn):
    def stop(_, done, total):
        if done and total:
            raise InterruptedError

    events, scope = history(random.Random(2)), Scope("plant-7", None, at(1000), at(5 * HOUR_S + 99))
    await fill(dsn, events, compact_history=True)
    stops = 0
    while not (await erasing.preview(settings_of(dsn), scope)).is_empty:
        with pytest.raises(InterruptedError):
            await erase(dsn, scope, stop)
        await keep_up(dsn, compact_history=True)
        stops += 1
    assert stops > 5
    assert_same(dsn, contents(await never_had(postgres, without(events, scope), scope)))


async def test_a_running_sink_continues_after_all_rows_problems_and_rejected_events_are_erased(dsn):
    async with opened(dsn) as target:
        query(dsn, "ALTER TABLE readings ADD CHECK (sequence <> 3)")
        await target.write(batch_of([sent(0, 0, {"a": 1}), sent(1, 1, {"a": 1e300}), sent(2, 2, {"a": 3})]))
        found = await erase(dsn, Scope("plant-7"))
        assert (found.events, found.rejected, found.problems) == (2, 1, 1)
        assert not any(contents(dsn).values())
        await target.write(batch_of([sent(3, 3, {"a": 4})]))
    assert query(dsn, "SELECT count, sum FROM readings_hourly") == [(1, 4)]
    query(dsn, "TRUNCATE readings")
    with pytest.raises(TableLostError):
        await erase(dsn, Scope("plant-7"))


async def test_values_and_events_are_selected_by_their_own_names_and_the_difference_is_reported(dsn):
    await fill(dsn, [sent(n, n, {"tag": tag, "v": n}, "hub", mapping={"device": "tag"}) for n, tag in enumerate("xyy")])
    said = command(dsn, "--site", "plant-7", "--device", "hub", "--all-time", "--dry-run").stdout
    assert "their raw events are deleted: 3." in said
    assert 'they belong to "x", "y".' in said
    assert (await erase(dsn, Scope("plant-7", "y"))).values_of_other_events == 2
    assert (row_count(dsn), query(dsn, "SELECT device FROM readings_fields")) == (3, [("x",)])


async def test_names_are_only_text(core, dsn):
    names = [name for name in NAMES if 0 < len(name) < 100]
    await fill(dsn, [sent(offset, 0, {"a": 1}, name) for offset, name in enumerate(names)])
    asked = command(dsn, "--site", "plant-7", "--device", names[3], "--all-time", core=core.address)
    assert '"Küche\\n\\t\\"' in asked.stderr
    for name in names:
        assert (await erase(dsn, Scope("plant-7", name))).events == 1


async def test_obstacles_are_reported_before_anything_is_deleted(dsn):
    async def assert_refused(words, login=dsn, scope=Scope("plant-7")):  # noqa: B008 # it is frozen
        with pytest.raises(RefusedError, match=words):
            await erasing.preview(settings_of(login), scope)

    await assert_refused("the table readings does not exist; nothing was erased")
    await fill(dsn, [sent(0, 0, {"a": 1})])
    await assert_refused("no readings of this device", scope=Scope("plant-7", "typo"))
    query(dsn, f"CREATE USER {(role := f'sink_{uuid4().hex}')} PASSWORD '{PASSWORD}'")
    await assert_refused("role lacks", login := dsn.replace("tidegate:", f"{role}:"))
    query(dsn, Schema("readings").script(writer=role, readers=(), deletes_events=False))
    await assert_refused('may not delete from "readings", "readings_last"', login)
    query(dsn, f"GRANT DELETE ON readings, readings_last TO {role}")
    async with Lease(settings_of(dsn), "remap").held():
        await assert_refused("a remap is running")
    query(dsn, "CREATE TABLE notes (t timestamptz, i text, FOREIGN KEY (t, i) REFERENCES readings)")
    query(dsn, "INSERT INTO notes SELECT event_time, id FROM readings")
    await assert_refused("rows of notes refer to")
    query(dsn, "DROP TABLE notes; CREATE TABLE labels (s bigint REFERENCES readings_series ON DELETE CASCADE)")
    assert (await erase(login, Scope("plant-7"))).cascades == ["labels"]


@pytest.mark.parametrize(
    "words",
    [
        "--all-time",
        "--site a",
        "--site a --from 2h",
        "--site a --all-time --to now",
        "--site a --from x --to now",
        "--site a --from 1h --to 2h",
        "--site a --device '' --all-time",
        "--site a --all-time --topic odd/#",
        "--site a --all-time --stream other",
    ],
)
def test_an_unclear_selection_is_refused_without_a_database(words):
    assert command("postgresql://127.0.0.1:1/none", *shlex.split(words), "--yes").returncode == 2


def test_the_manuals_command_asks_first(core, dsn):
    events = [sent(n, HOUR_S * hour + 600, {"a": 1, "b": 2}) for n, hour in enumerate((7, 8, 9, 10))]
    asyncio.run(fill(dsn, events))
    section = manual("data/erase")
    (typed,), (shown,) = programs_of(section, "sh"), programs_of(section, "text")
    words = typed[typed.index("--site") :].split()
    unasked, dry = command(dsn, *words, core=core.address), command(dsn, *words, "--dry-run")
    assert (unasked.returncode, dry.returncode, row_count(dsn)) == (2, 0, 4)
    assert shown in unasked.stderr
    assert shown in dry.stdout
    done = command(dsn, *words, "--yes", core=core.address)
    assert (done.returncode, done.stdout) == (0, "Raw events erased: 3. Rejected events: 0. Values: 6.\n")
    assert command(dsn, *words, core=core.address).stdout.endswith("There is nothing to erase.\n")
