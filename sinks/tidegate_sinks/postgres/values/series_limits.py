"""Limits the series of a device and of an edge, and reports what a limit keeps out.

The last tenth of a limit is a reserve for topics that have few series. So neither one greedy topic nor random client
ids keep a new sensor out. Tables 2 had no reserve. If large topics got their series then, the reserve is added to the
limit instead, so that the upgrade takes no room from a site.
"""

from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

import structlog

from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.rows import encoded, storable_text
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.value_rows import Series, received_ms
from tidegate_sinks.postgres.values.problems import SERIES, Findings, quoted

NAMES_BYTES_MAX: Final = 2_600
"""The most bytes in the edge, device and field of a series. An index entry holds no more."""

_SMALL_TOPIC_SERIES_MIN: Final = 20
"""A topic may use the reserve until it has a hundredth of the limit, or this many series if that is more."""

_Owner = tuple[str, str | None]
"""An edge, and one of its devices or None for all of them."""

_COUNT: Final = """
    SELECT edge, NULL, count(*) FROM {series} WHERE edge = ANY($1::text[]) GROUP BY 1
    UNION ALL
    SELECT edge, device, count(*) FROM {series}
    WHERE (edge, device) IN (SELECT * FROM unnest($1::text[], $2::text[])) GROUP BY 1, 2
"""
_COUNT_BY_TOPIC: Final = """
    SELECT topic, count(*), count(*) FILTER (WHERE may_be_mixed) FROM {series}
    WHERE edge = $1::text AND ($2::text IS NULL OR device = $2::text) GROUP BY 1
    ORDER BY topic = ANY($3::text[]) DESC, 2 DESC, 1 LIMIT cardinality($3::text[]) + 100
"""

_log = structlog.get_logger()


@dataclass(slots=True)
class _Quota:
    """The use of one limit. `by_topic` has the largest and the wanted topics, once the reserve may be reached."""

    setting: str
    limit: int
    used: int
    by_topic: Counter[str] = field(default_factory=Counter)
    added_reserve: int = 0

    @property
    def reserve(self) -> int:
        return self.limit // 10

    @property
    def large(self) -> int:
        return max(self.limit // 100, _SMALL_TOPIC_SERIES_MIN)

    def allows(self, topic: str) -> bool:
        closed = self.reserve if self.by_topic[topic] >= self.large else 0
        return self.used < self.limit + self.added_reserve - closed

    def explain(self, device: str | None) -> str:
        owner = "The site" if device is None else f"The device {quoted(device)}"
        is_full = self.used >= self.limit + self.added_reserve
        detail = f"{owner} has {self.used:,} series, {'and' if is_full else 'close to the limit:'} "
        detail += f"{self.setting} is {self.limit:,}. New fields of this topic are only in the raw events."
        for topic, count in (+self.by_topic).most_common(1):
            detail += f" The topic {quoted(topic)} uses the most series: {count:,}."
        return detail


class Room:
    """What the limits leave for the series of one statement."""

    def __init__(self, quotas: dict[_Owner, _Quota], logged: set[_Owner]) -> None:
        self._quotas = quotas
        self._logged = logged
        self._details: dict[_Owner, str] = {}

    def take(self, series: Series, findings: Findings) -> bool:
        """Count a new series, or report the limit that keeps it out."""
        edge, _, device, topic = map(storable_text, series.origin)
        owners = [(edge, device), (edge, None)]
        for owner in owners:
            if not (quota := self._quotas[owner]).allows(topic):
                if owner not in self._details:
                    self._details[owner] = quota.explain(owner[1])
                _report(series, self._details[owner], findings)
                _log_limit(self._logged, owner, quota.setting)
                return False
        for owner in owners:
            self._quotas[owner].used += 1
            self._quotas[owner].by_topic[topic] += 1
        return True


class SeriesLimits:
    """Applies the limits for one connection."""

    def __init__(self, settings: PostgresSettings) -> None:
        self._settings = settings
        self._logged: set[_Owner] = set()

    def allows_names(self, series: Series, findings: Findings) -> bool:
        """Whether the names fit into the index, also with the source before the field. If not, report that."""
        edge, _, device, _ = series.origin
        if len(encoded(edge + device + (series.source and f"{series.source}/") + series.name)) <= NAMES_BYTES_MAX:
            return True
        reason = f"the names of its edge, device and field have more than {NAMES_BYTES_MAX:,} bytes together"
        _report(series, f"The field {quoted(series.name)} gets no series, because {reason}.", findings)
        _log_limit(self._logged, (edge, device), f"{NAMES_BYTES_MAX} bytes of names")
        return False

    async def room(self, connection: Connection, wanted: Sequence[Series]) -> Room:
        """Count the series of the owners of `wanted`. The caller has locked their edges."""
        topics: defaultdict[_Owner, list[str]] = defaultdict(list)
        for one in wanted:
            edge, _, device, topic = map(storable_text, one.origin)
            topics[edge, device].append(topic)
            topics[edge, None].append(topic)
        devices = [owner for owner in topics if owner[1] is not None]
        rows = await connection.send_rows(_COUNT, devices)
        counts, quotas = {row[:2]: row[2] for row in rows}, {}
        for owner, names in topics.items():
            setting = "edge_series_max" if owner[1] is None else "device_series_max"
            quota = quotas[owner] = _Quota(setting, getattr(self._settings, setting), counts.get(owner, 0))
            if quota.used + len(names) > quota.limit - quota.reserve:
                await self._count_by_topic(connection, owner, quota, list(set(names)))
        return Room(quotas, self._logged)

    async def _count_by_topic(self, connection: Connection, owner: _Owner, quota: _Quota, topics: list[str]) -> None:
        rows = await connection.fetch(_COUNT_BY_TOPIC, *owner, topics)
        quota.by_topic.update({topic: count for topic, count, _ in rows})
        quota.added_reserve = min(quota.reserve, sum(earlier for _, count, earlier in rows if count >= quota.large))


def _report(series: Series, detail: str, findings: Findings) -> None:
    assert series.event is not None
    times_ms = [point[2] for point in series.points] or [received_ms(series.event)]
    findings.add(series.event, SERIES, detail, times_ms, needs_attention=True)


def _log_limit(logged: set[_Owner], owner: _Owner, limit: str) -> None:
    owner = (owner[0][:200], owner[1] and owner[1][:200])
    if owner not in logged and len(logged) < 1_000:
        logged.add(owner)
        hint = "further fields are stored only in the raw events"
        _log.warning("sink_series_limit_reached", edge=owner[0], device=owner[1], limit=limit, hint=hint)
