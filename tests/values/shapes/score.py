"""Scores how `read_values` reads a shape. `python -m tests.values.shapes.score` prints the scores of all shapes.

Each sensor is to have one series of its own that carries its name, with the right numbers at the right times, and
without numbers that the source marked as bad. Any naming is accepted.
"""

# ruff: noqa: T201

from collections import Counter, defaultdict
from typing import NamedTuple

from tests.values.shapes import ARRIVAL_S, BASE_S, COLLECTIONS, payload_of
from tidegate import Event
from tidegate_values.mappings import TopicMapping, TopicMappings
from tidegate_values.payloads import read_values

MISREAD = frozenset({"mixed", "split", "time", "quality", "wrong unit"})
UNUSABLE = frozenset({"no values", "unnamed"})


class Series(NamedTuple):
    device: str
    topic: str
    field: str
    unit: str | None

    def has_name(self, words):
        return all(word in f"{self.device} {self.topic} {self.field}" for word in words)


class Point(NamedTuple):
    series: Series
    number: float | None
    time_s: float


class Score(NamedTuple):
    faults: frozenset[str]
    reported: frozenset[str]
    """The kinds of the problems that need attention."""

    @property
    def verdict(self):
        return "misread" if self.faults & MISREAD else "unusable" if self.faults & UNUSABLE else "right"

    def __str__(self):
        reported = f"[reported: {', '.join(sorted(self.reported))}]" if self.reported else ""
        return " ".join(filter(None, [self.verdict, ", ".join(sorted(self.faults)), reported]))


def score(shape, *, is_best):
    """Score with default settings, or at best: with the shape's mapping, and then each reading needs its own time."""
    has_mapping = is_best and "mapping" in shape
    mappings = {"mappings": TopicMappings([TopicMapping.parse(shape["mapping"])])} if has_mapping else {}
    events = [
        Event(
            stream="events",
            partition=0,
            offset=offset,
            device=shape["client"],
            event_time_ms=1000 * ARRIVAL_S,
            payload=payload_of(message),
            headers=[("edge", b"plant-7"), ("topic", message["topic"].encode())],
            **mappings,
        )
        for offset, message in enumerate(shape["messages"])
    ]
    payloads = [(event, read_values(event)) for event in events]
    reported = {problem.kind for _, read in payloads for problem in read.problems if problem.needs_attention}
    found = faults(shape["expected"], points_of(payloads), needs_own_time=is_best or shape["buffered"])
    return Score(frozenset(found), frozenset(reported))


def points_of(payloads):
    """Sort values into series as the PostgreSQL sink does: a topic with several sources has `SOURCE/FIELD`."""
    sources = defaultdict(set)
    for event, read in payloads:
        sources[event.topic] |= {read.source} - {""}
    points = []
    for event, read in payloads:
        prefix = f"{read.source}/" if read.source and len(sources[event.topic]) > 1 else ""
        for value in read.values:
            series = Series(value.device or event.device, event.topic, prefix + value.name, value.unit)
            points.append(Point(series, value.number, value.time_ms / 1000))
    return points


def faults(expected, points, *, needs_own_time):
    """Compare points with the expected readings. Faults in brackets are remarks, and don't change the verdict."""
    found, sensors_of, series_of = set(), defaultdict(set), defaultdict(set)
    for reading in expected:
        equal = [point for point in points if point.number == reading["value"]]
        named = [point for point in equal if point.series.has_name(reading["name"])]
        hits = named if named or reading["value"] in (0, 1) else equal
        if "quality" in reading:
            found |= {"quality"} if hits else set()
            continue
        if not hits:
            found.add("no values")
            continue
        series, _, time_s = hits[-1]
        unit = reading.get("unit")
        sensor = (reading["device"], *reading["name"], unit)
        sensors_of[series].add(sensor)
        series_of[sensor].add(series)
        is_own_time = "at" not in reading or abs(time_s - BASE_S - reading["at"]) <= 1
        checks = {
            "unnamed": not named,
            "time": not is_own_time and (needs_own_time or time_s != ARRIVAL_S),
            "wrong unit": unit and series.unit and unit not in series.unit,
            "(no unit)": unit and not series.unit,
            "(device)": reading["device"] not in series.device,
        }
        found |= {name for name, is_wrong in checks.items() if is_wrong}
    groups = {"mixed": sensors_of, "split": series_of}
    return found | {name for name, members in groups.items() if any(len(one) > 1 for one in members.values())}


def main():
    for collection, shapes in COLLECTIONS.items():
        print(f"\n{collection:26}{'with default settings':64}with its mapping (*), if it has one")
        scores = [(score(shape, is_best=False), score(shape, is_best=True)) for shape in shapes]
        for shape, (default, best) in zip(shapes, scores, strict=True):
            print(f"{shape['name']:26}{default!s:62}{'*' if 'mapping' in shape else ' '} {best}")
        for title, column in zip(("default", "mapped"), zip(*scores, strict=True), strict=True):
            counts = Counter(one.verdict for one in column)
            silent = sum(one.verdict == "misread" and not one.reported for one in column)
            print(
                f"{title}: {counts['right']} of {len(shapes)} right, {counts['unusable']} unusable, "
                f"{counts['misread']} misread ({silent} silently)"
            )


if __name__ == "__main__":
    main()
