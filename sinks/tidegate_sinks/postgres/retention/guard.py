"""Decides which retention is in force, and what `status` says about it. It does no I/O. Times are Unix times.

A mistyped retention deletes history that nothing brings back. A setting can come from a command, a file or a
container's environment, so the guard is in the sink, which all of them reach. The sink records the retention that it
applies. If its setting is shorter than that, it keeps applying the recorded one until an operator has confirmed the
new one. That also holds if the new one deletes no row yet, because it will.

No deletion rests on one clock. Ages count from `Clock.agreed_s`. If the server's clock jumps a year ahead on Monday,
the newest event was still received on Monday, so no row gets any older.
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Final, NamedTuple

from tidegate.sink_report import RETENTION_FAILS, RETENTION_WAITS, SinkNotice
from tidegate_sinks.postgres.partitions.layout import DAY_S, Partition
from tidegate_sinks.postgres.retention.expiry_plan import overdue_cutoff_s
from tidegate_sinks.postgres.settings import PostgresSettings

KINDS: Final = {"events": "raw events", "values": "values", "hourly": "hourly summaries"}
"""What has a retention. The key begins the name of its setting."""
type Days = dict[str, float | None]
"""A retention for each kind. None keeps all rows."""

ANSWER_VALID_S: Final = DAY_S
"""An answer that no sink has used by then expires, so that it confirms no later mistake."""
CATCH_UP_S: Final = 3600
"""A retention that makes progress may have overdue rows for this long, as after it was shortened."""


class Clock(NamedTuple):
    """The present, by the database's clock and by those of the sites."""

    now_s: float
    newest_received_s: float | None
    """None if the tables have no event."""
    typical_received_s: float | None = None
    """The median receive time of the sensors' last values."""

    def latest_s(self) -> float:
        """Return the time that a slow clock of the database jumps to when it is corrected."""
        return max(self.now_s, self.typical_received_s or 0)

    def agreed_s(self) -> float:
        """Return the time that both the database and a site have reached. Without any event, nothing is old enough."""
        return min(self.now_s, self.newest_received_s or 0)


class Answer(NamedTuple):
    """The outcome of a command that has asked an operator about a shorter retention."""

    days: float
    is_confirmed: bool
    time_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Standing:
    """The state of one sink's retention of one kind of rows."""

    days: float | None = None
    """The retention in force. None keeps all rows."""
    waiting_days: float | None = None
    """A shorter retention, which needs a confirmation."""
    expired_rows: str = ""
    """How many rows that one would have deleted when the sink started, such as `1,587` or `about 2,000,000`."""
    spent_answer_s: float | None = None
    """The time of an answer that this sink has used, or that it has been started in spite of."""
    overdue_since_s: float | None = None
    """Since when every round has left overdue rows."""
    problem: str = ""
    """Why the retention in force does not work, in whole sentences."""


def wanted_days(settings: PostgresSettings) -> Days:
    """Return the setting for each kind."""
    return {kind: getattr(settings, f"{kind}_retention_days") for kind in KINDS}


def sink_key(settings: PostgresSettings) -> str:
    """Return the name of a sink's records. Sinks that share a table may have different retentions."""
    return f"{settings.group or ''}/{settings.service_name or ''}"


def is_shorter(days: float | None, than_days: float | None) -> bool:
    """Compare two retentions, of which None is the longest."""
    return (days or math.inf) < (than_days or math.inf)


def valid_answer(standing: Standing, days: float | None, clock: Clock, answer: Answer | None) -> Answer | None:
    """Return the answer if it concerns this retention. It holds once, so it confirms no later mistake."""
    if answer is None or answer.days != days or answer.time_s == standing.spent_answer_s:
        return None
    return answer if abs(clock.now_s - answer.time_s) < ANSWER_VALID_S else None


def spending(standing: Standing, answer: Answer | None, days: float | None, *, is_start: bool) -> Standing:
    """Note an answer that has done its job, or that a later setting has overruled.

    A command stores its answer before it restarts the sink. So only a sink that starts overrules it.
    """
    if answer is not None and (standing.days == answer.days == days or (is_start and answer.days != days)):
        return replace(standing, spent_answer_s=answer.time_s)
    return standing


def starting_point(sink: str, standings: Mapping[str, Standing]) -> Standing | None:
    """Return a sink's state, given those of all sinks of the table. None means that no sink has recorded one.

    A further sink starts from the longest of the others' retentions, so it deletes no row that one of them keeps.
    """
    if sink in standings or not standings:
        return standings.get(sink)
    return Standing(days=max((one.days for one in standings.values()), key=lambda days: days or math.inf))


