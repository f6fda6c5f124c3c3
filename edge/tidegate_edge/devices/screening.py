"""Applies the stream settings that act on an event before it is stored. It does no I/O.

They find the event's device and time, filter it by exception, and hold the device to its rate limit. All of this
happens before the event gets its sequence number, so it leaves no gaps, and after local subscribers got the message.
"""

import math
from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from datetime import UTC, tzinfo
from typing import Final, NamedTuple

from tidegate_broker.storage.journal import Row
from tidegate_edge.devices.device_topic import DEVICE_BYTES_MAX, DeviceTopic, name_in
from tidegate_edge.devices.event_time import time_of_field, time_of_properties
from tidegate_edge.devices.exception_filter import ExceptionFilter
from tidegate_edge.devices.exception_rule import ExceptionRule
from tidegate_edge.devices.json_payload import MISSING, field_at, parse
from tidegate_edge.devices.policy_check import PolicyCheck, Use
from tidegate_edge.devices.rate_limit import RateLimiter, RateRule
from tidegate_edge.devices.withheld import Withheld
from tidegate_edge.event_log.event import Event, Incoming
from tidegate_wire.uplink.event import HEADER_CLIENT, HEADER_RESENT, HEADER_WILL, MQTT_HEADERS

MEMORY_BYTES_MAX: Final = 16 * 1024 * 1024
"""The memory for report by exception in all streams. It holds about 26,000 pairs of device and topic."""

_SPARKPLUG_PREFIXES: Final = ("spBv1.0/", "STATE/")
"""Sparkplug B numbers its messages and sends only changes, so readers need every one. Version 2.2 has `STATE/`."""


class IntakePolicy(NamedTuple):
    """One stream's settings. The defaults change nothing."""

    device_topics: tuple[DeviceTopic, ...] = ()
    device_fields: tuple[str, ...] = ()
    time_field: str | None = None
    time_zone: tzinfo = UTC
    exception: ExceptionRule | None = None
    rate: RateRule | None = None
    mqtt_headers: bool = True

    def uses(self) -> list[Use]:
        """The fields and patterns that events are expected to match."""
        rule = self.exception or ExceptionRule({}, 0, 0)
        patterns, compares_all = [one.pattern for one in self.device_topics], rule.ignored is not None
        return [
            *(Use("device_topic", pattern, is_optional=pattern != patterns[-1]) for pattern in patterns),
            *(Use("device_field", path) for path in self.device_fields),
            *([Use("time_field", self.time_field)] if self.time_field else []),
            *(Use("deadband", path, is_optional=compares_all) for path in rule.deadband),
            *(Use("always_pass", path, is_optional=True) for path in rule.always_pass),
            *(Use("compare_all_except", one, is_optional=True) for one in rule.ignored or () if one != self.time_field),
        ]


class Screened(NamedTuple):
    """The result for one group of events."""

    heard: Sequence[Incoming]
    """All events, with their final device and time."""
    passed: Sequence[Incoming]
    """Those that are to be stored, and the held events that are due."""
    clients: Mapping[str, str]
    """The client id of each device whose name came from a topic or a payload."""


class _Group:
    """The events to store, as an `Outlet`."""

    def __init__(self, screening: Screening, limiter: RateLimiter, now_s: float, clock: str) -> None:
        self.now_s = now_s
        self.clock = clock
        self.events: list[Incoming] = []
        self.is_acknowledged = False
        self._counts: Counter[str] = Counter()
        self._screening = screening
        self._limiter = limiter

    def admits(self, event: Event, *, must: bool = False) -> bool:
        rule = self._screening.policies[event.stream].rate
        if rule is None or event.topic.startswith(_SPARKPLUG_PREFIXES):
            return True
        return self._limiter.admits(rule, event.stream, event.device, _size(event), self.now_s, must=must)

    def store(self, event: Event) -> int:
        self.events.append(event)
        self._counts[event.stream] += 1
        return self.next_sequence(event.stream) - 1

    def is_waiting(self, stream: str, sequence: int) -> bool:
        return sequence >= self._screening.backlog(stream).start

    def next_sequence(self, stream: str) -> int:
        return self._screening.backlog(stream).stop + self._counts[stream]


