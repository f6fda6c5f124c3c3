"""Applies the retentions of one sink, as `guard` decides, and checks that they work."""

import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Final

import psycopg
import structlog
from psycopg import errors

from tidegate.sink_report import SinkNotice
from tidegate_admin.service_names import ServiceName
from tidegate_sinks.postgres.database import Connection, reason_of, transaction
from tidegate_sinks.postgres.retention import guard
from tidegate_sinks.postgres.retention.expired import count_expired, oldest_expired_s, read_clock, read_partitions
from tidegate_sinks.postgres.retention.expiry import Expiry
from tidegate_sinks.postgres.retention.expiry_plan import overdue_cutoff_s, plan_summaries
from tidegate_sinks.postgres.retention.guard import Clock, Standing
from tidegate_sinks.postgres.retention.records import Records, read_records, store_standing
from tidegate_sinks.postgres.retention.rows import delete_summaries, is_held, referring_keys
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.turns import turn
from tidegate_sinks.postgres.values.spans import STORE_FUTURE_SUMMARIES

type Step = Callable[[Connection], Awaitable[None]]
type Attempt = Callable[[Step, str], Awaitable[bool | None]]
"""Runs a step, logs its failure under a name, and returns whether it succeeded."""

_REASON_CHARS_MAX: Final = 200
_SLOW: Final = "The sink deletes more slowly than rows expire. Check the database's load and locks."
_UNEXPLAINED: Final = "The sink's DELETE leaves them. Check the table's triggers, rules and row-level security."

_log = structlog.get_logger()


