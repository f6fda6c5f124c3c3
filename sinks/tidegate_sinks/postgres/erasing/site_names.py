"""Keeps the name of a site whose whole history was erased out of the tables, until the site delivers again.

Each function runs in the caller's transaction.
"""

from collections.abc import Iterable
from typing import Final

from tidegate.checkpoint import Fingerprint
from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.erasing.erasure import Erasures
from tidegate_sinks.postgres.stored_event import in_ms
from tidegate_sinks.postgres.tables.locks import LOCK_COMPLETE
from tidegate_sinks.values import TIME_MS_MIN
from tidegate_values.event import event_id

_READ_SEEN: Final = f"""
    SELECT edge, source, stream, last_offset, sequence, {in_ms("receive_time")} FROM {{seen}}
    WHERE edge = ANY($1::text[])
"""
# A site's last event is also the evidence by which the sink notices a rollback of the core. So a row without an edge
# keeps the event's checksum, in place of the sequence.
_REPLACE_SEEN: Final = f"""
    WITH gone AS (DELETE FROM {{seen}} WHERE edge = $1::text AND source = $2::text)
    INSERT INTO {{seen}} AS old (edge, source, stream, last_offset, sequence, receive_time)
    VALUES ('', $2, $3::text, $4::bigint, $5::bigint, to_timestamp({TIME_MS_MIN // 1000}))
    ON CONFLICT (edge, source) DO UPDATE SET (last_offset, sequence) = (excluded.last_offset, excluded.sequence)
    WHERE excluded.last_offset > old.last_offset
"""
_FORGET: Final = """
    WITH complete AS (DELETE FROM {complete} WHERE edge = $1::text),
    progress AS (DELETE FROM {progress} WHERE edge = $1),
    deadbands AS (DELETE FROM {deadbands} WHERE edge = $1)
    DELETE FROM {losses} WHERE edge = $1 OR cause = 'checked' AND id = concat_ws('/', cause, split_part(id, '/', 2), $1)
"""
_READ_DELIVERING: Final = "SELECT DISTINCT edge FROM {seen} WHERE edge = ANY($1::text[])"


async def forget_site(connection: Connection, site: str) -> None:
    """Delete a site's complete times, deadbands and gaps."""
    await connection.run(LOCK_COMPLETE)
    await connection.run(_FORGET, site)


async def forget_last_events(connection: Connection, erasures: Erasures, sites: Iterable[str]) -> None:
    """Take the name off the last events that the sink has read of these sites, if those were erased with the site."""
    names = [site for site in sites if erasures.of_whole_site(site)]
    rows = await connection.fetch(_READ_SEEN, names) if names else []
    for site, source, stream, offset, sequence, receive_ms in rows:
        if any(one.covers(stream, sequence, receive_ms) for one in erasures.of_whole_site(site)):
            checksum = Fingerprint.of(offset, event_id(site, stream, sequence, receive_ms)).checksum
            await connection.run(_REPLACE_SEEN, site, source, stream, offset, checksum)


async def forgotten(connection: Connection, erasures: Erasures, sites: Iterable[str]) -> set[str]:
    """Return those of the sites that were erased as a whole, and have delivered nothing since."""
    names = {site for site in sites if erasures.of_whole_site(site)} if erasures else set()
    rows = await connection.fetch(_READ_DELIVERING, list(names)) if names else []
    return names - {row[0] for row in rows}
