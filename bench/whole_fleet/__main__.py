"""Runs one variant of the benchmark `whole-fleet`, and prints each row as soon as it is known."""

import argparse
import tempfile
from pathlib import Path

from bench.report import Skipped, print_row
from bench.whole_fleet import SECONDS, VARIANTS, measure, records

_SITES_MIN = 20
"""With fewer sites, one of two sinks may get no event."""


def main() -> None:
    description = "Measure a gateway with many TLS sites, the PostgreSQL sink and the alarm service."
    parser = argparse.ArgumentParser(prog="python -m bench.whole_fleet", description=description)
    parser.add_argument("--sites", type=int, help="the number of sites; by default, the variant's")
    parser.add_argument("--on", choices=[*VARIANTS, "records"], default="core", help="the variant")
    parser.add_argument("--seconds", type=float, default=SECONDS, help="the length of the steady state")
    parser.add_argument("--interval", type=int, help="the seconds between a site's readings; by default, the variant's")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="a new folder in which logs and streams are kept")
    arguments = parser.parse_args()
    variant = VARIANTS.get(arguments.on) or VARIANTS["core"]._replace(sites=records.SITES)
    variant = variant._replace(
        sites=arguments.sites or variant.sites, interval_s=arguments.interval or variant.interval_s
    )
    if variant.interval_s <= 0:
        parser.error("--interval must be at least 1")
    if variant.sites < _SITES_MIN or arguments.seconds < variant.interval_s:
        parser.error(f"a run needs at least {_SITES_MIN} sites and {variant.interval_s:.0f} seconds")
    with tempfile.TemporaryDirectory(prefix="tidegate-bench-whole-fleet-") as temporary:
        directory = (arguments.keep or Path(temporary, "run")).absolute()
        if arguments.on == "records":
            rows = records.measure(directory, variant.sites)
        else:
            rows = measure(directory, variant, arguments.seconds)
        try:
            for row in rows:
                print_row(row)
        except Skipped as reason:
            parser.exit(1, f"skipped: {reason}\n")


main()
