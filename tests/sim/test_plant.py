"""Tests the simulated equipment of a plant."""

from itertools import islice

import pytest
from pydantic import ValidationError

from tidegate_sim.fleet import set_up_devices
from tidegate_sim.plant import equipment_at
from tidegate_sim.settings import SimSettings

SITES = ("mqtt://127.0.0.1:1", "mqtt://127.0.0.1:2")


def test_each_site_has_the_same_device_names_with_values_of_its_own():
    setups = set_up_devices(SimSettings(target=SITES, devices=40, plant=True), [], 0.0)
    north, south = ([setup.profile.name for setup in setups[site::2]] for site in range(2))
    assert north == south
    assert (north[0], len(set(north))) == ("boiler-1", 20)
    values = [list(islice(setup.signal, 600)) for setup in setups]
    assert values[0] != values[1]
    for number, series in enumerate(values):
        _, equipment = equipment_at(number // 2)
        assert equipment.low <= min(series) < max(series) <= equipment.high


@pytest.mark.parametrize("more", [{"ledger": "a.jsonl"}, {"trace": "bundled"}, {"target": SITES[:1] * 2}])
def test_settings_that_conflict_with_a_plant_are_refused(more):
    with pytest.raises(ValidationError, match="plant"):
        SimSettings(**{"target": SITES, "plant": True} | more)
