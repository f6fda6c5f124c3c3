"""Nothing in PostgreSQL is deleted by a typo or a fast clock, and a retention that does not work is reported."""

import asyncio
import os
import pty
import subprocess
import sys
import time
from contextlib import aclosing

import pytest

from tests.cli.commands.tidegate import in_process, tidegate
from tests.sinks.postgres_rig import DAY_MS, add_trigger, connected, keep_up, opened, reading, wait_for_rows
from tests.sinks.rig import DEADLINE_S, batch_of, create_stream, sink
from tests.support.postgres import PASSWORD, query, row_count
from tests.support.waiting import wait_until
from tidegate_sinks.postgres.retention import expired
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.tables.schema import Schema
from tidegate_sinks.postgres.upkeep import Upkeep
from tidegate_values.mappings import TopicMappings

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres")]

ALL_TEN = {f"{kind}_retention_days": 10 for kind in ("events", "values", "hourly")}
AGES_DAYS = (400, 300, 200, 100, 30, 5, 0)


def history(ages_days=AGES_DAYS):
    now_ms = round(time.time() * 1000)
    return [reading(n, n, now_ms - round(age * DAY_MS)) for n, age in enumerate(ages_days)]


async def store(dsn, events, **settings):
    async with opened(dsn, **settings) as target:
        await target.write(batch_of(events))


async def run_sink(dsn, **settings):
    """Start a sink without any confirmation, run its upkeep once, and return its notices."""

    async def no_mappings():
        return TopicMappings()

    async with opened(dsn, **settings) as target:
        all_settings = PostgresSettings(core=["127.0.0.1:1"], dsn=dsn, **settings)
        async with aclosing(Upkeep(all_settings, no_mappings, retention=target.retention)) as upkeep:
            assert await upkeep.run_once()
        return {(one.kind, one.topic): one.detail for one in target.notices()}


def counts(dsn):
    return [row_count(dsn, f"readings{suffix}") for suffix in ("", "_values", "_hourly")]


def confirm(dsn, *options):
    done = tidegate("sink", "postgres", "retention", "--core=127.0.0.1:1", f"--dsn={dsn}", "--yes", *options)
    assert done.returncode == 0, done.stderr
    return done.stderr


async def test_the_retention_in_force_applies_through_restarts_until_a_shorter_one_is_confirmed(dsn):
    await store(dsn, history(), values_retention_days=365)
    for _ in range(2):
        notices = await run_sink(dsn, **ALL_TEN)
        assert counts(dsn) == [7, 6, 7]
    assert notices.keys() == {("retention_waits", kind) for kind in ("events", "values", "hourly")}
    assert notices["retention_waits", "values"].endswith(
        "deletes 4 of the stored values. Until that is confirmed, the sink keeps them for 365 days."
    )
    assert "hourly_retention_days = 10 deletes 5 of" in confirm(dsn), "the command lacks the sink's settings"
    assert (await run_sink(dsn, **ALL_TEN), counts(dsn)) == ({}, [2, 2, 2])


async def test_a_shorter_retention_that_deletes_nothing_yet_needs_a_confirmation_too(dsn):
    await store(dsn, history([2, 0]), values_retention_days=365)
    assert "3 deletes 0 of" in (await run_sink(dsn, values_retention_days=3))["retention_waits", "values"]
    assert "run this command with --values-retention-days 3." in confirm(dsn, "--values-retention-days=30")
    assert await run_sink(dsn, values_retention_days=3), "another number does not confirm it"


@pytest.mark.parametrize(("is_confirmed", "left"), [("false", 6), ("true", 3)])
async def test_the_records_of_0_6_0_keep_their_meaning_but_a_wait_that_is_over_confirms_nothing(
    dsn, is_confirmed, left
):
    await store(dsn, history())
    query(dsn, "TRUNCATE readings_repairs")
    for record in (
        (
            '"key": ["values", "/"], "days": 365.0, "waiting_days": 36.0, "due_s": 1700000000.5, "expired_rows": "4", '
            '"spent_answer_s": null, "overdue_since_s": null, "problem": ""'
        ),
        f'"key": ["values", null], "days": 36.0, "is_confirmed": {is_confirmed}, "time_s": {time.time()}',
    ):
        query(dsn, "INSERT INTO readings_repairs VALUES (%s, '-infinity')", f"retention {{{record}}}")
    await run_sink(dsn, values_retention_days=36)
    assert counts(dsn) == [7, left, 7]


