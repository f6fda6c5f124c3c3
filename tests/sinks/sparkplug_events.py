"""Builds Sparkplug B events."""

from dataclasses import replace

from tests.sinks.rig import event
from tidegate_wire.sparkplug.codec import encode, read_definitions
from tidegate_wire.sparkplug.message import Context, Metric

CONTEXT = Context(read_definitions(encode([Metric("level", "Int16", 0, alias=1, unit="cm")])))


def data(offset, *metrics, payload=None):
    plain = event(offset, payload or encode(metrics), topic="spBv1.0/g/DDATA/n/tank")
    return replace(plain, sparkplug_context=CONTEXT)
