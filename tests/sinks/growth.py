"""Runs each job of the PostgreSQL sink on a chosen number of sensors, so that its cost at two sizes can be compared.

The work of each job is proportional to that number. Each begins with a new connection and remembers nothing.
"""

import json
from dataclasses import replace
from itertools import batched
from itertools import count as counter

from tests.sinks.postgres_rig import expire, keep_up, opened
from tests.sinks.rig import batch_of, event
from tests.support.postgres import query, row_count
from tidegate_sinks.postgres.erasing.erase import erase, preview
from tidegate_sinks.postgres.erasing.scope import Scope
from tidegate_sinks.postgres.remapping.remap import replace_values
from tidegate_sinks.postgres.remapping.remap_scans import Selection
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_values.mappings import TopicMapping, TopicMappings
from tidegate_wire.sparkplug.codec import encode
from tidegate_wire.sparkplug.message import Metric

SITE = "plant-7"
_START_MS = 1_700_000_000_000
_LONG_TOPIC = "/".join(map(str, range(1_000)))
"""It does not fit into an index entry."""
_READING = {"celsius": 20.5}
_SCALED = TopicMappings([TopicMapping.parse({"topic": "#", "fields": [{"name": "*", "scale": 2}]})])

SHAPES = {
    "topics of a hub": lambda n: (SITE, "hub", f"hub/room-{n}", _READING),
    "long topics of a hub": lambda n: (SITE, "hub", f"{_LONG_TOPIC}/{n}", _READING),
    "addresses on one topic": lambda n: (SITE, "hub", "ble", {"mac": (2**40 + n).to_bytes(6).hex(":"), **_READING}),
    "sources of a random client id": lambda n: (SITE, "mqttjs_0a1b2c3d", "radio", {"sensor": f"s{n}", **_READING}),
    "client ids on one topic": lambda n: (SITE, f"probe-{n}", "readings", _READING),
    "fields of one topic": lambda n: (SITE, "plc", "tags", {f"tag_{n}": 20.5}),
    "devices of a Sparkplug node": lambda n: (SITE, "node", f"spBv1.0/g/DBIRTH/n/d{n}", [Metric("c", "Double", 20.5)]),
    "sites": lambda n: (f"plant-{n}", "probe", "readings", _READING),
}
"""Each gives the site, the client id, the topic and the payload of a sensor with one series."""


async def run_jobs(dsn, shape, count, *, batch_events, has_statistics):
    """Yield None when the tables are ready, and then the name of each job when it has ended.

    The server must not run autovacuum. With `has_statistics`, the tables are analysed once, while they have only a
    hundred series of one topic.
    """
    settings, offsets = PostgresSettings(core=["127.0.0.1:1"], dsn=dsn), counter()

    def events(numbers, names=SHAPES[shape]):
        return [_event(next(offsets), *names(number)) for number in numbers]

    async def write(some, size=batch_events, **limits):
        async with opened(dsn, **limits) as target:
            for batch in batched(some, size, strict=False):
                await target.write(batch_of(list(batch)))

    await write(events(range(100), lambda n: ("first", "plc", "tags", {f"tag_{n}": 1.5})))
    if has_statistics:
        query(dsn, "ANALYZE")
    yield None
    await write(events(range(count)))
    assert row_count(dsn, "readings_series") == 100 + count
    yield "first load"
    await write(second := events(range(count)))
    yield "restart"
    # A batch with duplicates searches all series of their topics, so this job has the same few batches at each size.
    await write([replace(one, offset=next(offsets)) for one in second], count // 2)
    assert row_count(dsn, "readings_fields") == 100 + 2 * count
    yield "duplicates"
    more = count // 50
    await write(events(range(count, count + more)), 1)
    yield "one new sensor in each batch"
    await write(events(range(count + more, count + 2 * more)), 1, edge_series_max=1)
    assert row_count(dsn, "readings_series") == 100 + count + more * (2 if shape == "sites" else 1)
    yield "the same at a full site"
    assert await keep_up(dsn)
    assert row_count(dsn, "readings_hours") > count
    yield "closing"
    remapped = await replace_values(settings, _SCALED, Selection(), is_dry_run=False, show=lambda *_: None)
    assert remapped.values_removed > count
    yield "remap"
    await expire(dsn, values_retention_days=1)
    assert row_count(dsn, "readings_fields") == 0
    yield "retention"
    erased = await erase(settings, Scope(SITE), await preview(settings, Scope(SITE)), lambda *_: None)
    assert erased.events
    yield "erase"


def _event(offset, site, client, topic, document):
    payload = encode(document) if isinstance(document, list) else json.dumps(document).encode()
    one = event(offset, payload, device=client, topic=topic, time_ms=_START_MS + offset)
    return replace(one, headers=[("edge", site.encode()), *one.headers[1:]])
