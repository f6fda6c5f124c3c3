"""The series that 0.6.0 has stored for the devices of the shipped mappings continue."""

import pytest

from tests.sinks.postgres_rig import keep_up, notices, opened, replay, write_as_released, write_each
from tests.support.commits import V0_6_0
from tests.support.postgres import query
from tests.values.vendor_payloads import HUBS, MESSAGES
from tidegate import Event
from tidegate_sinks.postgres.remapping.remap import replace_values
from tidegate_sinks.postgres.remapping.remap_scans import Selection
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_values.mappings import TopicMappings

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
