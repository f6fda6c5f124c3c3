"""Works out what the trial of new settings demands, and runs that trial."""

import asyncio
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Final

from tidegate_edge.devices.forwarded_topics import ForwardedTopics
from tidegate_edge.devices.forwarding import ForwardingChange, Topics, is_reading, narrowing, some_topics
from tidegate_edge.event_log.state import LogStats
from tidegate_edge.settings import EdgeSettings
from tidegate_edge.trial.recent_topics import recent_topics
from tidegate_edge.trial.rules import EdgeHealth, Expected, Lack, Obstacle, Terms
from tidegate_edge.trial.vitals import Vitals
from tidegate_runtime.address import Address
from tidegate_runtime.causes import BACKLOG_EVENTS_MIN
from tidegate_wire.uplink.desired_config import Document

IF_MEANT: Final = "if that is meant, apply it with --may-stop-readings"
_STAGES: Final = ("accepted", "acknowledged")
"""Deadbands, intervals and batching exist to lower the rates at the other stages."""
_TOPICS_AWAITED_MAX: Final = 1_000
_TOPIC_LENGTH_MAX: Final = 256
"""The awaited topics are stored with the attempt."""
_REGULAR_MS: Final = 2_000
"""A topic whose readings all came within this time had only a burst."""
_EVERY_HOST: Final = ("0.0.0.0", "::")


