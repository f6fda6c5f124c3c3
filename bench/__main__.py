"""`python -m bench [--runs N] [NAME ...]`."""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from pathlib import Path

from bench import facts
from bench.report import Skipped, medians, print_table
from bench.suite import BENCHMARKS, RESULTS
from tidegate_cli.commands.terminal import progress_shown


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench", description="Measure the real processes.")
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"{', '.join(BENCHMARKS)}; all of them by default")
    parser.add_argument("--runs", type=int, choices=(1, 3, 5, 7), default=1, help="give the medians of so many")
    arguments = parser.parse_args()
    names = arguments.names or list(BENCHMARKS)
    unknown = [name for name in names if name not in BENCHMARKS]
    if unknown:
        parser.error(f"{unknown[0]!r} is not one of {', '.join(BENCHMARKS)}")
    RESULTS.mkdir(exist_ok=True)
    with progress_shown("benchmarks") as show:
        for number, name in enumerate(names):
            show(f"measuring {name}", number, len(names))
            _measure(name, arguments.runs, is_first=number == 0)
    sys.stdout.flush()


def _measure(name: str, run_count: int, *, is_first: bool) -> None:
    with tempfile.TemporaryDirectory(prefix="tidegate-bench-") as directory:
        machine = facts.gather(Path(directory))
    if is_first:
        print(facts.sentence(machine))
    started_s = time.monotonic()
    runs = []
    for _ in range(run_count):
        with tempfile.TemporaryDirectory(prefix=f"tidegate-bench-{name}-") as directory:
            try:
                runs.append(BENCHMARKS[name].run(Path(directory)))
            except Skipped as reason:
                print(f"\n{name}  skipped: {reason}", flush=True)
                return
    rows = medians(runs)
    print_table(name, rows, time.monotonic() - started_s)
    result = {"benchmark": name, "machine": machine, "runs": run_count, "measurements": [row.as_dict() for row in rows]}
    (RESULTS / f"{name}.json").write_text(json.dumps(result, indent=2) + "\n", encoding="utf-8")


main()
