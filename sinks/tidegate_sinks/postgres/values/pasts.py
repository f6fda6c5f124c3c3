"""Recovers from the stored values what `tidegate_values.quality` needs to know about a field.

A field's past follows from its previous value, and from whether it has sent numbers. A stored 0 or 1 may have been a
boolean, so each series has `numbers_since_ms`: the receive time of its first number. Sinks before tables 8 did not set
that, and have stored error codes as good numbers. So an earlier value only shows that its field has sent numbers.
"""

from collections.abc import Sequence
from typing import Final

from tidegate_sinks.postgres.database import Connection, fetch
from tidegate_sinks.postgres.rows import as_lists
from tidegate_sinks.postgres.stored_event import in_ms
from tidegate_sinks.postgres.tables.holding import rank_of, sibling_ids
from tidegate_sinks.postgres.tables.packs import values_of
from tidegate_sinks.postgres.tables.schema import Schema
from tidegate_sinks.postgres.tables.summary_definitions import HAS_SAME_NAME
from tidegate_sinks.postgres.value_rows import NEVER_MS, Question, field_key
from tidegate_sinks.postgres.values.problems import Findings
from tidegate_sinks.postgres.values.series import SeriesCatalog
from tidegate_values.quality import ENDED, SWITCH, Past

_PLACE: Final = f"event_time, {in_ms('coalesce(receive_time, event_time)')} AS receive_ms, {rank_of('v')} AS rank"
_LAST: Final = "ORDER BY event_time DESC, receive_ms DESC, rank DESC LIMIT 1"
_READ: Final = f"""
    SELECT since_ms, previous.receive_ms, previous.value
    FROM unnest($1::bigint[], $2::bigint[], $3::bigint[], $4::bigint[]) WITH ORDINALITY
        AS given (series, time_ms, received_ms, id, number),
    LATERAL (SELECT timestamptz 'epoch' + time_ms * interval '1 ms' AS time) AS own, LATERAL (
        SELECT array_agg(sensor.id) AS ids, min(sensor.numbers_since_ms) AS since_ms
        FROM {{series}} AS s, {{series}} AS sensor WHERE s.id = given.series AND sensor.id = ANY(
            {sibling_ids("s")} || ARRAY(SELECT id FROM {{series}} AS other WHERE s.is_named AND {HAS_SAME_NAME})
        )
    ) AS sensor LEFT JOIN LATERAL (
        SELECT last.* FROM unnest(ids) AS wanted, LATERAL (
            SELECT * FROM (
                SELECT {_PLACE}, value FROM {values_of("wanted", end="own.time", nearest="DESC")} AS v
                WHERE series = wanted AND event_time <= own.time
            ) AS v WHERE receive_ms <= received_ms
            AND (event_time, receive_ms, rank) < (own.time, received_ms, {rank_of("given")}) {_LAST}
        ) AS last {_LAST}
    ) AS previous ON true ORDER BY number
"""


async def answer(connection: Connection, schema: Schema, catalog: SeriesCatalog, questions: Sequence[Question]) -> None:
    """Give each question the past that its field had before its value."""
    await catalog.admit(connection, [one.series for one in questions], Findings())
    stored = {one: (one.series.known.id, one.value.time_ms, *one.place) for one in questions if one.series.known}
    rows = await fetch(connection, schema.statement(_READ), *as_lists(stored.values())) if stored else []
    found = dict(zip(stored, rows, strict=True))
    for one in questions:
        since_ms, previous_ms, number = found.get(one, (NEVER_MS, None, None))
        one.past = _past(one, since_ms, previous_ms, number)
        if since_ms == NEVER_MS and one.past == (SWITCH if one in found else None):
            catalog.without_numbers[field_key(one.series.sent, one.series.name)] = one.past


def _past(question: Question, since_ms: int, previous_ms: int | None, number: float | None) -> Past:
    if previous_ms is not None and since_ms <= previous_ms:
        return ENDED if number is None else number
    meaning = question.value.meaning
    is_switch = number in (None, *map(meaning.converted if meaning else float, (0, 1)))
    if since_ms < question.place[0] or not is_switch:
        return ENDED
    return None if previous_ms is None else SWITCH
