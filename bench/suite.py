"""All benchmarks in the order in which they run, and where their results go."""

from __future__ import annotations

from pathlib import Path
from types import ModuleType
from typing import Final

from bench import apache_kafka, cluster, drain, kafka, latency, link, memory, monitor, puback, restart

BENCHMARKS: Final[dict[str, ModuleType]] = {
    module.__name__.removeprefix("bench.").replace("_", "-"): module
    for module in (puback, drain, kafka, cluster, apache_kafka, restart, latency, link, memory, monitor)
}
"""Each has `run(directory)`, which returns measurements; the first paragraph of its docstring says what of."""

RESULTS: Final = Path(__file__).parent / "results"
