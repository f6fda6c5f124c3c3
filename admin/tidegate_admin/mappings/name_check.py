"""Checks a sensor's new name against the recent events of its topic, because a mistyped id names nothing."""

import shlex
from collections.abc import Iterable
from typing import Final

from tidegate_admin.mappings.preview import sent_values
from tidegate_admin.mappings.search import Recent
from tidegate_admin.units import listing
from tidegate_values.mappings import NamedSensor, TopicMappings
from tidegate_values.sensors.sender import device_of

_SHOWN_MAX: Final = 8


def name_misfit(recent: Recent, mappings: TopicMappings, sensor: NamedSensor) -> str:
    """Return a warning if the name fits no sensor, or several."""
    if recent.failure:
        return f"the name was not checked against recent events: {recent.failure}"
    if not recent.events:
        where = f"{sensor.topic!r} at {sensor.site} in {recent.searched}"
        return f"no recent event fits, so check --site and --topic: no topic matches {where}"
    mapping = mappings.find(recent.events[0].topic)
    assert mapping is not None, "a mapping has the name"
    seen = dict.fromkeys(sender for event in reversed(recent.events) for sender, _ in sent_values(event, mappings))
    if not seen:
        return "the recent events of this topic have no values; `tidegate mapping try --topic TOPIC` shows why"
    of_source = [one.declared_by(mapping) for one in seen if sensor.source in (None, one.source, one.source_id)]
    if not of_source:
        sources = _listed(one.source for one in seen) or "none"
        return f"no recent event fits --source; the topic's recent sources are: {sources}"
    newest, devices = of_source[0], _listed(one.device for one in of_source)
    fitting = [one for one in of_source if sensor.device in (None, one.device)]
    advice = "" if mapping.device else ". If the client changes its id, name the sensor without --device"
    if not fitting:
        return f"no recent event fits --device; the recent devices are: {devices}{advice}"
    if advice and sensor.device is not None:
        if sensor.device != newest.device and fitting[0].parts[0] == newest.parts[0]:
            return f"the newest event is from another client, {_listed([newest.device])}{advice}"
        if not mapping.per_client and device_of(sensor.device) != sensor.device:
            return "the client draws a new id whenever it starts, so name the sensor without --device"
    if len(ids := {one.source_id for one in fitting} - {""}) > 1:
        return f"the name fits several sensors; unname it, and choose one with --source: {_listed(sorted(ids))}"
    if len({one.parts[0] for one in fitting}) > 1:
        return f"the name fits several devices; unless they are one sensor, it needs --device: {devices}"
    return ""


def _listed(texts: Iterable[str]) -> str:
    unique = dict.fromkeys(filter(None, texts))
    return listing([shlex.quote(text if text.isprintable() else ascii(text)) for text in unique], _SHOWN_MAX, " ")
