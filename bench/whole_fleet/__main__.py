"""Runs one variant of the benchmark `whole-fleet`, and prints each row as soon as it is known."""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from bench.fleet.edge import BATCH_INTERVAL_S
from bench.report import Skipped, print_row
from bench.whole_fleet import SECONDS, SITES, VARIANTS, measure

_SITES_MIN = 20
"""With fewer sites, one of two sinks may get no event."""


def main() -> None:
    description = "Measure a gateway with many TLS sites, the PostgreSQL sink and the alarm service."
    parser = argparse.ArgumentParser(prog="python -m bench.whole_fleet", description=description)
    parser.add_argument("--sites", type=int, default=SITES, help="the number of sites")
    parser.add_argument("--on", choices=VARIANTS, default="core", help="kafka has two bridges and two sinks")
    parser.add_argument("--seconds", type=float, default=SECONDS, help="the length of the steady state")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="a new folder in which logs and streams are kept")
    arguments = parser.parse_args()
    if arguments.sites < _SITES_MIN or arguments.seconds < BATCH_INTERVAL_S:
        parser.error(f"a run needs at least {_SITES_MIN} sites and {BATCH_INTERVAL_S:.0f} seconds")
    with tempfile.TemporaryDirectory(prefix="tidegate-bench-whole-fleet-") as temporary:
        directory = (arguments.keep or Path(temporary, "run")).absolute()
        try:
            for row in measure(directory, arguments.on, arguments.sites, arguments.seconds):
                print_row(row)
        except Skipped as reason:
            parser.exit(1, f"skipped: {reason}\n")


main()
