"""Judges the records of a soak test. It does no I/O.

A sample has `time_s`, `phase`, `services` and `streams`. The last record has `readings`, and any may have a `problem`.
"""

import math
from collections import defaultdict
from itertools import pairwise
from statistics import median
from typing import NamedTuple

NO_CORE, NO_DATABASE, STEADY = JUDGED = "no core", "no database", "steady"
PHASES = (("warm-up", 10), (NO_CORE, 20), ("recovery", 7), (NO_DATABASE, 20), ("recovery", 7), (STEADY, 36))
"""Each with its percentage of the run. The outages come first, because catching up raises the memory's peak once."""

SAMPLES_MIN = 6
STREAM_MB_MAX = 512
LOG_LINES_PER_MINUTE_MAX = 30


class Tolerance(NamedTuple):
    """A rise counts if it exceeds both."""

    noise: float
    per_minute: float = 0.0


TOLERANCES = {"memory_mb": Tolerance(0.75, 0.1), "descriptors": Tolerance(2), "threads": Tolerance(2)}
KEYS = Tolerance(2)


class Verdict(NamedTuple):
    table: list[str]
    problems: list[str]


def rises(points, level=median):
    """Return the minutes and the change from the first third's level to the second's, and from that to the last's."""
    thirds = [points[len(points) * part // 3 : len(points) * (part + 1) // 3] for part in range(3)]
    levels = [(median(time_s for time_s, _ in third), level(value for _, value in third)) for third in thirds]
    return [((end_s - start_s) / 60, after - before) for (start_s, before), (end_s, after) in pairwise(levels)]


def per_minute(points):
    """Return the lower of the two rates, so that a single step or a warm-up does not count."""
    return min(change / minutes for minutes, change in rises(points))


def grows(points, tolerance):
    """A leak also raises the lowest values. Short-lived clients can raise a median by chance."""
    found = (*rises(points), *rises(points, min))
    return all(change > max(tolerance.noise, tolerance.per_minute * minutes) for minutes, change in found)


def judge(records):
    verdict = Verdict([], [record["problem"] for record in records if "problem" in record])
    verdict.table.append(f"{'service':16}{'phase':13}    MB  MB/min  descriptors  threads  log lines/min  CPU %")
    for phase in JUDGED:
        for name, series in _series(records, phase, "services", verdict).items():
            _judge_service(name, phase, series, verdict)
    verdict.table.append(f"\n{'internal stream':32}    kB  kB/min   keys  MB at most")
    for name, series in _series(records, STEADY, "streams", verdict).items():
        _judge_stream(name, series, verdict)
    _judge_readings(next((record["readings"] for record in records if "readings" in record), None), verdict)
    return verdict


def _series(records, phase, kind, verdict):
    """Return the (time, value) points of a phase, by name and measure."""
    found = defaultdict(list)
    for record in records:
        for name, measures in record[kind].items() if record.get("phase") == phase else ():
            found[name].append((record["time_s"], measures))
    series = {
        name: {key: [(time_s, measures[key]) for time_s, measures in samples] for key in samples[0][1]}
        for name, samples in sorted(found.items())
        if len(samples) >= SAMPLES_MIN
    }
    if not series:
        verdict.problems.append(f"The phase '{phase}' has too few samples of the {kind}.")
    return series


def _judge_service(name, phase, series, verdict):
    last = {key: points[-1][1] for key, points in series.items()}
    lines = per_minute(series["log_lines"])
    verdict.table.append(
        f"{name:16}{phase:13}{last['memory_mb']:6.1f}{per_minute(series['memory_mb']):+8.2f}{last['descriptors']:13}"
        f"{last['threads']:9}{lines:15.1f}{per_minute(series['cpu_s']) / 60 * 100:7.1f}"
    )
    for key, tolerance in TOLERANCES.items():
        if grows(series[key], tolerance):
            verdict.problems.append(f"{name} ({phase}): {key} grows by {per_minute(series[key]):.2f} a minute.")
    if lines > LOG_LINES_PER_MINUTE_MAX:
        verdict.problems.append(f"{name} ({phase}): it logs {lines:.0f} lines a minute.")


def _judge_stream(name, series, verdict):
    """Retention and compaction take longer than the run, so this projects the size at which they hold the stream."""
    last = {key: points[-1][1] for key, points in series.items()}
    rate = max(per_minute(series["bytes"]), 0)
    projected = min(rate * (last["kept_s"] or math.inf) / 60, last["kept_bytes"] or math.inf) if rate else 0
    most_mb = max(last["bytes"], projected) / 1e6
    verdict.table.append(f"{name:32}{last['bytes'] / 1e3:6.0f}{rate / 1e3:8.1f}{last['keys']:7}{most_mb:12.1f}")
    if most_mb > STREAM_MB_MAX:
        limit = "without limit" if math.isinf(most_mb) else f"to {most_mb:.0f} MB"
        verdict.problems.append(f"{name} grows {limit}.")
    if grows(series["keys"], KEYS):
        verdict.problems.append(f"{name} gains {per_minute(series['keys']):.1f} keys a minute, which never expire.")


def _judge_readings(readings, verdict):
    if readings is None:
        verdict.problems.append("The run did not finish.")
        return
    text = "Of {acknowledged} acknowledged readings, SQL lacks {missing}, and has {duplicated} more than once."
    verdict.table.append("\n" + text.format(**readings))
    if readings["missing"] or readings["duplicated"] or not readings["acknowledged"]:
        verdict.problems.append(text.format(**readings))