class Screening:
    """Screens the events of all streams that have a policy.

    `backlog(stream)` returns the sequences from the oldest event in the log up to the next one. `rows` are those of the
    table `withheld`. For each group, call `apply`, store what passed together with `changes`, and then call `commit` or
    `roll_back`. Times are from a steady clock.
    """

    def __init__(
        self,
        policies: Mapping[str, IntakePolicy],
        backlog: Callable[[str], range] = lambda _stream: range(1, 1),
        rows: Iterable[Row] = (),
    ) -> None:
        self.policies = {stream: policy for stream, policy in policies.items() if policy != IntakePolicy()}
        self.backlog = backlog
        self.withheld = Withheld(rows)
        uses = {stream: policy.uses() for stream, policy in self.policies.items()}
        self.check = PolicyCheck(uses, self.withheld)
        self.unusable_times: Counter[str] = Counter()
        """By stream, since the edge started."""
        names_devices = any(policy.device_topics or policy.device_fields for policy in policies.values())
        self.added_bytes_max = DEVICE_BYTES_MAX + len(HEADER_CLIENT) + 6 if names_devices else 0
        """How much larger screening can make an event."""
        self._reads_json = {stream for stream, own in uses.items() if _reads_json(self.policies[stream], own)}
        self._lost: dict[str, range] = {}
        self._begin()
        self.is_needed = bool(self.policies or self._overdue)
        """Whether groups have to go through `apply`."""
        self._filtered: Counter[str] = Counter()
        self._filtered_before = {stream: self._filtered_for_good(stream) for stream in self.policies}

    @property
    def filtered(self) -> Counter[str]:
        """By stream, the events that were filtered since the edge started, without held ones. The counts never fall."""
        for stream, before in self._filtered_before.items():
            self._filtered[stream] = max(self._filtered[stream], self._filtered_for_good(stream) - before)
        return self._filtered

    def held_events(self) -> int:
        """Return how many events all streams hold back for `interval_s_min`."""
        return sum(map(self._held_count, {*self._filters, *self._overdue}))

    def next_due_s(self, refusing: Container[str] = ()) -> float:
        """When `apply` may next have something to store without being given any event. It is infinite for never."""
        if self._lost or any(stream not in refusing for stream in self._overdue):
            return -math.inf
        return min((one.next_due_s for name, one in self._filters.items() if name not in refusing), default=math.inf)

    def apply(
        self, events: Sequence[Incoming], now_s: float, *, clock: str = "", refusing: Container[str] = ()
    ) -> Screened:
        """Screen a group. `clock` is the header `edge-clock`. Held events wait while their stream is `refusing`.

        `now_s` stands for the last event's arrival. Intervals and rate limits see the others as they arrived before it.
        """
        last_ms = events[-1].receive_time_ms if events else 0
        first_s = now_s - (last_ms - events[0].receive_time_ms) / 1000 if events else now_s
        group = self._group = _Group(self, self._limiter, first_s, clock)
        group.is_acknowledged = any(any(one.packet_ids) for one in events)
        self._apply_losses()
        for stream in (*self._overdue, *self._filters):
            if stream not in refusing or any(one.stream == stream for one in events):
                self._release_due(stream, group)
        heard: list[Incoming] = []
        clients: dict[str, str] = {}
        for incoming in events:
            group.now_s = now_s - (last_ms - incoming.receive_time_ms) / 1000
            policy = self.policies.get(incoming.stream)
            if policy is None:
                heard.append(incoming)
                group.events.append(incoming)
                continue
            for received in [incoming] if isinstance(incoming, Event) else incoming.one_by_one():
                event = self._screen(policy, received, group)
                heard.append(event)
                if event.device != received.device:
                    clients[event.device] = received.device
        return Screened(heard, group.events, clients)

    @property
    def needs_commit(self) -> bool:
        """Whether the group has to be written. If not, its changes go with a later one."""
        group = self._group
        return bool(group.events) or group.is_acknowledged or self.withheld.needs_commit(group.now_s)

    def changes(self, *, is_last: bool = False) -> list[tuple[Row, Row | None]]:
        """The changes to store with the group. Before a stop, they contain all held events."""
        group = self._group
        is_shared = bool(group.events) or group.is_acknowledged
        self.withheld.save_held(None if is_last else group.now_s, group.next_sequence, is_shared=is_shared)
        return self.withheld.changes()

    def commit(self) -> None:
        """The group and the changes are on disk."""
        self.withheld.commit()
        self._group = _Group(self, self._limiter, self._group.now_s, "")

    def roll_back(self) -> None:
        """Undo the screening of a group that was not stored.

        Its devices will resend it, so later events must not be compared with its values. Events that were held before
        it become due.
        """
        self.withheld.roll_back()
        self.withheld.save_held(None, lambda stream: self.backlog(stream).stop)
        self._begin()

    def note_loss(self, stream: str, lost: range) -> None:
        """The event log has dropped events. `lost` goes from the oldest event that it had to the last dropped one."""
        if stream in self._filters:
            self._lost[stream] = range(self._lost.get(stream, lost).start, lost.stop)

    def prepare_stop(self, may_drop: Callable[[str], bool]) -> None:
        """Make every event due that the core may need. The next start will not know what it was compared with."""
        self._apply_losses()
        for stream, one in self._filters.items():
            one.hold_all(self.backlog(stream) if may_drop(stream) else range(0))

    def flush(self, may_drop: Callable[[str], bool]) -> dict[str, int]:
        """Have the events that the core may need stored before any others of their streams. Return their counts."""
        self.prepare_stop(may_drop)
        self._flushing.update(self._filters)
        return {stream: self._held_count(stream) for stream in (*self._filters, *self._overdue)}

    def oldest_late_ms(self, stream: str) -> int | None:
        """The earliest receive time of the stream's events that are, or may yet be, stored after later events."""
        first = self.backlog(stream).start
        times_ms = self.withheld.late_times_ms(stream, first)
        times_ms += [event.receive_time_ms for _, event in self._overdue.get(stream, ())]
        if stream in self._filters:
            times_ms += self._filters[stream].receive_times_ms(
                self._lost[stream].start if stream in self._lost else first
            )
        return min(times_ms, default=None)

    def _begin(self) -> None:
        rules = {stream: policy.exception for stream, policy in self.policies.items() if policy.exception}
        self._filters = {stream: ExceptionFilter(rule, self.withheld) for stream, rule in rules.items()}
        self._flushing: set[str] = set()
        self._limiter = RateLimiter()
        self._group = _Group(self, self._limiter, 0.0, "")
        self._overdue = self.withheld.saved_events(self._group.next_sequence)
        """The events that were held before the start, or before a group was rolled back."""

    def _filtered_for_good(self, stream: str) -> int:
        return self.withheld.filtered(stream) - self._held_count(stream)

    def _held_count(self, stream: str) -> int:
        held = len(self._filters[stream].held) if stream in self._filters else 0
        return held + len(self._overdue.get(stream, ()))

    def _apply_losses(self) -> None:
        while self._lost:
            stream, lost = self._lost.popitem()
            self._filters[stream].note_loss(lost)

    def _release_due(self, stream: str, group: _Group) -> None:
        for key, event in self._overdue.pop(stream, ()):
            self.withheld.end_hold(stream, key)
            self.withheld.count_released(event, group.store(event), group.is_waiting)
        if stream in self._flushing:
            self._flushing.remove(stream)
            self._filters[stream].release_all(group)
        if stream in self._filters:
            self._filters[stream].release_due(group)

    def _screen(self, policy: IntakePolicy, received: Event, group: _Group) -> Event:
        """Returns the event with its final device and time."""
        stream = received.stream
        document = parse(received.payload) if stream in self._reads_json else MISSING
        if unmatched := self.check.unmatched[stream]:
            matched = [use for use in unmatched if _matches(policy, use, received.topic, document)]
            self.check.note_matches(stream, matched, group.now_s)
        event, is_identified = _with_device(policy, received, document)
        event = self._with_time(policy, event, document, group)
        is_from_broker = any(name in (HEADER_WILL, HEADER_RESENT) for name, _ in event.headers or ())
        if not policy.mqtt_headers:
            event = event._replace(headers=tuple([one for one in event.headers or () if one[0] not in MQTT_HEADERS]))
        if policy.exception is not None:
            # A will or a cleared topic makes the last value obsolete. A resent one must not stand in for a live one.
            is_reading = event.payload and not is_from_broker and not event.topic.startswith(_SPARKPLUG_PREFIXES)
            sample = policy.exception.sample_of(event.payload, document) if is_reading and is_identified else None
            self._filters[stream].offer(event, sample, group)
            while sum([one.size_bytes for one in self._filters.values()]) > MEMORY_BYTES_MAX:
                max(self._filters.values(), key=lambda one: one.size_bytes).forget_oldest(group)
        elif group.admits(event):
            group.store(event)
        else:
            self.withheld.count_over_rate(event)
        return event

    def _with_time(self, policy: IntakePolicy, event: Event, document: object, group: _Group) -> Event:
        time_ms, zone = None, policy.time_zone
        if policy.time_field is not None:
            value = field_at(document, policy.time_field)
            time_ms = time_of_field(value, event.receive_time_ms, zone, is_clock_right=not group.clock)
            self.unusable_times[event.stream] += time_ms is None
        if time_ms is None and event.headers:
            time_ms = time_of_properties(event.headers, event.receive_time_ms, zone)
        if time_ms is None:
            return event
        event = event._replace(event_time_ms=time_ms)
        if not group.clock:
            self.check.note_time(event, group.now_s)
        return event


