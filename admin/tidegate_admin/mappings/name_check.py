"""Checks a sensor's new name against the recent events of its topic, because a mistyped id names nothing."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

from tidegate.event import Event
from tidegate.mappings import NamedSensor, TopicMapping, TopicMappings
from tidegate.values import read_values
from tidegate_admin.mappings.changes import MappingRegistry
from tidegate_admin.mappings.preview import latest_events
from tidegate_admin.notices import Notice
from tidegate_wire.errors import RefusedError, UnreachableError

_EVENTS_MAX: Final = 1_000
_SHOWN_MAX: Final = 8


async def check_name(registry: MappingRegistry, mapping: TopicMapping, sensor: NamedSensor) -> None:
    """Add a warning to the registry's notices if the name fits no sensor, or several."""
    try:
        events = await latest_events(
            registry.admin,
            registry.core,
            registry.login,
            topic_filter=sensor.topic or mapping.topic,
            streams=(),
            count=_EVENTS_MAX,
            site=sensor.site,
        )
    except RefusedError as error:
        warning = f"no recent event fits, so check --site and --topic: {error}"
    except UnreachableError as error:
        warning = f"the name was not checked against recent events: {error}"
    else:
        warning = _misfit(events, mapping, sensor)
    registry.notices += [Notice("warning", warning)] if warning else []


def _misfit(events: Sequence[Event], mapping: TopicMapping, sensor: NamedSensor) -> str:
    mappings = TopicMappings([mapping])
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
    advice = "" if mapping.device else ". If the client changes its id, name the sensor without --device"
    if not fitting:
        return f"no recent event fits --device; the recent devices are: {_listed(devices)}{advice}"
    if advice and not mapping.per_client and sensor.device not in (None, devices[0]):
        return f"the newest event is from another client, {_listed(devices[:1])}{advice}"
    if len(ids := {source.id for _, _, source in fitting} - {""}) > 1:
        return f"the name fits several sensors; unname it, and choose one with --source: {_listed(sorted(ids))}"
    if sensor.device is None and len(set(devices)) > 1 and (mapping.device or mapping.per_client is not False):
        return f"the name fits several devices; unless they are one sensor, it needs --device: {_listed(devices)}"
    return ""


def _listed(texts: Iterable[str]) -> str:
    unique = list(dict.fromkeys(filter(None, texts)))
    more = f" and {len(unique) - _SHOWN_MAX:,} more" if len(unique) > _SHOWN_MAX else ""
    return shlex.join(text if text.isprintable() else ascii(text) for text in unique[:_SHOWN_MAX]) + more
