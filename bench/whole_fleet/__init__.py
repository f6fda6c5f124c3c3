"""Runs up to 50,000 TLS sites for ten minutes, with the PostgreSQL sink and the alarm service.

Two variants have 10,000 sites with a reading every 10 s: on the built-in core with one bridge and one sink, and on
Apache Kafka with two of each. The variant `large` has 50,000 sites with a reading every four minutes, on Apache Kafka
with four bridges. A limit rule and a silence rule cover every site. During the run, one sensor gets too hot and another
falls silent. The run fails unless exactly those sites get an alarm, `tidegate status` has every site online, and every
acknowledged event is in PostgreSQL once. `records.py` then measures a still larger fleet, without its connections.
`python -m bench.whole_fleet --on kafka --sites 1000 --seconds 60` runs one variant.
"""

import math
import time
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from tests.support.postgres import postgres_programs

from bench.fleet import allow_sockets
from bench.fleet.gateway import FleetGateway
from bench.report import Measurement, Skipped, print_row
from bench.whole_fleet import records
from bench.whole_fleet.readers import Readers
from bench.whole_fleet.sites import Sites
from bench.whole_fleet.steps import Steps


class Variant(NamedTuple):
    """A gateway and its load."""

    title: str
    kind: str
    sites: int
    bridges: int
    sinks: int
    interval_s: float
    """The time between two readings of a site."""


SECONDS = 600.0
_ROOM = 1.25
"""A bridge admits this many times its share of the sites."""
VARIANTS = {
    "core": Variant("built-in core", "tls", sites=10_000, bridges=1, sinks=1, interval_s=10),
    "kafka": Variant("Apache Kafka", "kafka-tls", sites=10_000, bridges=2, sinks=2, interval_s=10),
    "large": Variant("Apache Kafka, four bridges", "kafka-tls", sites=50_000, bridges=4, sinks=1, interval_s=240),
}


def run(directory: Path) -> list[Measurement]:
    rows: list[Measurement] = []
    for name, variant in VARIANTS.items():
        try:
            rows += map(print_row, measure(directory / name, variant, SECONDS))
        except Skipped as reason:
            if not rows:
                raise
            print(f"whole-fleet, {name}  skipped: {reason}", flush=True)
    return [*rows, *map(print_row, records.measure(directory / "records", records.SITES))]


def measure(directory: Path, variant: Variant, seconds: float) -> Iterator[Measurement]:
    """Run one variant, and yield each row as soon as it is known."""
    if postgres_programs() is None:
        raise Skipped("PostgreSQL is not installed")
    allow_sockets(connections := min(variant.sites, math.ceil(_ROOM * variant.sites / variant.bridges)))
    directory.mkdir(parents=True)
    names, began_s = [f"site-{number:05}" for number in range(variant.sites)], time.monotonic()
    silent_s = round(2 * variant.interval_s) + 40  # the rule's `silent_for`; a short run takes half of that
    silent_s = silent_s if seconds >= 2 * silent_s else silent_s // 2
    with ExitStack() as stack:
        gateway = FleetGateway(
            variant.kind,
            (),
            directory,
            stack,
            bridges=variant.bridges,
            connections=connections,
            bridge_options=["--spread-sites"] if variant.bridges > 1 else [],
        )
        readers = Readers(gateway, variant.sinks, silent_s, directory, stack)
        steps = Steps(gateway, Sites(gateway, names, variant.interval_s, stack), readers, silent_s)
        gateway.copy_site_list(names)
        setup = Measurement(subject="setup, servers and certificates", value=time.monotonic() - began_s, unit="s")
        checks = chain(steps.check_alarms(), steps.check_status(), steps.check_tables())
        for row in chain([setup], steps.start(), steps.steady(seconds), checks):
            yield replace(row, subject=f"{variant.sites:,} sites, {variant.title}: {row.subject}")
        assert not steps.failures, "; ".join(steps.failures)
