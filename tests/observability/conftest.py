"""A whole gateway of real processes with their metrics served, for all tests of this folder."""

from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice

import pytest

from tests.observability.scrape import scrape, value_of
from tests.support.gateway import Gateway
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from tidegate import BlockingConsumer

EVENTS_AT_LEAST = 50


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedGateway:
    gateway: Gateway
    metrics: dict[str, str]
    """Where each part serves its metrics."""

    def scrapes(self) -> dict[str, str]:
        return {part: scrape(address) for part, address in self.metrics.items()}


@pytest.fixture(scope="package")
def observed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ObservedGateway]:
    """Events have gone all the way through it, a group has read them, and it stands still."""
    names: tuple[str, ...] = ("core", "bridge", "edge")
    addresses: dict[str, str] = {name: f"127.0.0.1:{free_port()}" for name in names}
    options: dict[str, list[str]] = {name: ["--metrics-listen", addresses[name]] for name in names}
    options["edge"] += ["--presence-interval-s", "0.5"]
    with Gateway(tmp_path_factory.mktemp("observed"), options=options) as gateway:
        gateway.start(*names)
        with gateway.start_fleet(devices=5, rate_hz=20, seconds=2) as fleet:
            assert fleet.wait(60) == 0, fleet.output()
        gateway.settled()
        read_in_a_group(gateway.address("core"), gateway.acknowledged())
        wait_until(
            lambda: value_of(scrape(addresses["bridge"]), "tidegate_bridge_stored_events_total") >= EVENTS_AT_LEAST,
            30,
            "the bridge counts the events",
        )
        yield ObservedGateway(gateway=gateway, metrics=addresses)


def read_in_a_group(core: str, count: int) -> None:
    with BlockingConsumer("events", core=core, group="readers") as consumer:
        assert len(list(islice(consumer, count))) == count
        consumer.commit()
