"""Decides which retention is in force, and what `status` says about it. It does no I/O. Times are Unix times.

A mistyped retention deletes history that nothing brings back. A setting can come from a command, a file or a
container's environment, so the guard is in the sink, which all of them reach. The sink records the retention that it
applies. If its setting is shorter than that and would delete rows, it deletes none of those rows for a day, unless an
operator has confirmed the new one.

No deletion rests on one clock. Ages count from `Clock.agreed_s`, and so does the end of the wait.

For example, an operator changes 365 days to 36 on Monday at 10:00, and the tables have rows that are 100 days old. The
sink deletes nothing until Tuesday at 10:00. If the server's clock jumps a year ahead on Monday at 11:00, the newest
event was still received on Monday, so the wait goes on and no row gets any older.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Final, NamedTuple, TypeAlias

from tidegate.sink_report import RETENTION_FAILS, RETENTION_WAITS, SinkNotice
from tidegate_sinks.postgres.partitions.layout import DAY_S, Partition
from tidegate_sinks.postgres.retention.expiry_plan import overdue_cutoff_s
from tidegate_sinks.postgres.settings import PostgresSettings

KINDS: Final = {"events": "raw events", "values": "values", "hourly": "hourly summaries"}
"""What has a retention. The key begins the name of its setting."""
Days: TypeAlias = dict[str, float | None]
"""A retention for each kind. None keeps all rows."""

WAIT_S: Final = DAY_S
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
        """Return the time that a slow clock of the database jumps to when it is corrected. A wait begins then."""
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
    """A shorter retention, which comes into force at `due_s`. No row is deleted meanwhile."""
    due_s: float = 0
    expired_rows: str = ""
    """How many rows that one would have deleted when the wait began, such as `1,587` or `about 2,000,000`."""
    spent_answer_s: float | None = None
    """The time of an answer that this sink has used, or that it has been started in spite of."""
    overdue_since_s: float | None = None
    """Since when every round has left overdue rows."""
    problem: str = ""
    """Why the retention in force does not work, in whole sentences."""


def wanted_days(settings: PostgresSettings) -> Days:
    """Return the setting for each kind."""
    return {kind: getattr(settings, f"{kind}_retention_days") for kind in KINDS}


def is_shorter(days: float | None, than_days: float | None) -> bool:
    """Compare two retentions, of which None is the longest."""
    return (days or math.inf) < (than_days or math.inf)


def valid_answer(standing: Standing, days: float | None, clock: Clock, answer: Answer | None) -> Answer | None:
    """Return the answer if it concerns this retention. It holds once and for a day, so it confirms no later mistake."""
    if answer is None or answer.days != days or answer.time_s == standing.spent_answer_s:
        return None
    return answer if abs(clock.now_s - answer.time_s) < WAIT_S else None


def spending(standing: Standing, answer: Answer | None, days: float | None, *, is_start: bool) -> Standing:
    """Note an answer that has done its job, or that a later setting has overruled.

    A command stores its answer before it restarts the sink. So only a sink that starts overrules it.
    """
    if answer is not None and (standing.days == answer.days == days or (is_start and answer.days != days)):
        return replace(standing, spent_answer_s=answer.time_s)
    return standing


def reviewed(standing: Standing, days: float | None, clock: Clock, answer: Answer | None) -> Standing | None:
    """Return the state under the setting `days`, or None if that depends on whether the setting deletes any row.

    A wait that would last more than two days has begun under a fast clock, and so it begins anew.
    """
    is_waiting = standing.waiting_days == days and standing.due_s < clock.latest_s() + 2 * WAIT_S
    answer = valid_answer(standing, days, clock, answer)
    is_confirmed = answer is not None and answer.is_confirmed
    if not is_shorter(days, standing.days) or is_confirmed or (is_waiting and standing.due_s <= clock.agreed_s()):
        return in_force(standing, days)
    return standing if is_waiting else None


def expired_cutoff_s(days: float, clock: Clock) -> float:
    """Return the time before which a new retention deletes rows, as soon as a new event arrives."""
    return clock.latest_s() - days * DAY_S


def wait_cutoff_s(
    earlier: Standing | None, days: float, clock: Clock, answer: Answer | None, partitions: Iterable[Partition]
) -> float:
    """Return the time before which a row makes a shorter retention wait.

    An earlier version has left no record of its retention. But if it applied this one in the last day, it has left no
    overdue rows. So without a record or an answer, only rows that were overdue a day ago begin a wait.
    """
    if earlier is None and not valid_answer(Standing(), days, clock, answer):
        return overdue_cutoff_s(partitions, days, clock.latest_s() - DAY_S)
    return expired_cutoff_s(days, clock)


def needs_answer(
    days: float, standings: Sequence[Standing], earlier_days: Mapping[str, float | None], kind: str
) -> bool:
    """Whether a command asks the operator about a retention, given the states of all sinks of the table.

    `earlier_days` has the settings that the command replaces. They stand in for the retentions in force if no sink has
    recorded one, and they tell which retention was this sink's if several have.
    """
    is_waiting = any(standing.waiting_days == days for standing in standings)
    in_force_days = [standing.days for standing in standings] or [earlier_days.get(kind)]
    is_new = all(is_shorter(days, other_days) for other_days in in_force_days)
    is_changed = kind in earlier_days and is_shorter(days, earlier_days[kind]) and len(standings) > 1
    return is_waiting or is_new or is_changed


def applied_days(standings: Mapping[str, Standing]) -> dict[str, float]:
    """Return the retentions that delete rows now. While a shorter one waits, the one in force pauses too."""
    return {kind: standing.days for kind, standing in standings.items() if standing.days and not standing.waiting_days}


def in_force(standing: Standing, days: float | None) -> Standing:
    """Return the state in which a retention applies, and no other one waits."""
    if days == standing.days and standing.waiting_days is None:
        return standing
    return Standing(days=days, spent_answer_s=standing.spent_answer_s)


def waiting(standing: Standing, days: float, clock: Clock, expired_rows: str) -> Standing:
    """Return the state in which the wait for a shorter retention begins."""
    earlier = Standing(days=standing.days, spent_answer_s=standing.spent_answer_s)
    return replace(earlier, waiting_days=days, due_s=clock.latest_s() + WAIT_S, expired_rows=expired_rows)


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


def notices(standings: dict[str, Standing], now_s: float) -> list[SinkNotice]:
    """Return what the sink reports. A notice's topic is its kind of rows."""
    failing = {kind: standing.problem for kind, standing in standings.items() if standing.problem}
    found = [SinkNotice(RETENTION_FAILS, "", kind, problem) for kind, problem in failing.items()]
    for kind, standing in standings.items():
        if standing.waiting_days is not None:
            due_s, deletes = standing.due_s, consequence(kind, standing.waiting_days, standing.expired_rows)
            hours, minutes = divmod(math.ceil((due_s - now_s) / 60), 60)
            start = f"in {hours} h {minutes} min, at" if due_s > now_s else "once the sink has an event from after"
            found.append(SinkNotice(RETENTION_WAITS, "", kind, f"{deletes} That begins {start} {_moment(due_s)}."))
    return found


def _moment(time_s: float) -> str:
    return f"{datetime.fromtimestamp(min(max(time_s, 0), 2**37), UTC):%F %H:%M} UTC"