async def test_a_slow_clock_does_not_pass_a_retention_off_as_harmless(dsn):
    await store(dsn, history([-300, -350, -400]))
    (detail,) = (await run_sink(dsn, events_retention_days=9)).values()
    assert "deletes 2 of" in detail


async def test_a_confirmation_does_not_cover_the_same_number_a_second_time(dsn):
    await store(dsn, history())
    await keep_up(dsn, values_retention_days=150)
    await run_sink(dsn)
    query(dsn, "UPDATE readings_samples SET event_time = 'epoch', receive_time = 'epoch' WHERE value < 6")
    assert (bool(await run_sink(dsn, values_retention_days=150)), counts(dsn)) == (True, [7, 4, 7])


async def test_a_second_sink_needs_a_confirmation_only_for_a_shorter_retention_than_the_first(dsn):
    await store(dsn, history([36.2, 5, 0]), values_retention_days=365)
    assert await run_sink(dsn, values_retention_days=365, service_name="same") == {}
    assert (bool(await run_sink(dsn, values_retention_days=36, service_name="short")), counts(dsn)) == (True, [3, 3, 3])
    confirm(dsn, "--values-retention-days=365")
    await run_sink(dsn, values_retention_days=365)
    assert (await run_sink(dsn, values_retention_days=36, service_name="short"), counts(dsn)) == ({}, [3, 2, 3])


async def test_a_run_without_the_option_does_not_take_a_running_sinks_retention_away(dsn):
    async with opened(dsn, values_retention_days=36) as running, connected(dsn) as connection:
        await running.write(batch_of(history()))
        await run_sink(dsn)
        await running.retention.review(connection)
        assert (running.retention.days()["values"], running.notices()) == (36, [])
    assert (await run_sink(dsn, values_retention_days=36), counts(dsn)) == ({}, [7, 3, 7])


async def test_after_an_upgrade_a_retention_that_was_in_force_does_not_wait(dsn):
    await store(dsn, history([30, 5, 0]))
    query(dsn, "TRUNCATE readings_repairs")  # as an earlier version leaves it
    assert (await run_sink(dsn, events_retention_days=29), row_count(dsn)) == ({}, 2)


async def test_a_fast_clock_deletes_no_history_even_if_one_site_is_far_ahead(dsn):
    """The sites have delivered up to now, and the server's clock is 1,000 days ahead of that."""
    events = history([1030, 1005, 1000, -20_000])
    await store(dsn, events, partition_tables=True, **ALL_TEN)
    query(dsn, "INSERT INTO readings_losses VALUES ('a', 'e', 's', now(), now() - interval '1001 days', 1, 'c', 'r')")
    assert (await run_sink(dsn, **ALL_TEN), counts(dsn)) == ({}, [3, 3, 3])
    assert row_count(dsn, "readings_losses WHERE id = 'a'") == 1


async def test_a_foreign_key_keeps_only_its_own_row_and_is_reported_until_that_goes(dsn):
    await store(dsn, history(), events_retention_days=10)
    query(
        dsn,
        """CREATE TABLE "{my} TIME notes" (id text, event_time timestamptz,
            FOREIGN KEY (event_time, id) REFERENCES readings);
        INSERT INTO "{my} TIME notes" SELECT id, event_time FROM readings ORDER BY 2 LIMIT 1""",
    )
    ((key, detail),) = (await run_sink(dsn, events_retention_days=10)).items()
    assert (key, row_count(dsn)) == (("retention_fails", "events"), 3)
    assert 'of "{my} TIME notes" refers to them' in detail
    async with opened(dsn, events_retention_days=10) as restarted:
        assert [one.detail for one in restarted.notices()] == [detail]
    query(dsn, 'TRUNCATE "{my} TIME notes"')
    assert (await run_sink(dsn, events_retention_days=10), row_count(dsn)) == ({}, 2)


