"""Runs one variant of the benchmark `fleet`, and prints each row as soon as it is known."""

from __future__ import annotations

import argparse
import tempfile
from pathlib import Path

from bench.fleet import SECONDS, measure
from bench.fleet.gateway import VARIANTS
from bench.report import Skipped, number_text


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.fleet", description="Measure a gateway with many edges.")
    parser.add_argument("--edges", type=int, default=1_000, help="the number of edges")
    parser.add_argument("--on", choices=VARIANTS, default="core", help="the kind of gateway")
    parser.add_argument("--seconds", type=float, default=SECONDS, help="the length of each measured period")
    parser.add_argument("--no-monitor", action="store_true", help="leave out the period with a monitor open")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="a new folder in which logs and data are kept")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="tidegate-bench-fleet-") as temporary:
        directory = (arguments.keep or Path(temporary, "run")).absolute()
        rows = measure(
            directory, arguments.on, arguments.edges, arguments.seconds, with_monitor=not arguments.no_monitor
        )
        try:
            for row in rows:
                print(f"{row.subject:<84} {number_text(row.value):>8} {row.unit}   {row.note}".rstrip(), flush=True)
        except Skipped as reason:
            parser.exit(1, f"skipped: {reason}\n")


main()