def _reads_json(policy: IntakePolicy, uses: Iterable[Use]) -> bool:
    return policy.exception is not None or any(use.setting != "device_topic" for use in uses)


def _matches(policy: IntakePolicy, use: Use, topic: str, document: object) -> bool:
    if use.setting == "device_topic":
        return any(one.pattern == use.text and one.device_of(topic) for one in policy.device_topics)
    value = field_at(document, use.text)
    if use.setting == "time_field":
        return time_of_field(value, 0, is_clock_right=False) is not None
    return name_in(value) is not None if use.setting == "device_field" else value is not MISSING


def _with_device(policy: IntakePolicy, event: Event, document: object) -> tuple[Event, bool]:
    """Also returns whether the event can be told from those of other sensors on its topic."""
    if not (policy.device_topics or policy.device_fields):
        return event, True
    from_topic = next(filter(None, (one.device_of(event.topic) for one in policy.device_topics)), None)
    from_fields = [name_in(field_at(document, path)) for path in policy.device_fields]
    device = "/".join(filter(None, (from_topic, *from_fields)))
    if not 0 < len(device.encode()) <= DEVICE_BYTES_MAX:
        return event, not policy.device_fields
    headers = ((HEADER_CLIENT, event.device), *(event.headers or ()))
    return event._replace(device=device, headers=headers), all(from_fields)


def _size(event: Event) -> int:
    return len(event.payload) + len(event.topic) + sum(len(name) + len(text) for name, text in event.headers or ())
