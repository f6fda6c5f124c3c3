"""Sensors in PostgreSQL through an upgrade from 0.4.0, a replay and a remap."""

from dataclasses import replace

import pytest

from tests.sdk.sensor_events import EventFactory, mappings_of
from tests.sinks.postgres_rig import keep_up, notices, opened, replay, write_as_released, write_each
from tests.sinks.rig import batch_of
from tests.support.commits import V0_3_0, V0_4_0
from tests.support.postgres import PASSWORD, query
from tidegate.mappings import TopicMappings
from tidegate_sinks.postgres.remapping.remap import replace_values
from tidegate_sinks.postgres.remapping.remap_scans import Selection
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.tables.schema import Schema
from tidegate_sinks.postgres.values import separation

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres"), pytest.mark.peer("git")]

BEACON = {"id": "A4:C1:38:5D:10:7E", "model": "TH"}


def series(dsn):
    rows = "SELECT concat_ws(' ', topic, device, field), array_agg(value ORDER BY receive_time) FROM readings_fields"
    return dict(query(dsn, f"{rows} WHERE field ~ '(^|/)c$' GROUP BY 1"))


async def remap(dsn, **mapping):
    settings, mappings = (
        PostgresSettings(core=["127.0.0.1:1"], dsn=dsn),
        mappings_of(**mapping) if mapping else TopicMappings(),
    )
    return await replace_values(settings, mappings, Selection(), is_dry_run=False, show=lambda *_: None)


async def test_the_series_of_0_4_0_continue_under_their_names(dsn):
    site = EventFactory()

    def one_round(c, hub):
        return [
            site.send(hub, topic="zigbee", c=c),
            site.send(topic="beacon", c=c, **BEACON, **({"name": "TH_7E"} if c != 3 else {})),
            site.send(topic="radio", c=c, model="TH", id=58),
            site.send(topic="job", c=c, created_at=site.now_ms // 1000 - 200_000),
            *(site.send(topic="words", c=c, sensor=name) for name in ("left", "right")),
            *(site.send(name, topic="fleet", c=c) for name in ("a", "b")),
        ]

    earlier = [*one_round(1, "hub-1a7"), *one_round(2, "hub-2b8")]
    write_as_released(V0_4_0.python_path(), dsn, earlier)
    query(dsn, "CREATE VIEW mine AS SELECT * FROM readings_current")
    expected = {name: [*values, 3, 4] for name, values in series(dsn).items()} | {"zigbee hub-1a7 c": [1]}
    later = [*one_round(3, "hub-3c9"), site.send(topic="radio", c=29, model="Car", id=7), *one_round(4, "hub-4d0")]
    expected["radio hub Car,7/c"] = [29]
    async with opened(dsn) as target:
        await write_each(target, later)
        assert series(dsn) == expected
        await replay(target, earlier + later)
    await keep_up(dsn)
    assert series(dsn) == expected
    await remap(dsn)
    assert (series(dsn), await notices(dsn)) == (expected, [])
    write_as_released(V0_4_0.python_path(), dsn, [site.send(topic="radio", c=30, model="Car", id=7)])
    assert series(dsn) == expected | {"radio hub Car,7/c": [29, 30]}
    await remap(dsn, topic="zigbee", per_client=False)
    assert [values for name, values in series(dsn).items() if "zigbee" in name] == [[1, 2, 3, 4]]


async def test_a_role_that_may_not_upgrade_tables_3_keeps_writing(dsn):
    site = EventFactory()
    write_as_released(V0_4_0.python_path(), dsn, [site.send("hub-1a7", c=1)])
    query(dsn, f"CREATE ROLE tables3 LOGIN PASSWORD '{PASSWORD}'; GRANT ALL ON ALL TABLES IN SCHEMA public TO tables3")
    async with opened(limited := dsn.replace("tidegate:", "tables3:")) as target:
        await write_each(target, [site.send("hub-1a7", c=2), site.send("hub-2b8", c=3)])
        assert [one.kind for one in await notices(limited)] == ["upgrade"]
        query(dsn, Schema("readings").script(writer=None, readers=(), deletes_events=False))
        await write_each(target, [site.send("hub-3c9", c=4)])
    assert (series(dsn), await notices(limited)) == ({"t hub-1a7 c": [1, 2], "t hub-2b8 c": [3, 4]}, [])


async def test_a_remap_separates_what_0_3_0_mixed_and_leaves_a_thermostat_alone(dsn):
    site = EventFactory()
    events = [site.send(topic="room", c=c, sensor=name) for c, name in enumerate(["air", "floor", "floor"])]
    events += [site.send(c=c, sensor=name) for c, name in enumerate(["left", "right"] * 2)]
    write_as_released(V0_3_0.python_path(), dsn, events)
    async with opened(dsn):
        await remap(dsn)
    assert series(dsn) == {"room hub c": [0, 1, 2], "t hub left/c": [0, 2], "t hub right/c": [1, 3]}


async def test_no_client_id_continues_a_declared_device(dsn):
    site = EventFactory()
    events = [site.send(name, c=c) for c, name in enumerate(["41", "42", "hub"])]
    events[:2] = [replace(one, headers=[*one.headers, ("mqtt-client", b"hub")]) for one in events[:2]]
    async with opened(dsn) as target:
        await write_each(target, events)
    await remap(dsn)
    assert (series(dsn), await notices(dsn)) == ({"t 41 c": [0], "t 42 c": [1], "t hub c": [2]}, [])


async def test_a_declared_source_starts_its_own_series_and_a_name_gathers_its_history(dsn):
    site = EventFactory()
    async with opened(dsn) as target:
        await write_each(target, [site.send(id=c % 2, c=c) for c in range(4)])
        site.mappings = mappings_of(source="id")
        await write_each(target, [site.send(id=c % 2, c=c) for c in (4, 5)])
    assert (series(dsn), await notices(dsn)) == ({"t hub c": [0, 1, 2, 3], "t hub 0/c": [4], "t hub 1/c": [5]}, [])
    await remap(dsn, source="id", sensors=[{"name": "freezer", "site": "shop", "source": "1"}])
    assert series(dsn) == {"t hub 0/c": [0, 2, 4], "t freezer c": [1, 3, 5]}


async def test_too_many_mixed_values_are_left_to_a_remap(dsn, monkeypatch):
    monkeypatch.setattr(separation, "VALUES_MAX", 2)
    site = EventFactory()
    events = [site.send(name, c=c) for c, name in enumerate("ababab")]
    async with opened(dsn) as target:
        await target.write(batch_of(events[:5]))
        assert query(dsn, "SELECT string_agg(sent_by, '' ORDER BY value) FROM readings_fields") == [("ababa",)]
        await target.write(batch_of(events[5:]))
    assert [one.kind for one in await notices(dsn)] == ["mixed"]
    await remap(dsn)
    assert (series(dsn), await notices(dsn)) == ({"t a c": [0, 2, 4], "t b c": [1, 3, 5]}, [])


async def test_sources_that_are_declared_to_be_one_join_under_the_plain_name(dsn):
    site = EventFactory()
    async with opened(dsn) as target:
        await write_each(target, [site.send(sensor=name, c=c) for c, name in enumerate(["IN", "OU"] * 2)])
    await remap(dsn, source="$none")
    assert series(dsn) == {"t hub c": [0, 1, 2, 3]}