class SettingsChange:
    """One attempt at a document. Call `prepare` with the old agent, and then `run` with the new one."""

    def __init__(self, document: Document, before: EdgeSettings, after: EdgeSettings) -> None:
        self.document, self._before, self._after = document, before, after
        self.expected = Expected()
        self.is_tested = False
        """Whether devices have published during the trial."""
        self._has_rescued = False
        """Whether the trial's agent stores a topic that the change would stop."""
        self._topics = ForwardingChange(before, after)
        self._left_out = Topics()
        """The stopped topics on which readings have come during the trial."""
        self._is_guarding, self._has_passed = not document.may_stop_readings, False
        self._lost_before = self._over_rate = 0

    async def prepare(self, vitals: Vitals, forwarded: ForwardedTopics, earlier: Expected | None) -> str:
        """Note how the site works now, and return the harm that the change is sure to do, if any.

        `earlier` is from an attempt that a power cut has ended.
        """
        recent = await recent_topics(vitals.running.log)
        for topic in {*recent, *forwarded.topics, *vitals.running.store.topics}:
            self._topics.take(topic)
            await asyncio.sleep(0)
        health, stats = vitals.health(), vitals.running.log.stats
        self._lost_before, self.expected = stats.lost_events, Expected(faults=health.faults)
        if not self._is_guarding:
            return ""
        self.expected = earlier or self._expected(vitals, health, recent)
        harm = self._topics.harm() or _drops_backlog(self._before, self._after, stats)
        if not harm and forwarded.topics.is_full:
            harm = narrowing(self._before, self._after)
        return harm and f"{harm}; {IF_MEANT}"

    def follow(self, forwarded: ForwardedTopics) -> Callable[[str], bool]:
        """Return the `on_topic` of the new agent.

        A topic that first appears during the trial can fail it too. The agent stores that topic's messages, so that
        the rollback loses nothing.
        """
        as_usual = forwarded.follow(self._after, may_stop_readings=not self._is_guarding)

        def take(topic: str) -> bool:
            if not self._has_passed and self._topics.take(topic):
                if self._is_guarding and self._topics.is_refused(topic):
                    self._has_rescued = True
                    forwarded.note(topic)
                    return True
                if is_reading(topic):
                    self._left_out.note(topic)
            return as_usual(topic)

        return take

    async def run(self, vitals: Vitals, look_interval_s: float) -> str:
        """Return why the settings have failed their trial, or an empty string when they have passed."""
        terms = Terms(self.expected, self.document.hold_s, self.document.trial_s)
        ends_s = time.monotonic() + terms.trial_s
        while True:
            vitals.trial.note(time.monotonic(), health := vitals.health())
            if (obstacle := vitals.trial.obstacle(terms)) is None:
                break
            if obstacle.is_final or time.monotonic() >= ends_s:
                if self._has_rescued:
                    break  # the wrong filter is the plainer reason
                return self._in_words(obstacle, health)
            await asyncio.sleep(look_interval_s)
        stats = vitals.running.endpoint.stats
        if self._is_guarding and (harm := self._topics.harm()):
            return f"{harm}; {IF_MEANT}"
        self.is_tested = vitals.running.store.has_readings if self._is_guarding else stats.messages_received > 0
        self._has_passed, self._over_rate = True, vitals.running.store.screening.withheld.over_rate.total()
        return ""

    def losses(self, stats: LogStats) -> str:
        """Describe what a failed trial has cost, once its agent has written its last loss records."""
        lost = stats.lost_events - self._lost_before
        return f"readings lost during the trial: {lost:,}" if lost > 0 else ""

    def notes(self) -> list[str]:
        """Describe what settings that have passed do to the site's readings."""
        stopped = self._topics.stopped
        notes = [f"it no longer forwards {some_topics(stopped, is_partial=stopped.is_full)}"] if stopped else []
        if self._over_rate:
            notes.append(f"readings that a rate limit has dropped during the trial: {self._over_rate:,}")
        if rerouted := self._topics.rerouted:
            notes.append(f"some readings change their stream: {some_topics(rerouted)}")
        if self.is_tested:
            return notes
        if left_out := self._left_out:
            topics = some_topics(left_out, is_partial=left_out.is_full)
            return [*notes, f"it forwarded no reading during the trial, because all of them came on {topics}"]
        return [*notes, "no reading came during the trial"]

    def _expected(self, vitals: Vitals, health: EdgeHealth, recent: Mapping[str, tuple[int, int]]) -> Expected:
        baseline, stats = vitals.trial.flow.baseline(), vitals.running.log.stats
        has_backlog = stats.events >= BACKLOG_EVENTS_MIN
        expected = Expected(
            had_devices=health.has_devices and bool(recent or vitals.running.store.topics),
            faults=health.faults,
            flow={stage: baseline[stage] for stage in _STAGES},
            # Logins and ACLs are not compared: no desired setting changes them, but a change of accounts may.
            # Nor are rate limits, which exist to drop readings, and write loss records.
            never_refused=health.never_refused("connections", "size", "room"),
            delivers_all=not (has_backlog or health.undelivered),
        )
        if not _closes_listener(self._before, self._after):
            return expected
        # The edge can't see a device that is locked out, so it waits for each one that it knows of.
        since_ms = max((last_ms for _, last_ms in recent.values()), default=0) - 1000 * self.document.trial_s / 2
        regular = [one for one, (first, last) in recent.items() if last >= max(since_ms, first + _REGULAR_MS)]
        regular = [topic for topic in regular if len(topic) <= _TOPIC_LENGTH_MAX]
        return replace(
            expected,
            had_devices=health.serves_devices or bool(recent),
            clients=health.clients,
            topics=[] if vitals.running.store.topics.is_full else regular[:_TOPICS_AWAITED_MAX],
        )

    def _in_words(self, obstacle: Obstacle, health: EdgeHealth) -> str:
        if obstacle.lack is Lack.TIME or (health.link_trouble and not obstacle.is_final):
            why = health.link_trouble or f"it never lasted {self.document.hold_s:g} s"
            return f"no steady uplink within {self.document.trial_s:g} s ({why})"
        if obstacle.lack is not Lack.FAULT and _closes_listener(self._before, self._after):
            return f"a listening address has changed, and {obstacle.text}; {IF_MEANT}"
        return obstacle.text if obstacle.lack is Lack.FAULT else f"{obstacle.text}; {IF_MEANT}"


def _closes_listener(before: EdgeSettings, after: EdgeSettings) -> bool:
    """Whether devices can no longer connect at one of the addresses."""
    addresses = {name: Address.parse(one.listen) for name, one in after.all_listeners.items()}
    for name, listener in before.all_listeners.items():
        old, new = Address.parse(listener.listen), addresses.get(name)
        if new is None or new.port != old.port or new.host not in (old.host, *_EVERY_HOST):
            return True
    return False


def _drops_backlog(before: EdgeSettings, after: EdgeSettings, stats: LogStats) -> str:
    """A rollback would come too late for a backlog that is above a new limit."""
    if after.when_full != "drop_oldest":
        return ""
    for name, used in (("backlog_bytes_max", stats.used_bytes), ("backlog_events_max", stats.new_events)):
        limit = getattr(after, name)
        if stats.events and limit is not None and limit < min(used, getattr(before, name) or used):
            return f"{name} is below the site's backlog of {stats.events:,} events, so it would drop some"
    return ""
