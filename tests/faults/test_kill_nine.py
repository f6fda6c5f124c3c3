"""Tests kill -9 of edge, bridge and core in turn, at random moments under load.

No acknowledged event may be lost or duplicated.
"""

import time
from pathlib import Path

import pytest

from tests.support.gateway import Gateway
from tests.support.seeds import seeded

ROUNDS = 20
DEVICES = 10
RATE_HZ = 20.0
VICTIMS: tuple[str, ...] = ("edge", "bridge", "core")


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_twenty_kills_under_load_lose_and_double_nothing(tmp_path: Path) -> None:
    chance = seeded()
    with Gateway(tmp_path) as gateway:
        gateway.start("core", "bridge", "edge")
        fleet = gateway.start_fleet(devices=DEVICES, rate_hz=RATE_HZ)  # until it is stopped below
        for round_number in range(ROUNDS):
            victim = VICTIMS[round_number % len(VICTIMS)]
            time.sleep(chance.uniform(0.2, 1.2))  # the load runs: this is the random instant, not a synchronisation
            assert fleet.running(), fleet.output()
            gateway.kill(victim)
            gateway.start(victim)
        assert fleet.terminate() == 0, fleet.output()
        fleet = gateway.start_fleet(devices=DEVICES, rate_hz=RATE_HZ, seconds=1)  # sends what its flash still holds
        assert fleet.wait(60) == 0, fleet.output()
        counts = gateway.assert_holds()
    assert counts.published >= DEVICES * ROUNDS
