"""Recovers from the stored values what `tidegate_values.quality` needs to know about a field.

A field's past follows from its previous value, and from whether it has sent numbers. A stored 0 or 1 may have been a
boolean, so the table `numeric` has the receive time of each series' first number. Sinks before tables 8 did not write
it, and have stored error codes as good numbers. So an earlier value only shows that its field has sent numbers.
A stored 0 may also have been `offline`, so that table has the time of the first boolean or word such as ON too.
An error code at full scale is the only value that is stored with both a bad quality and a text.
"""

from collections.abc import Sequence
from typing import Final

from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.senders import NEVER_MS, Series, field_key
from tidegate_sinks.postgres.stored_event import in_ms
from tidegate_sinks.postgres.tables.holding import rank_of, sibling_ids
from tidegate_sinks.postgres.tables.packs import values_of
from tidegate_sinks.postgres.tables.summary_definitions import HAS_SAME_NAME
from tidegate_sinks.postgres.value_rows import Question
from tidegate_sinks.postgres.values.problems import Findings
from tidegate_sinks.postgres.values.series import SeriesCatalog
from tidegate_values.quality import AT_FULL_SCALE, ENDED, LINK, SWITCH, Past

_RECEIVED_MS: Final = in_ms("coalesce(receive_time, event_time)")
_IS_EARLIER: Final = f"""AND {_RECEIVED_MS} <= received_ms
                AND (event_time, {_RECEIVED_MS}, {rank_of("r")}) < (own.time, received_ms, {rank_of("given")})"""
_READ: Final = f"""
    SELECT coalesce(since_ms, {NEVER_MS}), coalesce(switch_ms, {NEVER_MS}), receive_ms, value,
        bad_quality IS NOT NULL AND text IS NOT NULL
    FROM unnest($1::bigint[], $2::bigint[], $3::bigint[], $4::bigint[]) WITH ORDINALITY
        AS given (series, time_ms, received_ms, id, number),
    LATERAL (SELECT timestamptz 'epoch' + time_ms * interval '1 ms' AS time) AS own, LATERAL (
        SELECT {sibling_ids("s")} || ARRAY(SELECT id FROM {{series}} AS other WHERE s.is_named AND {HAS_SAME_NAME})
        AS ids FROM {{series}} AS s WHERE s.id = given.series OFFSET 0
    ) AS sensor, LATERAL (
        SELECT min(since_ms) AS since_ms, min(switch_ms) AS switch_ms FROM {{numeric}} WHERE series = ANY(ids)
    ) AS firsts LEFT JOIN LATERAL (
        SELECT {_RECEIVED_MS} AS receive_ms, value, bad_quality, text FROM unnest(ids) AS wanted,
            LATERAL {values_of("wanted", end="own.time", nearest="DESC", rest=_IS_EARLIER)} AS r
        WHERE true {_IS_EARLIER} ORDER BY event_time DESC, 1 DESC, {rank_of("r")} DESC LIMIT 1
    ) AS previous ON true ORDER BY number
"""
_STORE: Final = """
    WITH stored AS (
        INSERT INTO {numeric} AS held SELECT id, min(since_ms), min(switch_ms)
        FROM unnest($1::bigint[], $2::bigint[], $3::bigint[]) AS given (id, since_ms, switch_ms) GROUP BY 1 ORDER BY 1
        ON CONFLICT (series) DO UPDATE
        SET since_ms = least(excluded.since_ms, held.since_ms), switch_ms = least(excluded.switch_ms, held.switch_ms)
        WHERE excluded.since_ms < held.since_ms OR excluded.switch_ms < held.switch_ms
    ) SELECT * FROM unnest($1) AS id,
        LATERAL (SELECT ARRAY[since_ms, switch_ms] FROM {numeric} WHERE series = id OFFSET 0) AS before
"""


async def store_first_numbers(connection: Connection, catalog: SeriesCatalog, all_series: Sequence[Series]) -> None:
    """Note since when admitted series send numbers or are switches. This may be rolled back, so it is not cached."""
    new = {
        one: known
        for one in all_series
        if (known := one.known)
        and (one.numbers_since_ms < known.numbers_since_ms or one.switch_since_ms < known.switch_since_ms)
    }
    rows = [(known.id, one.numbers_since_ms, one.switch_since_ms) for one, known in new.items()]
    before = dict(await connection.send_rows(_STORE, rows))
    for one, known in new.items():
        known.numbers_since_ms, known.switch_since_ms = before.get(known.id, (NEVER_MS, NEVER_MS))
        catalog.without_numbers.pop(field_key(one.sent, one.name), None)


async def answer(connection: Connection, catalog: SeriesCatalog, questions: Sequence[Question]) -> None:
    """Give each question the past that its field had before its value."""
    await catalog.admit(connection, [one.series for one in questions], Findings())
    stored = {one: (one.series.known.id, one.value.time_ms, *one.place) for one in questions if one.series.known}
    rows = await connection.send_rows(_READ, stored.values())
    found = dict(zip(stored, rows, strict=True))
    for one in questions:
        since_ms, switch_ms, previous_ms, number, is_code = found.get(one, (NEVER_MS, NEVER_MS, None, None, False))
        one.past = AT_FULL_SCALE if is_code else _past(one, since_ms, switch_ms, previous_ms, number)
        latest = SWITCH if switch_ms < NEVER_MS else LINK if one in found else None
        if since_ms == NEVER_MS and one.past == latest:
            catalog.without_numbers[field_key(one.series.sent, one.series.name)] = one.past


def _past(question: Question, since_ms: int, switch_ms: int, previous_ms: int | None, number: float | None) -> Past:
    if previous_ms is not None and since_ms <= previous_ms:
        return ENDED if number is None else number
    meaning = question.value.meaning
    is_switch = number in (None, *map(meaning.converted if meaning else float, (0, 1)))
    if since_ms < question.place[0] or not is_switch:
        return ENDED
    if switch_ms < question.place[0] or switch_ms == previous_ms:
        return SWITCH
    return None if previous_ms is None else LINK
