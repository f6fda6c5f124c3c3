"""Reports the topics that a site has forwarded, that `forward` no longer matches, and that devices still publish to.

Such a topic is either a typo in `forward` or meant to stay at the site. The edge can't tell which, so it reports the
topic until the operator corrects `forward` or adds the topic to `local`.

The topics come from the trial of a change, and from the event log, which also covers an edit of the local file. Their
events leave the log after some days, so a file beside the log keeps the topics.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import structlog
from pydantic import TypeAdapter

from tidegate_edge.devices.forwarding import Forwarding, Topics, some_topics
from tidegate_edge.event_log import EventLog
from tidegate_edge.settings import EdgeSettings
from tidegate_edge.trial.recent_topics import recent_topics
from tidegate_runtime.backoff import Backoff
from tidegate_runtime.causes import TOPICS_STOPPED
from tidegate_runtime.files import replace_file

FILE_NAME: Final = "event-log.stopped-topics"
REPORTED_S: Final = 25 * 3_600.0
"""For how long a message, or a start, keeps a topic in the report. It covers a meter that publishes daily."""
_LIST_LENGTH_MAX: Final = 400
_SAVE_PAUSE_S: Final = Backoff(first=1.0, longest=3_600.0)
"""The pauses grow, so that thousands of topics that appear one by one do not wear the SD card."""

_log = structlog.get_logger()


@dataclass(frozen=True, slots=True)
class _Stored:
    filters: tuple[tuple[str, ...], tuple[str, ...]] = (("#",), ())
    """The settings `forward` and `local` for which the event log was last searched."""
    published: tuple[str, ...] = ()
    others: tuple[str, ...] = ()


class StoppedTopics:
    """The stopped topics of one agent. Without a usable file, it finds them in the event log again."""

    def __init__(self, settings: EdgeSettings) -> None:
        self._settings, self._forwarding = settings, Forwarding(settings)
        self._path, self._format = settings.data_dir / FILE_NAME, TypeAdapter(_Stored)
        self._saved = _Stored()
        with suppress(OSError, ValueError):
            self._saved = self._format.validate_json(self._path.read_bytes())
        self._watched = Topics()
        self._settled = Topics()
        """The topics that `forward` or `local` matches now. They are kept, because a trial may be rolled back."""
        self._has_changed, self._closing = asyncio.Event(), asyncio.Event()
        for topic in (*self._saved.published, *self._saved.others):
            self.add(topic)
        self._published_s = dict.fromkeys(self._watched.intersection(self._saved.published), time.monotonic())
        self._has_changed.set()

    def add(self, topic: str) -> None:
        """Note a topic that the site has forwarded."""
        (self._watched if self._is_stopped(topic) else self._settled).note(topic)
        self._has_changed.set()

    async def find_in(self, log: EventLog) -> None:
        """Add the stopped topics of the event log, if the filters have changed since that was last done."""
        settings = self._settings
        if (settings.forward, settings.local) != self._saved.filters and "#" not in settings.forward:
            for topic in await recent_topics(log, settings.id, self._is_stopped):
                self.add(topic)

    def left_out(self, topic: str) -> None:
        """Note a device's message that is no event."""
        if topic in self._watched:
            if topic not in self._published_s:
                self._has_changed.set()
            self._published_s[topic] = time.monotonic()

    def report(self) -> str:
        """List the stopped topics that devices still publish to, or return an empty string."""
        oldest_s = time.monotonic() - REPORTED_S
        for topic in [topic for topic, time_s in self._published_s.items() if time_s < oldest_s]:
            del self._published_s[topic]
            self._has_changed.set()
        if not self._published_s:
            return ""
        return some_topics(self._published_s, _LIST_LENGTH_MAX, is_partial=self._watched.is_full)

    def stop(self) -> None:
        """Let `keep_saving` save the last changes, and return."""
        self._closing.set()
        self._has_changed.set()

    async def keep_saving(self) -> None:
        """Write the file and log the report whenever they change, until `stop`."""
        pause_s, logged, is_last = 0.0, "", False
        while not is_last:
            await self._has_changed.wait()
            report, is_last = self.report(), self._closing.is_set()
            self._has_changed.clear()
            if report and report != logged:
                _log.warning("edge.topics_stopped", topics=report, hint=TOPICS_STOPPED.remedy)
            logged, pause_s = report, _SAVE_PAUSE_S.after(pause_s)
            await self._save()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._closing.wait(), pause_s)

    async def _save(self) -> None:
        others = self._watched.difference(self._published_s) | self._settled
        filters = self._settings.forward, self._settings.local
        stored = _Stored(filters, tuple(sorted(self._published_s)), tuple(sorted(others)))
        if stored != self._saved:
            with suppress(OSError):  # the edge reports a failed or full disk itself
                await asyncio.to_thread(replace_file, self._path, self._format.dump_json(stored), mode=0o600)
                self._saved = stored

    def _is_stopped(self, topic: str) -> bool:
        """An empty `forward` declares that every topic stays at the site."""
        return bool(self._settings.forward) and self._forwarding.is_unmatched(topic)
