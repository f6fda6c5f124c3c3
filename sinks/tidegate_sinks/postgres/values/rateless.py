"""Reports the stored counters that lack `max_rate`, each with the command that resumes it."""

import json
import shlex
from typing import Final

from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.tables.holding import data_topic
from tidegate_wire.mqtt.topics import filter_matches

_READ_COUNTERS: Final = f"""
    SELECT DISTINCT {data_topic("s")}, plain_field FROM {{kinds}} AS k JOIN {{series}} AS s ON id = series
    WHERE kind = 'counter' AND rate_per_ms IS NULL
    AND NOT EXISTS (SELECT FROM {{kinds}} WHERE series = k.series AND since_ms > k.since_ms) ORDER BY 1, 2 LIMIT 100
"""
_READ_MAPPINGS: Final = """SELECT settings FROM {mappings} WHERE settings LIKE '%"counter"%' ORDER BY first_used DESC"""


async def rateless_counters(connection: Connection) -> list[tuple[str, str, str, str]]:
    """Return the fields of a notice for each mapping that has such counters."""
    counters = await connection.fetch(_READ_COUNTERS)
    filters = []
    for (settings,) in await connection.fetch(_READ_MAPPINGS) if counters else ():
        layers = stored if isinstance(stored := json.loads(settings), list) else [stored]
        filters += [one["topic"] for one in layers if "counter" in (f.get("kind") for f in one.get("fields", ()))]
    fields: dict[str, dict[str, None]] = {}
    for topic, field in counters:
        own = next((one for one in filters if filter_matches(one.split("/"), topic.split("/"))), topic)
        fields.setdefault(own, {})[f"{shlex.quote(field)} kind=counter max_rate=N/h"] = None
    notices = []
    for topic, entries in fields.items():
        command = shlex.join([topic, *(word for entry in list(entries)[:3] for word in ("--field", entry))])
        detail = f"New readings get no increase until you run `tidegate mapping set {command}`."
        notices.append(("counter", "", topic, detail))
    return notices
