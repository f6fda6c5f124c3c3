"""Checks a sensor's new name against the recent events of its topic, because a mistyped id names nothing."""

import shlex
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

from tidegate_admin.mappings.preview import Recent
from tidegate_values.event import Event
from tidegate_values.mappings import NamedSensor, TopicMappings
from tidegate_values.payloads import read_values
from tidegate_values.sensors.sender import device_of

_SHOWN_MAX: Final = 8


def name_misfit(recent: Recent | str, mappings: TopicMappings, sensor: NamedSensor) -> str:
    """Return a warning if the name fits no sensor, or several. `recent` is a text if the search has failed."""
    if isinstance(recent, str):
        return f"the name was not checked against recent events: {recent}"
    if not recent.events:
        where = f"{sensor.topic!r} at {sensor.site} in {recent.searched}"
        return f"no recent event fits, so check --site and --topic: no topic matches {where}"
    return _misfit(recent.events, mappings, sensor)


def count_devices(client_ids: Iterable[str], *, per_client: bool | None) -> int:
    """Return how many devices the client ids of one topic are."""
    return 1 if per_client is False else len(set(client_ids if per_client else map(device_of, client_ids)))


def _misfit(events: Sequence[Event], mappings: TopicMappings, sensor: NamedSensor) -> str:
    mapping = mappings.find(events[0].topic)
    has_device, per_client = (bool(mapping.device), mapping.per_client) if mapping else (False, None)
    read = [(event, read_values(replace(event, mappings=mappings))) for event in reversed(events)]
    seen = dict.fromkeys(
        (value.device, event.device, found.source_fields) for event, found in read for value in found.values
    )
    if not seen:
        return "the recent events of this topic have no values; `tidegate mapping try --topic TOPIC` shows why"
    of_source = [one for one in seen if sensor.source in (None, one[2].text, one[2].id)]
    if not of_source:
        sources = _listed(source.text for _, _, source in seen) or "none"
        return f"no recent event fits --source; the topic's recent sources are: {sources}"
    devices = [mapped or client for mapped, client, _ in of_source]
    fitting = [one for one, device in zip(of_source, devices, strict=True) if sensor.device in (None, device)]
    advice = "" if has_device else ". If the client changes its id, name the sensor without --device"
    if not fitting:
        return f"no recent event fits --device; the recent devices are: {_listed(devices)}{advice}"
    if advice and sensor.device is not None:
        if sensor.device != devices[0] and count_devices((sensor.device, devices[0]), per_client=per_client) == 1:
            return f"the newest event is from another client, {_listed(devices[:1])}{advice}"
        if not per_client and device_of(sensor.device) != sensor.device:
            return "the client draws a new id whenever it starts, so name the sensor without --device"
    if len(ids := {source.id for _, _, source in fitting} - {""}) > 1:
        return f"the name fits several sensors; unname it, and choose one with --source: {_listed(sorted(ids))}"
    if sensor.device is None and count_devices(devices, per_client=has_device or per_client) > 1:
        return f"the name fits several devices; unless they are one sensor, it needs --device: {_listed(devices)}"
    return ""


def _listed(texts: Iterable[str]) -> str:
    unique = list(dict.fromkeys(filter(None, texts)))
    more = f" and {len(unique) - _SHOWN_MAX:,} more" if len(unique) > _SHOWN_MAX else ""
    return shlex.join(text if text.isprintable() else ascii(text) for text in unique[:_SHOWN_MAX]) + more
