"""Limits the series of a device and of an edge, and reports what a limit keeps out.

The last tenth of a limit is a reserve for topics that have few series. So neither one greedy topic nor random client
ids keep a new sensor out. Tables 2 had no reserve. If large topics got their series then, the reserve is added to the
limit instead, so that the upgrade takes no room from a site.

Counting reads all series of a site. So a count is used again until series are deleted, or until a hundredth of the
limit has asked for room. A new series therefore costs the same at any size. Meanwhile the count misses what other
sinks add and what is rolled back, so each sink applies a limit to within that hundredth.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

import structlog

from tidegate_sinks.postgres.database import Connection
from tidegate_sinks.postgres.rows import encoded
from tidegate_sinks.postgres.senders import Origin, Series, received_ms
from tidegate_sinks.postgres.settings import PostgresSettings
from tidegate_sinks.postgres.tables.stamps import stamp_of
from tidegate_sinks.postgres.values.problems import SERIES, Findings, quoted

NAMES_BYTES_MAX: Final = 2_600
"""The most bytes in the edge, device and field of a series. An index entry holds no more."""

_SMALL_TOPIC_SERIES_MIN: Final = 20
"""A topic may use the reserve until it has a hundredth of the limit, or this many series if that is more."""

_QUOTAS_MAX: Final = 10_000

_Owner = tuple[str, str | None]
"""An edge, and one of its devices or None for all of them."""

_COUNT: Final = """
    SELECT e, d, CASE WHEN d IS NULL THEN (SELECT count(*) FROM {series} WHERE edge = e)
        ELSE (SELECT count(*) FROM {series} WHERE (edge, device) = (e, d)) END
    FROM unnest($1::text[], $2::text[]) AS given (e, d)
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
    credit: int
    """How many more series may ask for room before it is counted again."""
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


class SeriesLimits:
    """Applies the limits for one connection."""

    def __init__(self, settings: PostgresSettings) -> None:
        self._settings = settings
        self._logged: set[_Owner] = set()
        self._quotas: dict[_Owner, _Quota] = {}
        self._details: dict[_Owner, str] = {}
        self._stamp = ""

    def allows_names(self, series: Series, findings: Findings) -> bool:
        """Whether the names fit into the index, also with the source before the field. If not, report that."""
        edge, _, device, _ = series.origin
        if len(encoded(edge + device + (series.source and f"{series.source}/") + series.name)) <= NAMES_BYTES_MAX:
            return True
        reason = f"the names of its edge, device and field have more than {NAMES_BYTES_MAX:,} bytes together"
        _report(series, f"The field {quoted(series.name)} gets no series, because {reason}.", findings)
        self._log_limit((edge, device), f"{NAMES_BYTES_MAX} bytes of names")
        return False

    async def count(self, connection: Connection, origins: Iterable[Origin]) -> None:
        """Prepare `take` for one new series in each of the origins. The caller has locked their edges."""
        ((stamp,),) = await connection.fetch(stamp_of("series"))
        if stamp != self._stamp or len(self._quotas) > _QUOTAS_MAX:
            self._quotas, self._stamp = {}, stamp
        self._details.clear()
        topics: defaultdict[_Owner, list[str]] = defaultdict(list)
        for edge, _, device, topic in origins:
            topics[edge, device].append(topic)
            topics[edge, None].append(topic)
        due = [one for one in topics if one not in self._quotas or self._quotas[one].credit < len(topics[one])]
        for edge, device, used in await connection.send_rows(_COUNT, due):
            setting, names = "edge_series_max" if device is None else "device_series_max", topics[edge, device]
            limit = getattr(self._settings, setting)
            quota = _Quota(setting, limit, used, credit=max(used, limit) // 100)
            if used + max(len(names), quota.credit) > quota.limit - quota.reserve:
                rows = await connection.fetch(_COUNT_BY_TOPIC, edge, device, list(set(names)))
                quota.by_topic.update({topic: count for topic, count, _ in rows})
                quota.added_reserve = min(quota.reserve, sum(old for _, count, old in rows if count >= quota.large))
            self._quotas[edge, device] = quota
        for owner, names in topics.items():
            self._quotas[owner].credit -= len(names)

    def take(self, origin: Origin, series: Series, findings: Findings) -> bool:
        """Count a new series, or report the limit that keeps it out."""
        edge, _, device, topic = origin
        owners = [(edge, device), (edge, None)]
        for owner in owners:
            if not (quota := self._quotas[owner]).allows(topic):
                if owner not in self._details:
                    self._details[owner] = quota.explain(owner[1])
                _report(series, self._details[owner], findings)
                self._log_limit(owner, quota.setting)
                return False
        for owner in owners:
            self._quotas[owner].used += 1
            self._quotas[owner].by_topic[topic] += 1
        return True

    def _log_limit(self, owner: _Owner, limit: str) -> None:
        owner = (owner[0][:200], owner[1] and owner[1][:200])
        if owner not in self._logged and len(self._logged) < 1_000:
            self._logged.add(owner)
            hint = "further fields are stored only in the raw events"
            _log.warning("sink_series_limit_reached", edge=owner[0], device=owner[1], limit=limit, hint=hint)


def _report(series: Series, detail: str, findings: Findings) -> None:
    assert series.event is not None
    times_ms = [point[2] for point in series.points] or [received_ms(series.event)]
    findings.add(series.event, SERIES, detail, times_ms, needs_attention=True)
