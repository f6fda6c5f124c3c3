"""Remembers the topics on which a site has forwarded readings, so that no change of `forward` stops one by mistake.

The event log can't tell that, because a topic may report more rarely than the log keeps events. So a file beside the
log has one line for each topic. A topic leaves the file only when `local` matches it, or with `--may-stop-readings`.

`config apply` and `edge install` refuse a change that would stop one of these topics. Nothing can refuse an edit of the
settings file, because an edge must always start. The edge then reports the topics, and keeps forwarding what the
previous `forward` matches, so that a new sensor loses nothing either. A line of the file holds those filters as a list.
"""

import asyncio
import json
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final, NoReturn

from tidegate_edge.devices.forwarding import Forwarding, Topics, is_reading
from tidegate_edge.event_log import EventLog
from tidegate_edge.settings import EdgeSettings
from tidegate_edge.trial.recent_topics import recent_topics
from tidegate_runtime.files import replace_file

FILE_NAME: Final = "event-log.forwarded-topics"
CONSENT_FILE_NAME: Final = "event-log.may-stop-readings"
"""`edge install --may-stop-readings` leaves this file for the next start. It holds the filters that it has allowed."""
SAVE_PAUSE_S: Final = 1.0
"""The topics that appear within this time share one write."""


class ForwardedTopics:
    """The topics of one data directory. Only the edge's process writes the file."""

    def __init__(self, data_dir: Path) -> None:
        self.topics = Topics()
        self._path, self._consent = data_dir / FILE_NAME, data_dir / CONSENT_FILE_NAME
        self._accepted: tuple[str, ...] = ()
        """The last `forward` that has stopped no topic by mistake."""
        self._unsaved: list[str] = []
        self._must_rewrite = True
        self._has_changed, self._saving = asyncio.Event(), asyncio.Lock()
        self._is_searched = False
        """Whether the topics from before the file existed have been taken from the event log."""
        with suppress(OSError, ValueError, TypeError):  # a power cut may have truncated the last line
            content = self._path.read_bytes()
            for line in content.splitlines():
                if isinstance(value := json.loads(line), list):
                    self._accepted = tuple(map(str, value))
                else:
                    self.topics.note(str(value))
            self._is_searched, self._must_rewrite = True, content[-1:] not in (b"", b"\n")

    @property
    def is_complete(self) -> bool:
        """Whether `topics` lacks none, as far as the edge can know."""
        return self._is_searched and not self.topics.is_full

    def unmatched(self, settings: EdgeSettings) -> list[str]:
        """Return the topics that the edge forwards although these settings don't."""
        return list(filter(Forwarding(settings).is_unmatched, self.topics))

    def follow(self, settings: EdgeSettings, *, may_stop_readings: bool = False) -> Callable[[str], bool]:
        """Return the `on_topic` of an agent with these settings."""
        forwarding = Forwarding(settings)
        is_refused = not may_stop_readings and bool(self.unmatched(settings))
        previous = Forwarding(settings.model_copy(update={"forward": self._accepted}))

        def take(topic: str) -> bool:
            is_kept = (
                is_refused and forwarding.is_unmatched(topic) and (topic in self.topics or previous.is_event(topic))
            )
            if is_kept or forwarding.is_event(topic):
                self.note(topic)
            return is_kept

        return take

    def note(self, topic: str) -> None:
        """Remember a forwarded topic, if it may hold readings."""
        if topic not in self.topics and not self.topics.is_full and is_reading(topic):
            self.topics.note(topic)
            self._unsaved.append(topic)
            self._has_changed.set()

    def settle(self, settings: EdgeSettings, *, may_stop_readings: bool) -> None:
        """Forget the topics that are meant to stay at the site. The settings must have passed their trial."""
        forwarding, kept = Forwarding(settings), Topics()
        for topic in self.topics:
            if forwarding.is_event(topic) if may_stop_readings else not forwarding.is_local(topic):
                kept.note(topic)
        accepted = self._accepted if any(map(forwarding.is_unmatched, kept)) else settings.forward
        if (kept, accepted) != (self.topics, self._accepted):
            self.topics, self._accepted, self._must_rewrite = kept, accepted, True
            self._has_changed.set()

    def give_consent(self, settings: EdgeSettings) -> None:
        """Let the edge's next start stop the topics that these settings leave out. Raises `OSError`."""
        replace_file(self._consent, _filters(settings), mode=0o644)  # the service runs as another user

    def has_consent(self, settings: EdgeSettings) -> bool:
        """Whether `give_consent` was called for these settings."""
        with suppress(OSError):
            return self._consent.read_bytes() == _filters(settings)
        return False

    async def keep_saving(self, log: EventLog, settings: EdgeSettings) -> NoReturn:
        """Write the file whenever it changes, until cancelled. Without a whole file, search the event log first."""
        if not self._is_searched:
            for topic in await recent_topics(log, Forwarding(settings).is_event):
                self.note(topic)
            self._is_searched = True
        await self.save()
        if not self._must_rewrite:  # the consent has had its effect, and must not cover a later change
            with suppress(OSError):
                self._consent.unlink()
        while True:
            await self._has_changed.wait()
            await self.save()
            await asyncio.sleep(SAVE_PAUSE_S)

    async def save(self) -> None:
        """Write the changes. New topics are appended, so that thousands of them do not wear the SD card."""
        async with self._saving:
            self._has_changed.clear()
            if not (self._is_searched and (self._must_rewrite or self._unsaved)):
                return
            is_whole, self._must_rewrite = self._must_rewrite, False
            topics, self._unsaved = sorted(self.topics) if is_whole else self._unsaved, []
            try:
                await asyncio.to_thread(self._write, topics, is_whole=is_whole)
            except OSError:  # the edge reports a failed or full disk itself
                self._must_rewrite = True

    def _write(self, topics: list[str], *, is_whole: bool) -> None:
        content = "".join(f"{json.dumps(topic)}\n" for topic in topics).encode()
        if is_whole:
            replace_file(self._path, f"{json.dumps(self._accepted)}\n".encode() + content, mode=0o600)
            return
        with os.fdopen(os.open(self._path, os.O_WRONLY | os.O_APPEND), "ab") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())


def _filters(settings: EdgeSettings) -> bytes:
    return json.dumps([settings.forward, settings.local]).encode()
