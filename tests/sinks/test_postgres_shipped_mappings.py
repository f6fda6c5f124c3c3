"""The series that 0.6.0 has stored for the devices of the shipped mappings continue."""

import pytest

from tests.sinks.postgres_rig import keep_up, notices, opened, replay, write_as_released, write_each
from tests.support.commits import V0_6_0
from tests.support.postgres import query
from tests.values.vendor_payloads import HUBS, MESSAGES, tasmota_climate
from tidegate import Event
from tidegate_sinks.postgres.remapping.remap import replace_values
from tidegate_sinks.postgres.remapping.remap_scans import Selection
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_values.mappings import TopicMapping, TopicMappings

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres"), pytest.mark.peer("git")]

START_MS = 1_790_000_000_000
SERIES = """
    SELECT concat_ws(' ', edge, device, source, field, unit), count(*) FROM readings_fields WHERE value IS NOT NULL
    GROUP BY 1
"""


def rounds(numbers, hub):
    """Each kind of message has a site of its own."""
    events = []
    for number in numbers:
        for index, (vendor, (topic, make)) in enumerate(MESSAGES.items()):
            time_ms, sequence = START_MS + 60_000 * number, 1 + number * len(MESSAGES) + index
            place = {"edge": vendor, "topic": topic, "device": hub if vendor in HUBS else "chip", "sequence": sequence}
            events.append(Event.of(make(number, time_ms - 2_000), received=time_ms, **place))
    return events


async def test_the_series_continue_under_their_names_and_units_when_the_hub_has_a_new_client_id(dsn):
    def expect(times):
        assert dict(query(dsn, SERIES)) == {name: count * times for name, count in first.items()}

    write_as_released(V0_6_0.python_path(), dsn, earlier := rounds(range(2), "f45e0914e03a4134"))
    first = dict(query(dsn, SERIES))
    assert first["tasmota-sensor chip  DS18B20.Temperature F"] == 2
    assert first["chirpstack f45e0914e03a4134 a84041000181c061 object.TempC_SHT"] == 2
    later = rounds(range(2, 12), "9f748a8171364218")
    async with opened(dsn) as target:
        await write_each(target, later)
        expect(6)
        await replay(target, earlier + later)
    await keep_up(dsn)
    expect(6)
    assert await notices(dsn) == []
    settings = PostgresSettings(core=["127.0.0.1:1"], dsn=dsn)
    await replace_values(settings, TopicMappings(), Selection(), is_dry_run=False, show=lambda *_: None)
    expect(6)


def climate(units, first=0, mappings=None):
    place = {"edge": "shop", "topic": "tele/a/SENSOR", "device": "chip", "mappings": mappings}
    return [
        Event.of(tasmota_climate(24, unit), received=START_MS + 60_000 * number, sequence=number + 1, **place)
        for number, unit in enumerate(units, first)
    ]


def dew_points(dsn):
    return query(
        dsn, "SELECT unit, count, minimum, maximum FROM readings_hourly WHERE field = 'DHT11.DewPoint' ORDER BY unit"
    )


@pytest.mark.parametrize(
    ("earlier", "later", "hours"),
    [
        ("CC", "CC", [("C", 4, 8, 8)]),
        ("FF", "FF", [("F", 4, 46.4, 46.4)]),
        ("CC", "CF", [("C", 3, 8, 8), ("F", 1, 46.4, 46.4)]),
        ("CC", "FF", [("F", 2, 46.4, 46.4), (None, 2, 8, 8)]),
        ("CF", "FF", [("F", 2, 46.4, 46.4), (None, 2, 8, 46.4)]),
    ],
)
@pytest.mark.parametrize("is_one_batch", [False, True])
async def test_a_stored_dew_point_gets_its_unit_only_if_the_device_has_had_no_other(
    dsn, earlier, later, hours, is_one_batch
):
    write_as_released(V0_6_0.python_path(), dsn, climate(earlier))
    async with opened(dsn) as target:
        await (replay if is_one_batch else write_each)(target, climate(later, 2))
        await replay(target, climate(earlier + later))
    await keep_up(dsn)
    assert dew_points(dsn) == hours
    assert query(dsn, "SELECT unit FROM readings_current WHERE field = 'DHT11.DewPoint'") == [(later[-1],)]
    assert await notices(dsn) == []


async def test_a_converted_dew_point_does_not_relabel_the_stored_numbers(dsn):
    mappings = TopicMappings([TopicMapping.parse({"topic": "tele/#", "fields": [{"name": "*DewPoint", "unit": "°F"}]})])
    write_as_released(V0_6_0.python_path(), dsn, climate("CC"))
    async with opened(dsn) as target:
        await write_each(target, climate("CF", 2, mappings))
    assert dew_points(dsn) == [("°F", 2, 46.4, 46.4), (None, 2, 8, 8)]


async def test_the_sink_stores_a_weak_signal_and_each_reception_of_an_uplink(dsn):
    events = []
    for number, signals in enumerate([[-80], [-127, -101]]):
        gateways = [{"gateway_ids": {"gateway_id": "packetbroker"}, "rssi": one} for one in signals]
        gateways.append({"gateway_ids": {"gateway_id": "own"}, "snr": 5})
        place = {"topic": "v3/a/devices/b/up", "received": START_MS + 60_000 * number, "sequence": number + 1}
        events.append(Event.of({"uplink_message": {"rx_metadata": gateways}}, **place))
    async with opened(dsn) as target:
        await write_each(target, events)
    stored = query(dsn, "SELECT value FROM readings_fields WHERE field LIKE '%%/rssi' ORDER BY 1")
    assert (stored, await notices(dsn)) == ([(-127,), (-101,), (-80,)], [])


async def test_a_stored_doubt_of_0_6_0_about_a_hubs_client_ids_withholds_nothing_and_ends_after_a_day(dsn):
    earlier = rounds(range(3), "hub.1") + rounds(range(3, 6), "hub.2")
    write_as_released(V0_6_0.python_path(), dsn, earlier)
    assert query(dsn, "SELECT 1 FROM readings_problems WHERE needs_attention AND kind = 'client_ids'")
    query(dsn, "UPDATE readings_findings SET noticed_time = noticed_time - interval '25 hours'")
    async with opened(dsn) as target:
        await write_each(target, rounds(range(6, 9), "hub.2") + rounds(range(9, 12), "hub.3"))
    await keep_up(dsn)
    assert await notices(dsn) == []
    assert query(dsn, "SELECT DISTINCT mean IS NULL FROM readings_hourly WHERE count > 0") == [(False,)]
