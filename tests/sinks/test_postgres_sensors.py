"""Sensors in PostgreSQL through an upgrade from 0.4.0 or 0.5.0, a replay and a remap."""

from dataclasses import replace

import pytest

from tests.sinks.postgres_rig import keep_up, notices, opened, replay, write_as_released, write_each
from tests.sinks.rig import batch_of
from tests.support.commits import V0_3_0, V0_4_0, V0_5_0, V0_6_0
from tests.support.postgres import query
from tests.values.sensor_events import EventFactory, mappings_of
from tidegate_sinks.postgres.remapping.remap import replace_values
from tidegate_sinks.postgres.remapping.remap_scans import Selection
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_values.mappings import TopicMappings

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres"), pytest.mark.peer("git")]

HUBS = [f"mqttjs_{number}be1c07a" for number in range(4)]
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

    earlier = [*one_round(1, HUBS[0]), *one_round(2, HUBS[1])]
    write_as_released(V0_4_0.python_path(), dsn, earlier)
    query(dsn, "CREATE VIEW mine AS SELECT * FROM readings_current")
    expected = {name: [*values, 3, 4] for name, values in series(dsn).items()} | {f"zigbee {HUBS[0]} c": [1]}
    later = [*one_round(3, HUBS[2]), site.send(topic="radio", c=29, model="Car", id=7), *one_round(4, HUBS[3])]
    expected["radio hub Car,7/c"] = [29]
    async with opened(dsn) as target:
        await write_each(target, later)
        assert series(dsn) == expected
        await replay(target, earlier + later)
    await keep_up(dsn)
    assert series(dsn) == expected
    await remap(dsn)
    del expected[f"zigbee {HUBS[0]} c"]
    expected[f"zigbee {HUBS[1]} c"] = [1, 2, 3, 4]
    assert (series(dsn), [one.topic for one in await notices(dsn)]) == (expected, ["words"])


async def test_what_0_5_0_has_joined_stays_joined_until_a_mapping_settles_it(dsn):
    site = EventFactory()

    def one_round(c):
        return [
            site.send(f"ESP-{c}a7", topic="ids", c=c),
            site.send(HUBS[c], topic="random", c=c),
            site.send(topic="words", c=c, sensor=["floor", "air", "both", "none"][c]),
            site.send(topic="optional", c=c, **({} if c % 2 else {"device_id": "x7"})),
            *(site.send(name, topic="fleet", c=c) for name in ("boiler", "pump", "door")),
        ]

    async def attention():
        return sorted(one.topic for one in await notices(dsn))

    write_as_released(V0_5_0.python_path(), dsn, earlier := one_round(0) + one_round(1))
    expected, histories = dict.fromkeys(series(dsn), [0, 1, 2, 3]), query(dsn, "TABLE readings_histories")  # noqa: RUF024
    for c in (2, 3):
        async with opened(dsn) as target:
            await write_each(target, one_round(c))
            await replay(target, earlier)
    assert (len(expected), series(dsn), await attention()) == (7, expected, ["ids", "optional", "words"])
    assert query(dsn, "TABLE readings_histories") == histories
    await remap(dsn)
    assert series(dsn) == expected
    await remap(dsn, topic="ids", per_client=True)
    assert {name: one for name, one in series(dsn).items() if "ids" in name} == {
        f"ids ESP-{c}a7 c": [c] for c in range(4)
    }
    assert await attention() == ["optional", "words"]
    async with opened(dsn) as target:
        await write_each(target, [site.send(topic="words", c=4, sensor="air"), site.send(topic="optional", c=4)])
        assert all("has joined" in one.detail for one in await notices(dsn))
        site.mappings = mappings_of(source=["sensor", "device_id"])
        await write_each(target, [site.send(topic="words", c=5, sensor="air"), site.send(topic="optional", c=5)])
    assert [series(dsn)[f"{name}/c"] for name in ("words hub air", "optional hub (no source)")] == [[5], [5]]


async def test_a_split_is_reported_across_runs_and_one_command_joins_it(dsn):
    site = EventFactory()
    for c, client in enumerate(["ESP-1a7", "ESP-1a7", "ESP-2b8"]):
        async with opened(dsn) as target:
            await write_each(target, [site.send(client, c=c), site.send(client, c=c)])
    assert series(dsn) == {"t ESP-1a7 c": [0, 0, 1, 1], "t ESP-2b8 c": [2, 2]}
    assert ["--no-per-client`" in one.detail for one in await notices(dsn)] == [True]
    site.mappings = mappings_of(per_client=False)
    async with opened(dsn) as target:
        await write_each(target, [site.send("ESP-3c9", c=3)])
    assert (series(dsn), await notices(dsn)) == ({"t ESP-1a7 c": [0, 0, 1, 1], "t ESP-2b8 c": [2, 2, 3]}, [])
    await remap(dsn, per_client=False)
    assert series(dsn) == {"t ESP-2b8 c": [0, 0, 1, 1, 2, 2, 3]}
    assert query(dsn, "SELECT count(DISTINCT sent_by) FROM readings_fields") == [(3,)]


