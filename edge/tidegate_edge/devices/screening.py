"""Applies the stream settings that act on an event before it is stored. It does no I/O.

They find the event's device and time, filter it by exception, and hold the device to its rate limit. All of this
happens before the event gets its sequence number, so it leaves no gaps, and after local subscribers got the message.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from tidegate_edge.devices.device_topic import DEVICE_BYTES_MAX, DeviceTopic
from tidegate_edge.devices.event_time import time_of_field
from tidegate_edge.devices.exception_filter import ExceptionFilter, ExceptionRule, sample_of
from tidegate_edge.devices.json_payload import MISSING, field_at, parse
from tidegate_edge.devices.rate_limit import RateLimiter, RateRule
from tidegate_edge.devices.withheld import Withheld
from tidegate_edge.event_log.event import Event, Incoming
from tidegate_wire.uplink.event import HEADER_CLIENT, HEADER_WILL, MQTT_HEADERS

_SPARKPLUG_PREFIXES: Final = ("spBv1.0/", "STATE/")
"""Sparkplug B numbers its messages and sends only changes, so readers need every one. Version 2.2 has `STATE/`."""


class IntakePolicy(NamedTuple):
    """One stream's settings. The defaults change nothing."""

    device_topic: DeviceTopic | None = None
    time_field: str | None = None
    exception: ExceptionRule | None = None
    rate: RateRule | None = None
    mqtt_headers: bool = True


class Screened(NamedTuple):
    """The result for one group of events."""

    heard: Sequence[Incoming]
    """All events, with their final device and time."""
    passed: Sequence[Incoming]
    """Those that are to be stored."""
    clients: Mapping[str, str]
    """The client id of each device whose name came from a topic."""


class Screening:
    """Screens the events of all streams that have a policy."""

    def __init__(self, policies: Mapping[str, IntakePolicy]) -> None:
        self.policies = {stream: policy for stream, policy in policies.items() if policy != IntakePolicy()}
        self.withheld = Withheld()
        self.filtered: Counter[str] = Counter()
        self.over_rate: Counter[str] = Counter()
        self.unusable_times: Counter[str] = Counter()
        """These three count by stream, since the edge started."""
        has_device_topic = any(policy.device_topic for policy in policies.values())
        self.added_bytes_max = DEVICE_BYTES_MAX + len(HEADER_CLIENT) + 6 if has_device_topic else 0
        """How much larger screening can make an event."""
        self._filter = ExceptionFilter()
        self._limiter = RateLimiter()

    def apply(self, events: Sequence[Incoming], now_s: float, *, is_clock_right: bool = True) -> Screened:
        """Screen a group. `now_s` is from a monotonic clock. If the group is not stored, call `roll_back`."""
        heard: list[Incoming] = []
        passed: list[Incoming] = []
        clients: dict[str, str] = {}
        for incoming in events:
            policy = self.policies.get(incoming.stream)
            if policy is None:
                heard.append(incoming)
                passed.append(incoming)
                continue
            needs_json = policy.time_field or (policy.exception and policy.exception.deadband)
            for received in [incoming] if isinstance(incoming, Event) else incoming.one_by_one():
                document = parse(received.payload) if needs_json else MISSING
                event = self._identify(policy, received, document, is_clock_right=is_clock_right)
                heard.append(event)
                if event.device != received.device:
                    clients[event.device] = received.device
                if event.topic.startswith(_SPARKPLUG_PREFIXES) or self._admits(policy, event, document, now_s):
                    passed.append(event if policy.mqtt_headers else _without_mqtt_headers(event))
        return Screened(heard, passed, clients)

    def roll_back(self) -> None:
        """Undo the screening of a group that was not stored.

        Its devices will resend it, so later events must not be compared with its values.
        """
        self._filter = ExceptionFilter()
        self._limiter = RateLimiter()
        self.withheld.roll_back()

    def _identify(self, policy: IntakePolicy, event: Event, document: object, *, is_clock_right: bool) -> Event:
        if policy.device_topic is not None and (device := policy.device_topic.device_of(event.topic)) is not None:
            event = event._replace(device=device, headers=((HEADER_CLIENT, event.device), *(event.headers or ())))
        if policy.time_field is not None:
            now_ms = event.receive_time_ms if is_clock_right else None
            if (time_ms := time_of_field(field_at(document, policy.time_field), now_ms)) is not None:
                return event._replace(event_time_ms=time_ms)
            self.unusable_times[event.stream] += 1
        return event

    def _admits(self, policy: IntakePolicy, event: Event, document: object, now_s: float) -> bool:
        rule, sample = policy.exception, None
        if rule is not None and (not event.payload or any(name == HEADER_WILL for name, _ in event.headers or ())):
            self._filter.forget(event)  # a will or a cleared topic makes the last value obsolete
        elif rule and (sample := sample_of(rule, event, document, now_s)) and not self._filter.passes(rule, sample):
            self.filtered[event.stream] += 1
            self.withheld.count_filtered(event)
            return False
        if policy.rate and not self._limiter.admits(policy.rate, event.stream, event.device, _size(event), now_s):
            self.over_rate[event.stream] += 1
            self.withheld.count_over_rate(event)
            return False
        if sample is not None:
            self._filter.remember(sample)
        return True


def _size(event: Event) -> int:
    return len(event.payload) + len(event.topic) + sum(len(name) + len(text) for name, text in event.headers or ())


def _without_mqtt_headers(event: Event) -> Event:
    return event._replace(headers=tuple([header for header in event.headers or () if header[0] not in MQTT_HEADERS]))
