"""All benchmarks in the order in which they run, and where their results go."""

from pathlib import Path
from types import ModuleType
from typing import Final

from bench import (
    alarm_link,
    alarms,
    apache_kafka,
    cluster,
    cluster_kafka,
    commands,
    commits,
    completeness,
    compression,
    drain,
    failover,
    fanout,
    fleet,
    frame_rate,
    frames,
    kafka,
    latency,
    link,
    link_bytes,
    memory,
    monitor,
    overload,
    puback,
    restart,
    sdk,
    sink,
    sink_growth,
    sink_queries,
    sink_size,
    spread,
    startup,
    sustained,
    wear,
    whole_fleet,
)

BENCHMARKS: Final[dict[str, ModuleType]] = {
    module.__name__.removeprefix("bench.").replace("_", "-"): module
    for module in (
        *(puback, sustained, fanout, drain, compression, wear, commits, link, link_bytes, alarm_link, completeness),
        *(kafka, apache_kafka, cluster, cluster_kafka, failover, restart, alarms),
        *(latency, commands, sdk, frames, frame_rate, sink, sink_growth, sink_queries, sink_size),
        *(startup, memory, monitor),
        fleet,
        overload,
        spread,
        whole_fleet,
    )
}
"""The benchmark modules.

Each has `run(directory)`, which returns measurements. The first paragraph of its docstring says what they measure, and
its optional `LIMIT` names the bottleneck. Its optional `RUNS` is the default for `--runs`.
"""

COMPARED: Final = (
    *("puback", "drain", "wear", "link-bytes", "kafka", "cluster"),
    *("latency", "commands", "sdk", "sink", "startup", "memory"),
)
"""The benchmarks that can also run on the components, the sink and the SDK of an earlier commit."""

RESULTS: Final = Path(__file__).parent / "results"
