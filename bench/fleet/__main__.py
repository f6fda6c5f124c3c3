"""Runs one variant of the benchmark `fleet`, and prints each row as soon as it is known."""

import argparse
import compileall
import tempfile
from pathlib import Path

from tests.support import commits

from bench.fleet import SECONDS, measure
from bench.fleet.gateway import VARIANTS
from bench.report import Measurement, Skipped, print_row, side_by_side

_SINCE_0_3_0 = "wire/tidegate_wire/uplink/certificate_check.py"
"""The edges of a commit without this file are simulated as those of version 0.3.0."""


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.fleet", description="Measure a gateway with many edges.")
    parser.add_argument("--edges", type=int, default=1_000, help="the number of edges")
    parser.add_argument("--on", choices=VARIANTS, default="core", help="the kind of gateway")
    parser.add_argument("--seconds", type=float, default=SECONDS, help="the length of each measured period")
    parser.add_argument("--no-monitor", action="store_true", help="leave out the period with a monitor open")
    parser.add_argument("--completeness", action="store_true", help="add a period in which a consumer asks for reports")
    parser.add_argument("--older-edges", action="store_true", help="the edges behave like those of version 0.3.0")
    parser.add_argument("--device-certificates", action="store_true", help="with TLS, the edges wait for revocations")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="a new folder in which logs and data are kept")
    parser.add_argument("--beside", metavar="COMMIT", help="also measure that commit's components, and compare")
    arguments = parser.parse_args()
    if arguments.completeness and arguments.on.endswith("tls"):
        parser.error("the consumer of --completeness has no login, so choose --on core or --on kafka")
    with tempfile.TemporaryDirectory(prefix="tidegate-bench-fleet-") as temporary:
        directory = (arguments.keep or Path(temporary, "run")).absolute()
        try:
            source = arguments.beside and commits.unpack(arguments.beside, Path(temporary))
        except LookupError as error:
            parser.error(str(error))
        for package in (*commits.packages(commits.CHECKOUT), *commits.packages(Path(temporary))):
            compileall.compile_dir(package, quiet=2)  # as an installation has it
        try:
            ours = _measure(directory, arguments, older_edges=arguments.older_edges)
            if source:
                print(f"\n{arguments.beside}:", flush=True)
                with commits.parts_of(source):
                    is_older = arguments.older_edges or not Path(temporary, _SINCE_0_3_0).exists()
                    theirs = _measure(directory / "beside", arguments, older_edges=is_older)
                print(f"\n{side_by_side(ours, theirs, arguments.beside)}")
        except Skipped as reason:
            parser.exit(1, f"skipped: {reason}\n")


def _measure(directory: Path, arguments: argparse.Namespace, *, older_edges: bool) -> list[Measurement]:
    rows = []
    for row in measure(
        directory,
        arguments.on,
        arguments.edges,
        arguments.seconds,
        with_monitor=not arguments.no_monitor,
        completeness=arguments.completeness,
        older_edges=older_edges,
        device_certificates=arguments.device_certificates,
    ):
        print_row(row)
        rows.append(row)
    return rows


main()
