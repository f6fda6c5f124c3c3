"""Stores how long the values of each edge's streams hold, which the edges' status reports show.

An edge restarts when its settings change, so a report is true of all that the edge has received since its start.
A backlog from before that keeps what an earlier report has shown.
"""

from collections import defaultdict
from collections.abc import Container
from time import time_ns
from typing import Final

from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.tables.holding import HOUR_MS
from tidegate_sinks.postgres.values.spans import WHERE_WHOLE
from tidegate_values.holding import stream_hold_ms
from tidegate_values.mapping_fields import ALWAYS_MS
from tidegate_wire.uplink.status_report import StatusReport

_READ_LAST: Final = """
    SELECT DISTINCT ON (edge, stream) edge, stream, since_ms, hold_ms FROM {deadbands}
    WHERE edge = ANY($1::text[]) ORDER BY edge, stream, since_ms DESC
"""
# An hour may have been closed before the report came. Its span depends only on holds of less than an hour.
_STORE: Final = f"""
    WITH stored AS (
        INSERT INTO {{deadbands}} SELECT * FROM unnest($1::text[], $2::text[], $3::float8[], $4::float8[])
        ON CONFLICT (edge, stream, since_ms) DO UPDATE SET hold_ms = excluded.hold_ms RETURNING *
    ), queued AS (
        INSERT INTO {{unweighted}} SELECT id, least(since, (
            SELECT min(hour) FROM {{hours}} WHERE series = id AND last_received >= since
        )), 'infinity' FROM stored JOIN {{series}} USING (edge, stream), to_timestamp(since_ms / 1000) AS since
        ON CONFLICT DO NOTHING
    )
    INSERT INTO {{changes}} SELECT '-infinity', id, hour, {WHERE_WHOLE}
    FROM stored AS d JOIN {{series}} USING (edge, stream), LATERAL (
        SELECT min(hour) AS hour FROM {{hours}} WHERE series = id AND last_received >= greatest(
            to_timestamp(since_ms / 1000), (SELECT min(complete_up_to) FROM {{complete}} WHERE edge = d.edge)
        )
    ) AS closed WHERE hour IS NOT NULL AND least(
        hold_ms, (SELECT min(hold_ms) FROM {{deadbands}} WHERE (edge, stream) = (d.edge, d.stream))
    ) < {HOUR_MS} ON CONFLICT DO NOTHING
"""


class Deadbands:
    """Collects what the reports show, until it is stored."""

    def __init__(self) -> None:
        self.unstored: defaultdict[tuple[str, str], dict[int, float]] = defaultdict(dict)
        """By edge and stream: the holds by their start, in the order of the reports. Clear it after the commit."""

    def note(self, report: StatusReport) -> None:
        """Take in the next report of an edge. A stream without a deadband may have had one before the edge's start."""
        started_ms = min(max(0, (report.started_ms or 0) + report.clock_step_ms), time_ns() // 1_000_000)
        for stream in report.streams:
            holds = self.unstored[report.edge, stream.name]
            holds.setdefault(ALWAYS_MS, stream_hold_ms(stream.deadband_ms or None, stream.filtered))
            holds[started_ms] = stream_hold_ms(stream.deadband_ms, stream.filtered)

    async def store(self, connection: Connection, streams: Container[str], erased: set[str]) -> None:
        """Store the changes of these streams, before the times that depend on them. The caller holds their lock.

        After a restart, the sink reads old reports again. So it changes nothing before a stream's last row.
        """
        keys = [key for key in self.unstored if key[0] not in erased and key[1] in streams and "\0" not in key[0]]
        found = await connection.fetch(_READ_LAST, [edge for edge, _ in keys]) if keys else []
        last, rows = {row[:2]: row[2:] for row in found}, []
        for key in keys:
            last_ms, in_force_ms = last.get(key, (ALWAYS_MS, None))
            reported = list(self.unstored[key].items())[1 if key in last else 0 :]
            for since_ms, hold_ms in sorted({max(start_ms, last_ms): one for start_ms, one in reported}.items()):
                if hold_ms != in_force_ms:
                    rows.append((*key, float(since_ms), float(in_force_ms := hold_ms)))
        await connection.send_rows(_STORE, rows)
