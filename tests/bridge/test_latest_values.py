"""A bridge keys the copies of latest values by their site, and a `Table` merges them with the history."""

import pytest

from tests.bridge.latest_value_checks import check_latest_values
from tidegate.kafka_admin import KafkaAdmin
from tidegate.latest import Arrival
from tidegate_admin.fleet.sites.events import delete_events, with_side_streams


@pytest.mark.slow
async def test_a_site_sets_only_its_own_latest_values_and_a_table_never_goes_back(stage):
    core = await stage.core()
    await check_latest_values(core, await stage.bridge_port(core))
    async with KafkaAdmin(str(core)) as admin:
        streams = await with_side_streams(admin, ["boilers"])
        assert [await delete_events(admin, "north", name) for name in streams] == [(3, 0, ""), (1, 0, "")]


@pytest.mark.parametrize(
    ("event", "is_newer"),
    [
        (Arrival("north", 4, 40_000, is_copy=False), False),
        (Arrival("north", 4, 40_000, is_copy=True), False),
        (Arrival("north", 6, 50_000, is_copy=False), True),
        (Arrival("north", 1, 900_000, is_copy=False), True),  # a new disk has restarted the sequences
        (Arrival("south", 9, 40_000, is_copy=False), False),
        (Arrival("south", 1, 60_000, is_copy=False), True),
    ],
)
def test_what_replaces_a_copy(event, is_newer):
    assert event.replaces(Arrival("north", 5, 50_000, is_copy=True)) == is_newer
