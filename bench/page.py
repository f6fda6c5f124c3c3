"""`python -m bench.page`: writes docs/reference/performance.md from what the last `make bench` measured."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from bench import facts
from bench.report import number_text
from bench.suite import BENCHMARKS, RESULTS

PAGE: Final = Path(__file__).parent.parent / "docs" / "reference" / "performance.md"

HEAD: Final = """\
# How fast it is, and beside whom

Each table is a suite of `make bench`, its peers in the same run and with the same clients: one run, or with `--runs`
the medians. `python -m bench.page` writes this page from them. Rates vary by a third and more between runs.
Compare numbers within a table: another machine, above all another disk, gives others.

Machine: {machine}. Peers: {peers}.
"""


def page(results: Iterable[Mapping[str, Any]]) -> str:
    """The page, with a section for each result that `python -m bench` wrote."""
    sections: list[str] = []
    machine = peers = ""
    for result in results:
        machine, peers = machine or facts.sentence(result["machine"]), peers or facts.peers(result["machine"])
        sections.append(_section(result))
    return "\n".join([HEAD.format(machine=machine, peers=peers), *sections])


def _section(result: Mapping[str, Any]) -> str:
    name = result["benchmark"]
    module = BENCHMARKS[name]
    assert module.__doc__ is not None, "each benchmark says what it measures"
    about = module.__doc__.partition("\n\n")[0].replace("\n", " ").strip()
    rows = [
        f"| {row['subject']} | {number_text(row['value'])} | {row['unit']} | {row['note']} |"
        for row in result["measurements"]
    ]
    table = ["| | | | |", "|---|---:|---|---|", *rows]
    runs = f" --runs {result['runs']}" if result["runs"] > 1 else ""
    limit = [module.LIMIT] if hasattr(module, "LIMIT") else []
    return "\n".join([f"## {name}\n", f"{about} (`python -m bench {name}{runs}`)\n", *table, "", *limit])


def main() -> None:
    found = [RESULTS / f"{name}.json" for name in BENCHMARKS]
    missing = [path.stem for path in found if not path.exists()]
    if missing:
        raise SystemExit(f"not measured yet: {', '.join(missing)}; run make bench")
    PAGE.write_text(page(json.loads(path.read_text(encoding="utf-8")) for path in found), encoding="utf-8")


if __name__ == "__main__":
    main()
