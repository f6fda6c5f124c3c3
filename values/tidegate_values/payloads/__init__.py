"""Turns an event into named values, each with its time, unit and quality. The monitor and the sinks get theirs here.

flat                      a shortcut for flat JSON, which gives what the rules give
reading                   chooses the decoder and the rules
unread                    the numbers that gave no value
decoding, line_protocol   bytes become a document
standards                 SenML and Sparkplug B
mapped                    the operator's mapping
documents, tables         the built-in rules for objects and lists
identity, source          which sensor a record, or a whole payload, is from
samples                   whether a varying word names records, or is a state
descriptions              an object's time, unit and quality
clocks                    devices whose time is steadily off
clashes                   the repeated autumn hour, and two numbers for one time
meanings                  the unit, scale and validity that a mapping declares
collector                 limits, and plausible times and numbers
keys, scalars             the usual spellings of keys, and of single fields
"""

from typing import Final

from pydantic_core import from_json

from tidegate_values.event import Event
from tidegate_values.payloads.decoding import NOTHING
from tidegate_values.payloads.flat import read_flat
from tidegate_values.payloads.model import (
    LEVELS_MAX,
    NAME_CHARS_MAX,
    PAYLOAD_BYTES_MAX,
    TEXT_CHARS_MAX,
    VALUES_MAX,
    WHOLE_PAYLOAD,
    PayloadValues,
    Problem,
    Value,
)
from tidegate_values.payloads.reading import SHORT_BYTES_MAX, read_by_rules
from tidegate_values.payloads.unread import Unread, unread_numbers

__all__ = [
    "LEVELS_MAX",
    "NAME_CHARS_MAX",
    "PAYLOAD_BYTES_MAX",
    "TEXT_CHARS_MAX",
    "VALUES_MAX",
    "WHOLE_PAYLOAD",
    "PayloadValues",
    "Problem",
    "Unread",
    "Value",
    "read_values",
    "unread_numbers",
    "values_of",
    "why_withheld",
]

_FLAT_STARTS: Final = frozenset(b"{-0123456789")


def values_of(event: Event, *, values_max: int = VALUES_MAX) -> list[Value]:
    """Return the values in an event's payload, in their order. No payload makes this function raise.

    It reads JSON, CBOR, SenML in either, Sparkplug B, InfluxDB line protocol, and a bare number or short text, by the
    rules in `tidegate manual reference/payloads` and by `event.mappings`. A name can occur more than once.
    `read_values` also tells what was left out, and why.
    """
    return read_values(event, values_max=values_max).values


def why_withheld(event: Event) -> str | None:
    """Return why an event has no values, if its reader could not get a mapping that may apply to it."""
    mappings = event.mappings
    return mappings.why_unknown(event.topic) if mappings is not None and mappings.unknown else None


def read_values(event: Event, *, values_max: int = VALUES_MAX) -> PayloadValues:
    """Return the values as `values_of` does, with the payload's problems and the sensor that it names."""
    if event.mappings is not None and (why := why_withheld(event)):
        withheld = PayloadValues([])
        withheld.problems = (Problem("mapping", f"The event has no values, because {why}."),)
        return withheld
    mapping = event.mapping
    rules = None if mapping is None or mapping.only_names else mapping
    payload, document = event.payload, NOTHING
    found: PayloadValues | None = None
    if rules is None and SHORT_BYTES_MAX < len(payload) <= PAYLOAD_BYTES_MAX and payload[0] in _FLAT_STARTS:
        try:
            document = from_json(payload, allow_inf_nan=False)
        except ValueError:
            pass
        else:
            found = read_flat(event, document, values_max, mapping.time_field if mapping else None)
    found = found or read_by_rules(event, rules, values_max, document)
    found.is_mapped = mapping is not None and not mapping.is_shipped
    return found