def is_restored(standing: Standing, answer: Answer | None) -> bool:
    """Whether the database has gone back to before an answer that a running sink has used."""
    return standing.spent_answer_s is not None and (answer is None or answer.time_s < standing.spent_answer_s)


def replaces(standing: Standing, stored: Standing | None) -> bool:
    """Whether a running sink stores its unchanged state again.

    Sinks without a name or a group share one record, and so does a `reload` that lacks the sink's retention. The sink
    with the shortest setting keeps the record, because only that one would need another confirmation at its next start.
    """
    return stored is None or is_shorter(standing.waiting_days or standing.days, stored.waiting_days or stored.days)


def reviewed(standing: Standing, days: float | None, clock: Clock, answer: Answer | None) -> Standing:
    """Return the state under the setting `days`."""
    answer = valid_answer(standing, days, clock, answer)
    if not is_shorter(days, standing.days) or (answer is not None and answer.is_confirmed):
        return in_force(standing, days)
    return standing if standing.waiting_days == days else replace(standing, waiting_days=days, expired_rows="")


def expired_cutoff_s(days: float, clock: Clock) -> float:
    """Return the time before which a new retention deletes rows, as soon as a new event arrives."""
    return clock.latest_s() - days * DAY_S


def applied_cutoff_s(days: float, clock: Clock, partitions: Iterable[Partition]) -> float:
    """Return the time before which a sink that has applied this retention in the last day has left no row.

    New tables have no record of a retention, and neither have those of an earlier version. If they have no such row,
    the setting counts as in force.
    """
    return overdue_cutoff_s(partitions, days, clock.latest_s() - DAY_S)


def unconfirmed(days: float | None, in_force_days: float | None, standings: Iterable[Standing]) -> float | None:
    """Return the retention that a command asks about, given its own setting and the states of all sinks of the table.

    A running sink may have another setting than the command, such as from its environment. The longest of those that
    wait comes first, because it deletes least.
    """
    waiting = {one.waiting_days for one in standings if one.waiting_days}
    return days if days in waiting or is_shorter(days, in_force_days) else max(waiting, default=None)


def applied_days(standings: Mapping[str, Standing]) -> dict[str, float]:
    """Return the retentions that delete rows now."""
    return {kind: standing.days for kind, standing in standings.items() if standing.days}


def in_force(standing: Standing, days: float | None) -> Standing:
    """Return the state in which a retention applies, and no other one waits."""
    if days == standing.days:
        return replace(standing, waiting_days=None, expired_rows="")
    return Standing(days=days, spent_answer_s=standing.spent_answer_s)


def after_round(
    standing: Standing, clock: Clock, *, oldest_before_s: float | None, oldest_s: float | None, obstacle: str
) -> Standing:
    """Judge a round of deleting by the time of the oldest overdue row, before and after it. None means no such row.

    A retention fails if the round has left that row where it was. It falls behind if it deletes, but for an hour no
    round has left the table without overdue rows. `obstacle` is the likely reason for either.
    """
    if oldest_s is None or standing.days is None:
        return replace(standing, overdue_since_s=None, problem="")
    since_s = min(standing.overdue_since_s or clock.now_s, clock.now_s)
    is_reported = oldest_s == oldest_before_s or clock.now_s - since_s >= CATCH_UP_S
    problem = f"Expired rows from {_moment(oldest_s)} on are still there. {obstacle}" if is_reported else ""
    return replace(standing, overdue_since_s=since_s, problem=problem)


def consequence(kind: str, days: float, expired_rows: str) -> str:
    """Say what a retention deletes."""
    return f"{kind}_retention_days = {days:g} deletes {expired_rows} of the stored {KINDS[kind]}."


def describe_waiting(kind: str, standing: Standing) -> str:
    """Say what the retention that waits would delete, and which one applies meanwhile."""
    kept = f"keeps them for {standing.days:g} days" if standing.days else "keeps them all"
    assert standing.waiting_days is not None
    deletes = consequence(kind, standing.waiting_days, standing.expired_rows)
    return f"{deletes} Until that is confirmed, the sink {kept}."


def notices(standings: Mapping[str, Standing]) -> list[SinkNotice]:
    """Return what the sink reports. A notice's topic is its kind of rows."""
    failing = {kind: one.problem for kind, one in standings.items() if one.problem}
    waiting = {kind: describe_waiting(kind, one) for kind, one in standings.items() if one.waiting_days}
    return [
        *(SinkNotice(RETENTION_FAILS, "", kind, detail) for kind, detail in failing.items()),
        *(SinkNotice(RETENTION_WAITS, "", kind, detail) for kind, detail in waiting.items()),
    ]


def _moment(time_s: float) -> str:
    return f"{datetime.fromtimestamp(min(max(time_s, 0), 2**37), UTC):%F %H:%M} UTC"
