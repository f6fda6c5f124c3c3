"""Runs 10,000 TLS sites with a reading every 10 s for ten minutes, with the PostgreSQL sink and the alarm service.

One variant has the built-in core, one bridge and one sink. The other has Apache Kafka, two bridges and two sinks.
A limit rule and a silence rule cover every site. During the run, one sensor gets too hot and another falls silent.
The run fails unless exactly those sites get an alarm, and every acknowledged event is in PostgreSQL once.
`python -m bench.whole_fleet --on kafka --sites 1000 --seconds 60` runs one variant.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from itertools import chain
from pathlib import Path

from tests.support.postgres import postgres_programs

from bench.fleet import allow_sockets
from bench.fleet.gateway import FleetGateway
from bench.report import Measurement, Skipped, print_row
from bench.whole_fleet.readers import Readers
from bench.whole_fleet.sites import Sites
from bench.whole_fleet.steps import Steps

SITES = 10_000
SECONDS = 600.0
VARIANTS = {"core": ("built-in core", "tls", 1), "kafka": ("Apache Kafka", "kafka-tls", 2)}
"""Each variant's title, its kind of gateway, and its number of bridges and of sinks."""
SILENT_S = 60
"""The rule's `silent_for`. A run that is too short for it takes half of that."""


def run(directory: Path) -> list[Measurement]:
    rows: list[Measurement] = []
    for variant in VARIANTS:
        try:
            rows += map(print_row, measure(directory / variant, variant, SITES, SECONDS))
        except Skipped as reason:
            if not rows:
                raise
            print(f"whole-fleet, {variant}  skipped: {reason}", flush=True)
    return rows


def measure(directory: Path, variant: str, size: int, seconds: float) -> Iterator[Measurement]:
    """Run one variant, and yield each row as soon as it is known."""
    if postgres_programs() is None:
        raise Skipped("PostgreSQL is not installed")
    allow_sockets(size)
    directory.mkdir(parents=True)
    title, kind, copies = VARIANTS[variant]
    names, began_s = [f"site-{number:05}" for number in range(size)], time.monotonic()
    silent_s = SILENT_S if seconds >= 2 * SILENT_S else SILENT_S // 2
    with ExitStack() as stack:
        gateway = FleetGateway(kind, names, directory, stack, bridges=copies)
        readers = Readers(gateway, copies, silent_s, directory, stack)
        steps = Steps(gateway, stack.enter_context(closing(Sites(gateway, names))), readers, silent_s)
        setup = Measurement(subject="setup, servers and certificates", value=time.monotonic() - began_s, unit="s")
        for row in chain([setup], steps.start(), steps.steady(seconds), steps.check_alarms(), steps.check_tables()):
            yield replace(row, subject=f"{size:,} sites, {title}: {row.subject}")
        assert not steps.failures, "; ".join(steps.failures)