class Retention:
    """The retentions of one sink. Its methods run outside any transaction."""

    def __init__(self, settings: PostgresSettings) -> None:
        self._wanted_days = guard.wanted_days(settings)
        self._sink = guard.sink_key(settings)
        self._service = ServiceName("sink-postgres", settings.service_name or "")
        self._standings: dict[str, Standing] = {}
        self._clock = Clock(0, None)
        self._clock_read_s = 0.0
        self._expiries = {name: Expiry(name) for name in ("events", "values")}
        self._oldest_s: dict[str, float | None] = {}
        """For each kind that this round is still deleting, the time of the oldest overdue row before it."""
        self._failures: dict[str, psycopg.Error] = {}

    def days(self) -> guard.Days:
        """Return the retention in force for each kind of rows."""
        return {kind: self._standings.get(kind, Standing()).days for kind in guard.KINDS}

    def notices(self) -> list[SinkNotice]:
        """Return the retentions that wait, fail or fall behind. A round that lasts for hours counts before it ends."""
        standings, clock = dict(self._standings), self._present()
        for kind, oldest_s in self._oldest_s.items():
            if not (one := standings[kind]).problem:
                standings[kind] = guard.after_round(one, clock, oldest_before_s=None, oldest_s=oldest_s, obstacle=_SLOW)
        return guard.notices(standings)

    def _present(self) -> Clock:
        return self._clock._replace(now_s=self._clock.now_s + time.monotonic() - self._clock_read_s)

    async def review(self, connection: Connection) -> None:
        """Find out which retentions are in force. It deletes nothing."""
        async with transaction(connection):
            records = await read_records(connection)
            if any(self._wanted_days.values()):
                self._clock, self._clock_read_s = await read_clock(connection), time.monotonic()
        for kind in guard.KINDS:
            own, stored = self._standings.get(kind), records.standings.get((kind, self._sink))
            async with transaction(connection):
                standing = await self._reviewed(connection, kind, records)
                if standing != stored and (standing != own or guard.replaces(standing, stored)):
                    await store_standing(connection, kind, self._sink, standing)
            self._standings[kind] = standing

    async def _reviewed(self, connection: Connection, kind: str, records: Records) -> Standing:
        days, clock, answer = self._wanted_days[kind], self._clock, records.answers.get(kind)
        earlier, is_start = self._standings.get(kind), kind not in self._standings
        if earlier is None or guard.is_restored(earlier, answer):
            earlier = guard.starting_point(self._sink, records.of_kind(kind))
        if earlier is None and days and not guard.valid_answer(Standing(), days, clock, answer):
            cutoff_s = guard.applied_cutoff_s(days, clock, await read_partitions(connection, kind))
            if await oldest_expired_s(connection, kind, cutoff_s) is None:
                earlier = Standing(days=days)
        standing = guard.reviewed(earlier or Standing(), days, clock, answer)
        if standing.waiting_days and (is_start or not standing.expired_rows):
            rows = await count_expired(connection, kind, guard.expired_cutoff_s(standing.waiting_days, clock))
            standing = replace(standing, expired_rows=rows)
            hint = self._service.retention_advice
            _log.warning("sink_retention_waits", reason=guard.describe_waiting(kind, standing), hint=hint)
        return guard.spending(standing, answer, days, is_start=is_start)

    async def apply(self, attempt: Attempt) -> None:
        """Run one round. Dropping partitions comes first, because it gives room back at once."""
        if not await attempt(self.review, "review_retention"):
            return
        days, now_s = guard.applied_days(self._standings), self._clock.agreed_s()
        deletions: dict[str, Step] = {}
        self._failures.clear()
        self._oldest_s.clear()
        for kind in days:
            await attempt(partial(self._begin, kind=kind), f"check_{kind}")
        for kind, expiry in self._expiries.items():
            if kind in days:
                drop = partial(expiry.drop_partitions, retention_days=days[kind], now_s=now_s)
                await attempt(drop, f"drop_{kind}")
                deletions[kind] = partial(expiry.delete_rows, retention_days=days[kind], now_s=now_s)
        if "hourly" in days:
            deletions["hourly"] = partial(delete_summaries, plan=plan_summaries(days, now_s))
        for kind, step in deletions.items():
            await attempt(partial(self._delete, step=step, kind=kind), f"delete_{kind}".replace("hourly", "summaries"))
            await attempt(partial(self._end, kind=kind), f"check_{kind}")

    async def _oldest_overdue_s(self, connection: Connection, kind: str) -> float | None:
        partitions = await read_partitions(connection, kind)
        cutoff_s = overdue_cutoff_s(partitions, self._standings[kind].days or 0, self._clock.agreed_s())
        return await oldest_expired_s(connection, kind, cutoff_s)

    async def _begin(self, connection: Connection, kind: str) -> None:
        if kind == "values":
            async with turn(connection):
                await connection.run(STORE_FUTURE_SUMMARIES)
        async with transaction(connection, is_long=True):
            self._oldest_s[kind] = await self._oldest_overdue_s(connection, kind)
        if self._oldest_s[kind] is not None and (standing := self._standings[kind]).overdue_since_s is None:
            self._standings[kind] = replace(standing, overdue_since_s=self._clock.now_s)

    async def _delete(self, connection: Connection, step: Step, kind: str) -> None:
        try:
            await step(connection)
        except psycopg.Error as error:
            self._failures[kind] = error
            raise

    async def _end(self, connection: Connection, kind: str) -> None:
        """A refusal is reported at once. A timeout or a lock may pass, so it counts only once rows are overdue."""
        standing, before_s, error = self._standings[kind], self._oldest_s.pop(kind, None), self._failures.get(kind)
        async with transaction(connection, is_long=True):
            oldest_s = None if before_s is None else await self._oldest_overdue_s(connection, kind)
            obstacle = _failure(error) if error else ""
            if oldest_s is not None and not obstacle:
                obstacle = await _obstacle(connection, kind) or (_UNEXPLAINED if oldest_s == before_s else _SLOW)
            judged = guard.after_round(
                standing, self._present(), oldest_before_s=before_s, oldest_s=oldest_s, obstacle=obstacle
            )
            if error and not isinstance(error, psycopg.OperationalError):
                judged = replace(judged, problem=judged.problem or obstacle)
            self._standings[kind] = judged
            if judged != standing or judged.overdue_since_s is not None:
                await store_standing(connection, kind, self._sink, judged)
        if judged.problem and not standing.problem:
            _log.warning("sink_retention_fails", setting=f"{kind}_retention_days", reason=judged.problem)


def _failure(error: psycopg.Error) -> str:
    text = f"Deleting fails: {reason_of(error)[:_REASON_CHARS_MAX]}."
    if isinstance(error, errors.InsufficientPrivilege):
        return (
            f"{text} Have the owner run the SQL from `tidegate sink postgres schema --writer ROLE --events-retention`."
        )
    if isinstance(error, errors.ForeignKeyViolation):
        return f"{text} Grant the sink's role SELECT on the referring table, so that it keeps only those rows."
    is_locked = isinstance(error, errors.LockNotAvailable | errors.DeadlockDetected)
    return f"{text} Look for a long transaction in pg_stat_activity." if is_locked else text


async def _obstacle(connection: Connection, kind: str) -> str:
    relation = "hours" if kind == "hourly" else kind
    if await is_held(connection, relation):
        return "Deleting waits until a reload or a remap has ended, and all stored events have their values."
    for key in await referring_keys(connection, relation):
        return (
            f"Rows stay while the foreign key {key.name} of {key.table} refers to them. Delete the referring rows, "
            "or declare the key with ON DELETE CASCADE or SET NULL."
        )
    return ""
