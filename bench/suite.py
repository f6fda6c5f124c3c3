"""All benchmarks in the order in which they run, and where their results go."""

from __future__ import annotations

from pathlib import Path
from types import ModuleType
from typing import Final

from bench import (
    apache_kafka,
    cluster,
    cluster_kafka,
    commands,
    drain,
    failover,
    fanout,
    kafka,
    latency,
    link,
    memory,
    monitor,
    puback,
    restart,
    sdk,
    sink,
    startup,
    wear,
)

BENCHMARKS: Final[dict[str, ModuleType]] = {
    module.__name__.removeprefix("bench.").replace("_", "-"): module
    for module in (
        *(puback, fanout, drain, wear, link),
        *(kafka, apache_kafka, cluster, cluster_kafka, failover, restart),
        *(latency, commands, sdk, sink, startup, memory, monitor),
    )
}
"""Each has `run(directory)`, which returns measurements; the first paragraph of its docstring says what of, and
`LIMIT`, where it has one, what keeps them from being better."""

COMPARED: Final = ("puback", "drain", "kafka", "cluster", "latency", "startup", "memory")
"""Those that measure edges, bridges and nodes by what every version can do."""

RESULTS: Final = Path(__file__).parent / "results"
