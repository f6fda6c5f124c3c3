"""Reads a payload as a consumer would, and describes the result briefly."""

import json

from tidegate import Event
from tidegate_values.mappings import TopicMapping, TopicMappings
from tidegate_values.payloads import read_values

NOW_S = 1_800_000_000
T0 = NOW_S - 600
ISO_T0 = "2027-01-15T07:50:00Z"


def event_of(payload, *, topic="plant/oven/data", event_s=NOW_S, received_s=NOW_S, **mapping):
    text = payload if isinstance(payload, str | bytes) else json.dumps(payload)
    return Event(
        stream="events",
        partition=0,
        offset=0,
        device="hub",
        event_time_ms=event_s * 1000,
        payload=text.encode() if isinstance(text, str) else text,
        headers=[("topic", topic.encode()), ("received", b"%d" % (received_s * 1000))],
        mappings=TopicMappings([TopicMapping.parse({"topic": "#"} | mapping)]) if mapping else None,
    )


def read(payload, **more):
    return read_values(event_of(payload, **more))


def told(payload, **more):
    """Each number as `DEVICE:NAME=NUMBER UNIT @SECONDS AFTER T0`, and then each problem as `!KIND`."""
    found, words = read(payload, **more), []
    for one in found.values:
        if one.number is not None or one.quality != "good":
            number = one.quality if one.number is None else f"{one.number:.10g}"
            at = "" if one.time_ms == NOW_S * 1000 else f" @{(one.time_ms - T0 * 1000) / 1000:g}"
            device, unit = f"{one.device}:" if one.device else "", f" {one.unit}" if one.unit else ""
            words.append(f"{device}{one.name}={number}{unit}{at}")
    return "; ".join([*words, *(f"!{problem.kind}" for problem in found.problems)])