@pytest.mark.parametrize("nothing", [None, " "])
async def test_a_state_without_a_word_ends_the_word_before_it(dsn, nothing):
    site = EventFactory(fields=[{"name": "c", "kind": "state"}])
    async with opened(dsn) as target:
        await write_each(target, [site.send(c=c, after_s=600) for c in ("RUN", nothing, "STOP", "RUN")])
    durations = "SELECT word, sum(duration_s) FROM readings_daily_states GROUP BY 1 ORDER BY 1"
    assert query(dsn, durations) == [("RUN", 600), ("STOP", 600)]


@pytest.mark.parametrize("size", [1, 9])
async def test_a_word_ends_a_number_and_a_field_of_words_gets_no_series(dsn, size):
    site = EventFactory()
    events = [site.send(c=c, model="TH", after_s=600) for c in ("booting", "ON", "TRIPPED", None, -18, "error")]
    async with opened(dsn) as target:
        for start in range(0, len(events), size):
            await target.write(batch_of(events[start : start + size]))
    periods = "SELECT value, date_part('epoch', held_until - event_time) FROM readings_periods ORDER BY event_time"
    for _ in ("as written", "after a remap"):
        assert query(dsn, "SELECT field, value, quality FROM readings_current") == [("c", None, "uncertain")]
        assert query(dsn, periods) == [(1, 600), (-18, 600)]
        await remap(dsn)


async def test_a_remap_separates_what_0_3_0_mixed(dsn):
    site = EventFactory()
    events = [site.send(c=c, sensor=name) for c, name in enumerate(["left", "right"] * 2)]
    write_as_released(V0_3_0.python_path(), dsn, events)
    async with opened(dsn):
        await remap(dsn)
    assert series(dsn) == {"t hub left/c": [0, 2], "t hub right/c": [1, 3]}


async def test_no_client_id_continues_a_declared_device(dsn):
    site = EventFactory()
    events = [site.send(name, c=c) for c, name in enumerate(["41", "42", "hub"])]
    events[:2] = [replace(one, headers=[*one.headers, ("mqtt-client", b"hub")]) for one in events[:2]]
    async with opened(dsn) as target:
        await write_each(target, events)
    await remap(dsn, per_client=False)
    assert (series(dsn), await notices(dsn)) == ({"t 41 c": [0], "t 42 c": [1], "t hub c": [2]}, [])


async def test_a_declared_source_starts_its_own_series_and_a_name_gathers_its_history(dsn):
    site = EventFactory()
    async with opened(dsn) as target:
        await write_each(target, [site.send(id=c % 2, c=c) for c in range(4)])
        site.mappings = mappings_of(source="id")
        await write_each(target, [site.send(id=c % 2, c=c) for c in (4, 5)])
    await keep_up(dsn, site.mappings)
    assert series(dsn) == {"t hub c": [0, 1, 2, 3], "t hub 0/c": [4], "t hub 1/c": [5]}
    assert [one.kind for one in await notices(dsn)] == ["mixed"]
    await remap(dsn, source="id", sensors=[{"name": "freezer", "site": "shop", "source": "1"}])
    assert (series(dsn), await notices(dsn)) == ({"t hub 0/c": [0, 2, 4], "t freezer c": [1, 3, 5]}, [])


async def test_sources_that_are_declared_to_be_one_join_under_the_plain_name(dsn):
    site = EventFactory()
    async with opened(dsn) as target:
        await write_each(target, [site.send(sensor=name, c=c) for c, name in enumerate(["IN", "OU"] * 2)])
    await remap(dsn, source="$none")
    assert series(dsn) == {"t hub c": [0, 1, 2, 3]}


async def test_an_old_reading_that_0_6_0_has_stored_as_current_is_not_doubled_and_a_remap_dates_it(dsn):
    site = EventFactory()

    def old(c):
        return site.send(c=c, ts=site.now_ms // 1000 - 40 * 86_400)

    earlier, current = [site.send(c=1), old(2)], "SELECT value FROM readings_current WHERE field = 'c'"
    write_as_released(V0_6_0.python_path(), dsn, earlier)
    async with opened(dsn) as target:
        await write_each(target, later := [old(3)])
        await replay(target, earlier + later)
    assert (series(dsn), query(dsn, current)) == ({"t hub c": [1, 2, 3]}, [(2,)])
    await remap(dsn)
    assert (series(dsn), query(dsn, current)) == ({"t hub c": [1, 2, 3]}, [(1,)])