@pytest.mark.parametrize(("action", "reason"), [("RAISE 'audited'", "fails: audited"), ("RETURN NULL", "triggers")])
async def test_a_trigger_that_refuses_or_swallows_the_deletes_is_reported(dsn, action, reason):
    await store(dsn, history(), **ALL_TEN)
    add_trigger(dsn, "true", "BEFORE DELETE ON readings_samples FOR EACH ROW", action)
    ((key, detail),) = (await run_sink(dsn, **ALL_TEN)).items()
    assert (key, reason in detail, counts(dsn)) == (("retention_fails", "values"), True, [2, 7, 2])


async def test_a_role_that_may_not_delete_is_reported_before_any_row_is_overdue(dsn):
    query(dsn, f"CREATE USER no_deleter PASSWORD '{PASSWORD}'")
    query(dsn, Schema("readings").script(writer="no_deleter", readers=(), deletes_events=False))
    limited = dsn.replace("tidegate:", "no_deleter:")
    await store(limited, history([0]), **ALL_TEN)
    assert "--events-retention`" in (await run_sink(limited, **ALL_TEN))["retention_fails", "events"]


def limited_login(dsn, role):
    query(dsn, f"CREATE USER {role} PASSWORD '{PASSWORD}'")
    query(dsn, Schema("readings").script(writer=role, readers=(), deletes_events=True))
    return dsn.replace("tidegate:", f"{role}:")


async def test_a_foreign_key_of_a_table_that_the_role_may_not_read_is_reported_with_the_grant_that_helps(dsn):
    await store(limited := limited_login(dsn, "no_reader"), history(), events_retention_days=10)
    query(
        dsn,
        """CREATE TABLE notes (id text, event_time timestamptz, FOREIGN KEY (event_time, id) REFERENCES readings);
        INSERT INTO notes SELECT id, event_time FROM readings ORDER BY 2 LIMIT 1""",
    )
    detail = (await run_sink(limited, events_retention_days=10))["retention_fails", "events"]
    assert ("role SELECT on the referring table" in detail, row_count(dsn)) == (True, 7)
    query(dsn, "GRANT SELECT ON notes TO no_reader")
    await run_sink(limited, events_retention_days=10)
    assert row_count(dsn) == 3


def test_a_missing_right_is_named_instead_of_a_claim_that_no_retention_waits(dsn):
    asyncio.run(store(limited := limited_login(dsn, "revoked"), history()))
    query(dsn, "REVOKE DELETE ON readings_samples FROM revoked")
    options = ("--core=127.0.0.1:1", f"--dsn={limited}", "--values-retention-days=36", "--yes")
    done = in_process("sink", "postgres", "retention", *options)
    assert (done.exit_code, 'DELETE on "readings_samples"' in done.stderr) == (4, True), done.stderr


