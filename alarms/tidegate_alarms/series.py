"""Decides when one field of one sensor raises and clears alarms. It does no I/O, and reads no clock.

A value holds until the next one. Two things prove that it has lasted: the time of the next value, and the site's
progress, which says that no next value was received. Progress is by the edge's clock and a value's time may be by the
device's, so each series keeps the difference between the two.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Annotated, Final, NamedTuple

from pydantic import Field

from tidegate.alarms import Alarm
from tidegate.sensors.sender import Sender, Sensor, path_of
from tidegate.values import Value
from tidegate.values.meanings import reading_of
from tidegate_alarms.rules import Raw, Rule
from tidegate_alarms.uptime import Uptime

TEXT_CHARS_MAX: Final = 256
CLIENT_SEPARATOR: Final = "\0"
"""With `per_client` in a rule, it joins a declared device and its client id."""
_BACKFILL_MS: Final = 300_000
_PASSING_MS_MAX: Final = 60_000
_PASSING_PARTS: Final = 30
"""A source has stayed if it is heard again after a minute, or after this part of a shorter `silent_for`."""
_SILENCES_MAX: Final = 10_000


class Plan(NamedTuple):
    """The rules of a series. Series with the same rules share one."""

    rules: tuple[Rule, ...] = ()
    low: float = -inf
    high: float = inf
    """No rule minds a number between these two."""
    silent_ms: float = inf
    """The shortest `silent_for`."""

    @classmethod
    def of(cls, rules: tuple[Rule, ...]) -> Plan:
        """Return the plan for these rules."""
        lows = [inf if rule.state is not None else -inf if rule.below is None else rule.below for rule in rules]
        highs = [rule.above for rule in rules if rule.above is not None]
        silences = [rule.silent_ms for rule in rules if rule.silent_ms]
        return cls(rules, max(lows, default=-inf), min(highs, default=inf), min(silences, default=inf))


class Change(NamedTuple):
    """A raise or a clear, and the time by the edge's clock at which it could first be known."""

    alarm: Alarm
    known_ms: int


@dataclass(slots=True)
class Episode:
    """A period in which a rule's condition holds."""

    id: str
    began_ms: int
    due_ms: int | None = None
    """When it is raised, or if it is raised already, when it is cleared."""
    raised_ms: int | None = None
    ended_ms: int | None = None
    peak: float | None = None
    is_silence: bool = False


def alarm_id(*parts: object) -> str:
    """Derive an id from what identifies an alarm, so that a replay gives the same one."""
    return hashlib.blake2b(ascii(parts).encode(), digest_size=10).hexdigest()


