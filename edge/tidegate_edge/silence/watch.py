"""Feeds the broker's counters to the `SilenceRule`, words its result, and keeps it in a file beside the event log."""

import asyncio
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import lru_cache
from typing import Final

import structlog
from pydantic import TypeAdapter

from tidegate_broker.stats import EndpointStats
from tidegate_edge.event_log import EventLog
from tidegate_edge.settings import EdgeSettings
from tidegate_edge.silence.quiet_days import is_quiet_day
from tidegate_edge.silence.rule import DAY_S, HOUR_S, Sign, SilenceRule
from tidegate_runtime.causes import READINGS_STOPPED
from tidegate_runtime.files import replace_file
from tidegate_wire.mqtt.topics import filter_matches

FILE_NAME: Final = "event-log.readings"
SAMPLE_INTERVAL_S: Final = 5.0
SAVE_INTERVAL_S: Final = HOUR_S
"""A power cut delays a finding by up to this time."""
_TOPICS_REMEMBERED: Final = 256
_TOPIC_LENGTH_MAX: Final = 100

_Filters = tuple[tuple[str, ...], tuple[str, ...]]
"""The settings `forward` and `local`."""

_REASONS: Final = {
    "excluded": "devices still publish to {topic}, which a change of the setting forward or local has excluded",
    "unmatched": "devices publish to {topic}, which the setting forward does not match",
    "refused": "it keeps refusing the connections or messages of devices",
    "silent": "no device has sent one for more than {limit}",
}

_log = structlog.get_logger()


@dataclass(slots=True)
class _Stored:
    filters: _Filters
    working_filters: _Filters | None = None
    """Those with which the last reading was stored."""
    topics: dict[str, str] = field(default_factory=dict)
    """An example for each sign."""
    rule: SilenceRule = field(default_factory=SilenceRule)


class SilenceWatch:
    """Watches the readings of one agent. Without a usable file, it learns what is usual again."""

    def __init__(self, settings: EdgeSettings) -> None:
        self.trouble = ""
        """Why the readings count as stopped, or an empty string."""
        self.has_readings: Callable[[], bool] = lambda: True
        """Whether the agent's events include readings, and not only messages about connections."""
        self._settings = settings
        self._path = settings.data_dir / FILE_NAME
        self._format = TypeAdapter(_Stored)
        self._stored = _Stored(filters := (settings.forward, settings.local))
        with suppress(OSError, ValueError):
            self._stored = self._format.validate_json(self._path.read_bytes())
        self._rule = self._stored.rule
        if self._stored.filters != filters:
            self._stored.filters, self._rule.streaks = filters, {}
        self._sign_of = lru_cache(_TOPICS_REMEMBERED)(self._classify)
        self._signs: Counter[Sign] = Counter()
        self._readings = self._refusals = 0
        self._saved_s = self._rule.now_s
        self._closing = asyncio.Event()
        self._judge()

    def left_out(self, topic: str) -> None:
        """Note a device's message that the settings `forward` and `local` keep at the site."""
        if sign := self._sign_of(topic):
            self._signs[sign] += 1
            if sign not in self._rule.streaks:
                self._stored.topics[sign] = topic[:_TOPIC_LENGTH_MAX]

    def accept_silence(self) -> None:
        """Report nothing until readings have come again, because an operator has stopped them on purpose."""
        self._rule.is_meant, self.trouble = True, ""
        self._saved_s = self._rule.now_s - SAVE_INTERVAL_S

    def stop(self) -> None:
        """Let `run` save what it has learned, and return."""
        self._closing.set()

    async def run(self, stats: EndpointStats, log: EventLog, clock_offset_ms: Callable[[], int | None]) -> None:
        """Sample the counters until `stop`."""
        sampled_s, is_last = time.monotonic(), False
        while not is_last:
            with suppress(TimeoutError):
                is_last = await asyncio.wait_for(self._closing.wait(), SAMPLE_INTERVAL_S)
            before_s, sampled_s = sampled_s, time.monotonic()
            if log.failure or log.blocked or log.refusing:  # these are causes of their own
                self.trouble = ""
                continue
            before = self.trouble, self._stored.working_filters, self._rule.is_meant
            self._sample(sampled_s - before_s, stats, clock_offset_ms() or 0)
            is_in_use = self._rule.has_readings or self._rule.is_meant or self._settings.quiet_s_max
            is_due = is_in_use and (is_last or self._rule.now_s - self._saved_s >= SAVE_INTERVAL_S)
            if is_due or before != (self.trouble, self._stored.working_filters, self._rule.is_meant):
                self._saved_s = self._rule.now_s
                with suppress(OSError):  # the edge reports a failed or full disk itself
                    await asyncio.to_thread(replace_file, self._path, self._format.dump_json(self._stored), mode=0o600)

    def _sample(self, elapsed_s: float, stats: EndpointStats, clock_offset_ms: int) -> None:
        readings, self._readings = stats.messages_appended - self._readings, stats.messages_appended
        readings = readings if self.has_readings() else 0
        refusals = stats.connections_refused + stats.publishes_refused + stats.oversized
        self._signs["refused"], self._refusals = refusals - self._refusals, refusals
        is_quiet = False
        with suppress(OverflowError):  # the bridge's clock can be anything
            today = (datetime.now().astimezone() - timedelta(milliseconds=clock_offset_ms)).date()
            is_quiet = is_quiet_day(self._settings.quiet_days, today)
        self._rule.note(elapsed_s, readings, self._signs, is_quiet_day=is_quiet)
        self._signs.clear()
        if readings and self._stored.working_filters != self._stored.filters:
            self._stored.working_filters = self._stored.filters
            self._sign_of.cache_clear()
        self._judge()

    def _judge(self) -> None:
        declared_s = self._settings.quiet_s_max if self._settings.forward else 0
        before, self.trouble = self.trouble, ""
        if reason := self._rule.judge(declared_s):
            limit = _in_words(declared_s or self._rule.limit_s() or 0)
            self.trouble = _REASONS[reason].format(topic=repr(self._stored.topics.get(reason)), limit=limit)
            if self.trouble != before:
                _log.warning("edge.readings_stopped", reason=self.trouble, hint=READINGS_STOPPED.remedy)

    def _classify(self, topic: str) -> Sign | None:
        levels = topic.split("/")

        def matches(filters: tuple[str, ...]) -> bool:
            return any(filter_matches(one.split("/"), levels) for one in filters)

        if topic.startswith("$") or levels[0] == "tidegate":
            return None
        forward, local = self._stored.working_filters or ((), ())
        if matches(forward) and not matches(local):
            return "excluded"
        return None if matches(self._settings.local) else "unmatched"


def _in_words(span_s: float) -> str:
    for unit, unit_s in (("days", DAY_S), ("hours", HOUR_S), ("minutes", 60)):
        if span_s >= 2 * unit_s:
            return f"{span_s // unit_s:.0f} {unit}"
    return f"{span_s:.0f} s"
