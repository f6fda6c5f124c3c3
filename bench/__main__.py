"""`python -m bench [--runs N] [--beside COMMIT] [NAME ...]`."""

import argparse
import compileall
import json
import os
import tempfile
import time
from pathlib import Path

from tests.support import commits

from bench import facts
from bench.report import Measurement, Skipped, medians, print_table, side_by_side
from bench.suite import BENCHMARKS, COMPARED, RESULTS
from tidegate_cli.commands.terminal import progress_shown


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench", description="Measure the real processes.")
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"{', '.join(BENCHMARKS)}; all of them by default")
    parser.add_argument("--runs", type=int, choices=(1, 3, 5, 7), help="give the medians of so many runs")
    parser.add_argument(
        "--beside", metavar="COMMIT", help=f"in turns with that commit's parts; by default {', '.join(COMPARED)}"
    )
    arguments = parser.parse_args()
    names = arguments.names or list(COMPARED if arguments.beside else BENCHMARKS)
    unknown = [name for name in names if name not in BENCHMARKS]
    if unknown:
        parser.error(f"{unknown[0]!r} is not one of {', '.join(BENCHMARKS)}")
    RESULTS.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="tidegate-bench-") as directory, progress_shown("benchmarks") as show:
        tree = Path(directory)
        try:
            source = arguments.beside and commits.unpack(arguments.beside, tree)
        except LookupError as error:
            parser.error(str(error))
        for package in (*commits.packages(commits.CHECKOUT), *commits.packages(tree)):
            compileall.compile_dir(package, quiet=2)  # as an installation has it
        for number, name in enumerate(names):
            show(f"measuring {name}", number, len(names))
            machine = facts.gather(tree)
            if number == 0:
                print(facts.sentence(machine))
            run_count = arguments.runs or getattr(BENCHMARKS[name], "RUNS", 1)
            try:
                rows = _measure(name, run_count, arguments.beside, source)
            except Skipped as reason:
                print(f"\n{name}  skipped: {reason}", flush=True)
                continue
            result = {"benchmark": name, "machine": machine, "runs": run_count}
            result["measurements"] = [row.as_dict() for row in rows]
            (RESULTS / f"{name}.json").write_text(json.dumps(result, indent=2) + "\n", encoding="utf-8")


def _measure(name: str, run_count: int, commit: str | None, source: str | None) -> list[Measurement]:
    """Print a suite's medians, beside those of a commit's source if there is one, and return them."""
    started_s = time.monotonic()
    ours, theirs = [], []
    for _ in range(run_count):
        ours.append(_run(name))
        if source:
            try:
                with commits.parts_of(source):
                    theirs.append(_run(name))
            except Exception as error:  # it may lack what the suite measures
                print(f"\n{name}  does not run on {commit}: {error!r}", flush=True)
                source, theirs = None, []
    rows = medians(ours)
    print_table(name, rows, time.monotonic() - started_s)
    if limit := getattr(BENCHMARKS[name], "LIMIT", None):
        print(f"\n{limit}", flush=True)
    if theirs:
        print(f"\n{side_by_side(rows, medians(theirs), commit)}", flush=True)
    return rows


def _run(name: str) -> list[Measurement]:
    os.sync()  # flush the previous run's writes, so that they do not count for this one
    with tempfile.TemporaryDirectory(prefix=f"tidegate-bench-{name}-") as directory:
        return BENCHMARKS[name].run(Path(directory))


main()