@dataclass(slots=True, eq=False)
class Series:
    """The last value of a field, and its episodes by the names of their rules."""

    site: str
    topic: str
    client: str
    device: str
    source: str
    """The names in its alarms. The client and the device are empty unless they tell the topic's sensors apart."""
    name: str
    raw: Raw = None
    number: float | None = None
    time_ms: int = -1
    lag_ms: int = 0
    """The edge's clock minus that of the values."""
    heard_ms: int = 0
    position: tuple[int, int] = (-1, -1)
    """The receive time and the sequence of the last event."""
    skipped: tuple[int, int] = (0, 0)
    """The time of the last value that seemed to be an old one, and when it was heard."""
    episodes: dict[str, Episode] = field(default_factory=dict)
    silences: tuple[tuple[str, int, int], ...] = ()
    """A rule, and a silence that has ended. It is judged once the edge's restarts up to then are known."""
    sender: Sender | None = None
    """That of the last value."""
    is_declared: bool = False
    """Whether a mapping has said where the sender's device or source is."""
    doubt: str = ""
    """The fields beside the source that may name the sensor. A mapping may declare one of them later."""
    is_passing: bool = False
    """Whether its source has joined others only for a moment so far, like a car's tyre. Its silence is no alarm."""
    sensor: Annotated[Sensor | None, Field(exclude=True)] = None
    key: Annotated[tuple[str, str, str], Field(exclude=True)] = ("", "", "")
    plan: Annotated[Plan, Field(exclude=True)] = field(default=Plan())
    wake_ms: Annotated[float, Field(exclude=True)] = inf
    """The time of its timer."""

    @property
    def is_alarming(self) -> bool:
        """Whether its last value meets the condition of a rule."""
        return any(not one.is_silence and one.ended_ms is None for one in self.episodes.values())

    def belong_to(self, sensor: Sensor, *, per_client: bool | None) -> None:
        """Take the names of the sensor. `per_client` is the rules' setting."""
        self.sensor, self.sender, self.topic = sensor, sensor.sender, sensor.sender.topic
        name, self.source = sensor.stated
        name, has_both, _ = name.partition(CLIENT_SEPARATOR)
        is_client = not (sensor.is_named or has_both) and (per_client or not sensor.sender.is_own)
        is_telling = sensor.label not in (sensor.sender.source, sensor.sender.source_id)
        self.client, self.device = (name if is_telling else "", "") if is_client else ("", name)

    def take(
        self, values: list[Value], position: tuple[int, int], heard_ms: int, *, is_will: bool
    ) -> list[Change] | None:
        """Take the values of one event. Return None if no timer can have become earlier."""
        if position[1] <= self.position[1] and position[0] <= self.position[0]:
            return None  # it is a replay, or a later event has overtaken it in another partition
        self.position, plan, value = position, self.plan, values[0]
        if self.is_passing and self.heard_ms:
            if heard_ms - self.heard_ms < min(plan.silent_ms / _PASSING_PARTS, _PASSING_MS_MAX):
                return None
            self.is_passing, self.heard_ms = heard_ms - self.heard_ms > plan.silent_ms, 0
        if (
            len(values) == 1
            and not (self.episodes or is_will)
            and value.time_ms > self.time_ms >= 0
            and 0 <= heard_ms - self.heard_ms < plan.silent_ms
            and (
                (value.number is not None and plan.low <= value.number <= plan.high)
                or (value.raw, value.number) == (self.raw, self.number)
            )
        ):
            self.raw, self.number, self.time_ms = value.raw, value.number, value.time_ms
            self.heard_ms, self.lag_ms = heard_ms, heard_ms - value.time_ms
            return None
        values = self._new_values(values, heard_ms)
        changes = [] if is_will and self.heard_ms else list(self._hear(heard_ms))
        for value in values:
            if value.time_ms < self.time_ms:
                self._shift(value.time_ms - max(self.time_ms, heard_ms - self.lag_ms))
            if value.time_ms != self.time_ms:  # otherwise the device's clock stands still, and the edge's counts
                self.time_ms, self.lag_ms = value.time_ms, heard_ms - value.time_ms
            changes += self._reach(heard_ms - self.lag_ms)
            self.raw, self.number = _storable(value.raw), value.number
            changes += self._judge(heard_ms - self.lag_ms)
        return changes

    def inherit(self, older: Series) -> Iterator[Change]:
        """Take over the alarms of a series that has turned out to be the same sensor, and has been silent since."""
        yield from older._hear(self.heard_ms)
        self.episodes |= {
            name: one for name, one in older.episodes.items() if name not in self.episodes or one.raised_ms
        }
        yield from self._judge(self.time_ms)

    def resume(self) -> Iterator[Change]:
        """Continue after a restart, under rules that may have changed."""
        before, self.episodes = self.episodes, {}
        for rule in self.plan.rules:
            if (episode := before.get(rule.name)) and episode.is_silence == bool(rule.silent_ms):
                if (
                    not (rule.silent_ms or episode.ended_ms)
                    and rule.is_alarming(self.raw, self.number, is_raised=True) is False
                ):
                    continue  # the rule has changed, and the condition has not ended
                self.episodes[rule.name] = episode
                if episode.raised_ms is None and episode.began_ms <= self.time_ms:
                    episode.due_ms = episode.began_ms + rule.lasts_ms
        return self._judge(self.time_ms)

    def _judge(self, time_ms: int) -> Iterator[Change]:
        """Apply the rules to the last value, which has this time."""
        for rule in self.plan.rules:
            episode = self.episodes.get(rule.name)
            is_raised = episode is not None and episode.raised_ms is not None
            is_alarming = None if rule.silent_ms else rule.is_alarming(self.raw, self.number, is_raised=is_raised)
            if is_alarming:
                if episode is None:
                    own_id = self._id(rule, time_ms, self.position)
                    episode = self.episodes[rule.name] = Episode(own_id, time_ms, time_ms + rule.lasts_ms)
                elif is_raised:
                    episode.due_ms = episode.ended_ms = None
                if rule.state is None and self.number is not None:
                    episode.peak = (
                        self.number if episode.peak is None else max(episode.peak, self.number, key=rule.excess)
                    )
            elif is_alarming is False and episode is not None:
                if not is_raised:
                    del self.episodes[rule.name]
                elif episode.ended_ms is None:
                    episode.ended_ms, episode.due_ms = time_ms, time_ms + rule.clear_after_ms
        yield from self._reach(time_ms)

    def advance(self, complete_ms: int, uptime: Uptime) -> Iterator[Change]:
        """Take the site's progress."""
        yield from self._reach(complete_ms - self.lag_ms)
        for rule in self.plan.rules:
            if not rule.silent_ms or self.is_passing:
                continue
            for name, began_ms, ended_ms in self.silences:
                if (
                    name == rule.name
                    and (due_ms := uptime.silent_at_ms(began_ms, rule.silent_ms)) < ended_ms <= complete_ms
                ):
                    episode = Episode(self._id(rule, began_ms), began_ms, raised_ms=due_ms, ended_ms=ended_ms)
                    yield Change(self._record(rule, episode), due_ms)
                    yield Change(self._record(rule, episode, is_clear=True), ended_ms)
            if (
                rule.name not in self.episodes
                and (due_ms := uptime.silent_at_ms(self.heard_ms, rule.silent_ms)) < complete_ms
            ):
                episode = self.episodes[rule.name] = Episode(
                    self._id(rule, self.heard_ms), self.heard_ms, raised_ms=due_ms, is_silence=True
                )
                yield Change(self._record(rule, episode), due_ms)
        self.silences = tuple(one for one in self.silences if one[2] > complete_ms)

    def due_times_ms(self, uptime: Uptime) -> Iterator[int]:
        """The times of the site's progress at which `advance` has something to do."""
        yield from (one.due_ms + self.lag_ms for one in self.episodes.values() if one.due_ms is not None)
        yield from (ended_ms for _, _, ended_ms in self.silences[:1])
        for rule in self.plan.rules:
            if rule.silent_ms and rule.name not in self.episodes and not self.is_passing:
                yield uptime.silent_at_ms(self.heard_ms, rule.silent_ms) + 1

    def raised(self) -> Iterator[Alarm]:
        """The raises of the open alarms."""
        for rule in self.plan.rules if self.episodes else ():
            if (episode := self.episodes.get(rule.name)) and episode.raised_ms is not None:
                yield self._record(rule, episode)

    def subject(self) -> Alarm:
        """Return a record that only names the sensor."""
        names = {"site": self.site, "topic": self.topic[:TEXT_CHARS_MAX], "field": self.name}
        names["device"] = path_of(self.device or self.client, self.source)[:TEXT_CHARS_MAX]
        return Alarm(id="", state="raised", rule="", text="", began_ms=0, raised_ms=0, **names)

    def _record(self, rule: Rule, episode: Episode, *, is_clear: bool = False) -> Alarm:
        """Return the raise or the clear of an episode."""
        return Alarm(
            id=episode.id,
            state="cleared" if is_clear else "raised",
            rule=rule.name,
            text=rule.describe(self.name),
            site=self.site,
            topic=self.topic[:TEXT_CHARS_MAX],
            device=path_of(self.device or self.client, self.source)[:TEXT_CHARS_MAX],
            field=self.name,
            value=None if rule.silent_ms else reading_of(self.raw, self.number),
            peak=episode.peak,
            began_ms=episode.began_ms,
            raised_ms=episode.raised_ms or 0,
            ended_ms=episode.ended_ms if is_clear else None,
        )

    def _id(self, rule: Rule, *when: object) -> str:
        return alarm_id(rule.name, self.site, self.topic, self.client, self.device, self.source, self.name, *when)

    def _hear(self, heard_ms: int) -> Iterator[Change]:
        for rule in self.plan.rules:
            if rule.silent_ms and (episode := self.episodes.pop(rule.name, None)):
                episode.ended_ms = heard_ms
                yield Change(self._record(rule, episode, is_clear=True), heard_ms)
            elif self.heard_ms and 0 < rule.silent_ms < heard_ms - self.heard_ms:
                self.silences = (*self.silences[-_SILENCES_MAX:], (rule.name, self.heard_ms, heard_ms))
        self.heard_ms = heard_ms

    def _new_values(self, values: Sequence[Value], heard_ms: int) -> list[Value]:
        """Leave out the samples that an earlier message had, and old ones that a device uploads between live ones."""
        ordered = sorted(values, key=lambda value: value.time_ms)
        last = ordered[-1]
        if last.time_ms > self.time_ms:
            return [value for value in ordered if value.time_ms > self.time_ms]
        is_backfill = heard_ms - (self.time_ms + self.lag_ms) < _BACKFILL_MS < heard_ms - last.time_ms
        passed_ms, (before_ms, before_heard_ms) = heard_ms - self.heard_ms, self.skipped
        self.skipped = last.time_ms, heard_ms
        if before_heard_ms == self.heard_ms and 2 * abs(last.time_ms - before_ms - passed_ms) < passed_ms:
            is_backfill = False  # two messages in a row keep pace with the edge's clock, so the device's has stepped
        is_historical = last.metric is not None and last.metric.is_historical
        return [] if is_historical or (is_backfill and last.time_ms < self.time_ms) else [last]

    def _shift(self, step_ms: int) -> None:
        """The values' clock has stepped back, which must not delay an alarm."""
        for episode in self.episodes.values():
            if episode.due_ms is not None:
                episode.due_ms += step_ms

    def _reach(self, time_ms: int) -> Iterator[Change]:
        """The last value has held until this time."""
        for rule in self.plan.rules if self.episodes else ():
            episode = self.episodes.get(rule.name)
            if episode is not None and (due_ms := episode.due_ms) is not None and due_ms <= time_ms:
                if is_clear := episode.raised_ms is not None:
                    del self.episodes[rule.name]
                else:
                    episode.raised_ms, episode.due_ms = due_ms, None
                yield Change(self._record(rule, episode, is_clear=is_clear), due_ms + self.lag_ms)


def _storable(raw: Raw) -> Raw:
    if isinstance(raw, str):
        return raw[:TEXT_CHARS_MAX].encode(errors="replace").decode()
    return raw if raw is None or abs(raw) < 1e300 else "not a number"