class TestCommands:
    @pytest.fixture
    def install(self, dsn, tmp_path, monkeypatch):
        monkeypatch.setenv("TIDEGATE_ROOT", str(tmp_path))
        asyncio.run(store(dsn, history()))
        words = ("sink", "postgres", "install", "--set=core=127.0.0.1:1", f"--set=dsn={dsn}")
        assert in_process(*words).exit_code == 0
        return lambda *more: in_process(*words, *more)

    def left_after_a_round(self, dsn):
        asyncio.run(keep_up(dsn, confirms=False, values_retention_days=36))
        return row_count(dsn, "readings_values")

    def test_without_a_terminal_the_setting_is_saved_and_the_printed_command_confirms_it(self, dsn, install):
        done = install("--set=values_retention_days=36")
        assert (done.exit_code, "36 deletes 4 of the stored values" in done.stderr) == (0, True)
        assert self.left_after_a_round(dsn) == 7
        command = done.stderr.partition("`sudo tidegate ")[2].partition("`")[0]
        assert "deletes 4 of" in in_process(*command.split()).stderr
        assert self.left_after_a_round(dsn) == 3
        assert "deletes" not in install().stderr

    def test_only_a_first_retention_that_deletes_nothing_needs_no_answer(self, dsn, install):
        for days, is_waiting in ((900, False), (800, True)):
            assert ("until you confirm" in install(f"--set=values_retention_days={days}").stderr) == is_waiting
            assert bool(asyncio.run(run_sink(dsn, values_retention_days=days))) == is_waiting

    def test_correcting_a_mistake_does_not_confirm_it(self, dsn, install):
        install("--set=values_retention_days=36", "--set=events_retention_days=900")
        assert self.left_after_a_round(dsn) == 7
        assert "stored values" not in install("--set=values_retention_days=", "--yes").stderr
        assert self.left_after_a_round(dsn) == 7

    def test_the_remedy_for_one_retention_does_not_confirm_another(self, dsn, install):
        install("--set=values_retention_days=36")
        assert "stored values" not in install("--set=events_retention_days=7", "--yes").stderr
        asyncio.run(keep_up(dsn, confirms=False, values_retention_days=36, events_retention_days=7))
        assert counts(dsn) == [2, 7, 7]

    @pytest.mark.parametrize("agrees", [False, True])
    @pytest.mark.usefixtures("install")
    def test_at_a_terminal_the_answer_decides(self, dsn, tmp_path, agrees):
        keyboard, terminal = pty.openpty()
        os.write(keyboard, b"y\n" if agrees else b"\n")
        command = [sys.executable, "-m", "tidegate", "sink", "postgres", "install", "--set=values_retention_days=36"]
        done = subprocess.run(command, stdin=terminal, capture_output=True, text=True, timeout=90, check=False)
        os.close(keyboard)
        os.close(terminal)
        assert "deletes 4 of the stored values.\nDelete those rows from the tables of readings? [y/N]" in done.stderr
        assert (done.returncode == 0) == agrees
        assert ("retention_days" in (tmp_path / "etc/tidegate/sink-postgres.toml").read_text()) == agrees
        assert self.left_after_a_round(dsn) == (3 if agrees else 7)

    def test_a_count_that_takes_too_long_is_estimated(self, dsn, install, monkeypatch):
        query(
            dsn,
            "INSERT INTO readings_samples SELECT shape, event_time, n FROM readings_samples, "
            "generate_series(1, 9999) n",
        )
        # With this target, ANALYZE reads all 70,000 rows. A random sample now and then gives 39,000 or 41,000.
        query(dsn, "ALTER TABLE readings_samples ALTER event_time SET STATISTICS 300; ANALYZE readings_samples")
        monkeypatch.setattr(expired, "COUNT_TIMEOUT_MS", 1)
        assert "deletes about 40,000 of" in install("--set=values_retention_days=36").stderr

    def test_status_names_the_command_that_confirms_a_sink_that_was_started_by_hand(self, core, dsn, tmp_path):
        asyncio.run(store(dsn, history()))
        create_stream(core, "guarded").produce("guarded", 1, partitions=1)
        options = ("--dsn", dsn, "--values-retention-days=36")
        with sink("postgres", core, "guarded", tmp_path, *options):
            wait_for_rows(dsn, len(AGES_DAYS) + 1)  # the stream's event is years old, so it has expired too
            wait_until(
                lambda: (
                    "sink postgres retention" in " ".join(in_process("status", f"--core={core.address}").stdout.split())
                ),
                DEADLINE_S,
                "status names the command",
            )
        confirm = ("sink", "postgres", "retention", f"--core={core.address}", *options)
        assert in_process(*confirm).exit_code != 0
        assert row_count(dsn, "readings_values WHERE event_time < now() - interval '36 days'") == 5
        assert in_process(*confirm, "--yes").exit_code == 0
        with sink("postgres", core, "guarded", tmp_path, *options, "--until-end", name="again") as process:
            assert process.wait(DEADLINE_S) == 0
        assert row_count(dsn, "readings_values WHERE event_time < now() - interval '36 days'") == 0
