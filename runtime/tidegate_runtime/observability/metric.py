"""Defines metrics and their readings. A metric is declared once, and its value is read at each scrape.

Names follow Prometheus's conventions: `tidegate_COMPONENT_WHAT_UNIT`, with base units (`_seconds`, `_bytes`), and
`_total` at the end of counters. Labels must have few values: streams, topics and partitions, but never devices.

Only the event loop's thread touches a metric, so there are no locks.
"""

from bisect import bisect_left
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Final, NamedTuple, Protocol

LATENCY_BOUNDS_S: Final = (
    0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
)  # fmt: skip
"""14 buckets from a fast disk's sync to a request timeout.

Each bound is 2 to 2.5 times the one before, which is also the largest error of a quantile.
"""

COUNT_BOUNDS: Final = (1.0, 5.0, 20.0, 100.0, 500.0, 2_000.0, 5_000.0, 20_000.0)
"""Buckets for the size of a group commit, from one item to the largest transaction."""


class Distribution(NamedTuple):
    """A histogram at one moment."""

    bounds: Sequence[float]
    counts: Sequence[int]
    """The count of each bucket, not cumulative. An extra last bucket has the values above all bounds."""
    total: float
    """The sum of all values."""


class Histogram:
    """Counts values by bucket; a bound belongs to the bucket below it, as Prometheus' `le` says."""

    __slots__ = ("bounds", "counts", "total")

    def __init__(self, bounds: tuple[float, ...] = LATENCY_BOUNDS_S) -> None:
        assert list(bounds) == sorted(bounds), bounds
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.total = 0.0

    def observe(self, value: float) -> None:
        """Count a value."""
        self.counts[bisect_left(self.bounds, value)] += 1
        self.total += value

    def distribution(self) -> Distribution:
        """Return a snapshot of the counts."""
        return Distribution(self.bounds, tuple(self.counts), self.total)


class Kind(Enum):
    """A metric's type, by Prometheus' name for it."""

    COUNTER = "counter"
    """Only increases, except at a restart."""
    GAUGE = "gauge"
    HISTOGRAM = "histogram"


Sample = tuple[tuple[str, ...], "float | Distribution"]
"""The labels' values, in the order of the metric's labels, and what was measured."""


class Reading(NamedTuple):
    """A metric's values at one moment."""

    metric: Metric
    samples: Sequence[Sample]


@dataclass(frozen=True, slots=True, kw_only=True)
class Metric:
    """A metric's name, type, help text and labels."""

    name: str
    """The name as it is scraped. A counter's name ends in `_total`."""
    kind: Kind
    help: str
    labels: tuple[str, ...] = ()

    def of(self, value: float | Distribution) -> Reading:
        """The reading of a metric without labels."""
        assert not self.labels, self.name
        return Reading(self, (((), value),))

    def by(self, values: Mapping[str, float] | Mapping[str, Distribution]) -> Reading:
        """The reading of a metric with one label."""
        assert len(self.labels) == 1, self.name
        return Reading(self, [((label,), value) for label, value in values.items()])

    def each(self, samples: Iterable[Sample]) -> Reading:
        """The reading of a metric with any labels."""
        return Reading(self, list(samples))


def counter(name: str, meaning: str, *labels: str) -> Metric:
    """A metric that only rises."""
    assert name.endswith("_total"), name
    return Metric(name=name, kind=Kind.COUNTER, help=meaning, labels=labels)


def gauge(name: str, meaning: str, *labels: str) -> Metric:
    """A metric that rises and falls."""
    assert not name.endswith("_total"), name
    return Metric(name=name, kind=Kind.GAUGE, help=meaning, labels=labels)


def histogram(name: str, meaning: str, *labels: str) -> Metric:
    """A metric that is a distribution."""
    return Metric(name=name, kind=Kind.HISTOGRAM, help=meaning, labels=labels)


@dataclass(frozen=True, slots=True, kw_only=True)
class Readiness:
    """Whether a component is ready to do its job."""

    missing: tuple[str, ...] = ()
    """A description of each thing that it is waiting for; empty if it is ready."""
    details: Mapping[str, object] = field(default_factory=dict)
    """Further status as JSON values, which does not affect readiness."""


class Observed(Protocol):
    """The interface through which the endpoint reads a component."""

    @property
    def part(self) -> str:
        """The component's name, such as `edge`, `bridge` or `core`."""

    async def read(self) -> Sequence[Reading]:
        """Read all metrics. This is called on the component's event loop, one call at a time."""

    async def readiness(self) -> Readiness:
        """Report whether the component is ready."""
