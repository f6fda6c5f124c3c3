"""Converts the `topic` lines of mosquitto's bridges into the edge's `forward` setting."""

import re
from collections.abc import Sequence
from typing import Any

from tidegate_edge.mosquitto_import.conf_file import Line
from tidegate_edge.mosquitto_import.report import Report
from tidegate_wire.mqtt.errors import MqttError
from tidegate_wire.mqtt.topics import check_topic_filter


def convert_bridges(lines: Sequence[Line], report: Report) -> dict[str, Any]:
    """The edge forwards what the bridges sent out. Without any bridge it forwards every topic."""
    if not any(line.name in ("connection", "topic") for line in lines):
        report.add("note", "", "there is no bridge, so the edge forwards every topic; see forward and local")
        return {}
    forward = [topic for line in lines if line.name == "topic" and (topic := _forwarded(line, report)) is not None]
    if not forward:
        report.add("warning", "", "no bridge sent a topic out, so the edge forwards nothing; set forward")
    return {"forward": list(dict.fromkeys(forward))}


def _forwarded(line: Line, report: Report) -> str | None:
    """The local filter of `topic PATTERN [DIRECTION [QOS [LOCAL_PREFIX REMOTE_PREFIX]]]`, if it is sent out."""
    first, *others = re.findall(r'"[^"]*"|\S+', line.text())
    comment = next((place for place, word in enumerate(others) if word.startswith("#")), len(others))
    words: list[str] = [word.strip('"') for word in (first, *others[:comment])]
    words += ["", "out", "0", "", ""][len(words) :]
    pattern, direction, _, local_prefix, remote_prefix = words[:5]
    direction, topic_filter = direction.lower(), local_prefix + pattern
    if direction not in ("out", "in", "both"):
        raise line.error("out, in or both")
    if direction != "out":
        text = "the uplink does not import topics; send commands, or let the other broker bridge to the edge"
        report.add("warning", line, text)
    if direction == "in":
        return None
    try:
        check_topic_filter(topic_filter)
    except MqttError as error:
        raise line.error("a topic filter") from error
    if topic_filter.startswith(("$", "tidegate/")):
        report.add("warning", line, "an edge never forwards topics that begin with $ or tidegate/")
        return None
    if local_prefix != remote_prefix:
        report.add("warning", line, "the prefix is not changed: an event keeps its topic, and a header names its edge")
    return topic_filter
