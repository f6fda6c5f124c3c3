"""Gives values the unit, scale and validity that a mapping declares for their fields."""

from tidegate_values.mapping_fields import Meaning, Place
from tidegate_values.mappings import TopicMapping
from tidegate_values.payloads.collector import Collector, quoted
from tidegate_values.payloads.model import DeviceValue, Value
from tidegate_values.payloads.scalars import NUMBER_END, NUMBER_TINY, number_and_unit_of, number_of

Raw = str | int | float | bool | None


class DeclaredValue(Value):
    """A value whose field a mapping describes."""

    device: str | None = None
    meaning: Meaning | None = None


class InvalidValue(DeclaredValue):
    """A value that a mapping declares to be no reading."""

    reason: str = ""


def apply_meanings(found: Collector, mapping: TopicMapping) -> None:
    """Convert the values of the declared fields. `raw` stays what the device sent."""
    event, meanings, source = found.event, mapping.meanings, found.source_fields
    site = event.edge
    for index, value in enumerate(found.values):
        sensor = None
        if meanings.has_sensors:
            device = value.device or event.device
            sensor = mapping.sensor_name(site, event.topic, device, source.spellings, value.time_ms)
        if meaning := meanings.find(value.name, tuple.__new__(Place, (source[:2], site, sensor, value.time_ms))):
            found.values[index] = declared = _declared(value, meaning)
            is_counted = meaning.kind == "counter" and declared.number is not None
            if is_counted and meaning.wraps_at is not None and (value.number or 0) > meaning.wraps_at:
                detail = f"The counter {quoted(value.name)} has passed its wraps_at of {meaning.wraps_at}"
                found.report("mapping", f"{detail}, so its rollovers are not recognised.")


def reading_of(raw: Raw, number: float | None) -> Raw:
    """Return what to show of a value: what the device sent, unless a mapping has converted its number."""
    if number is None or raw == number:
        return raw
    sent = number_and_unit_of(raw)[0] if isinstance(raw, str) else number_of(raw)
    return raw if sent == number else number


def with_device(value: Value, device: str | None) -> Value:
    """Return a value with a device, which `_replace` does not copy."""
    if device is None:
        return value
    own = DeviceValue(*value)
    own.device = device
    return own


def _declared(value: Value, meaning: Meaning) -> Value:
    name, number, time_ms, quality, raw, unit, metric = value
    unit, reason = meaning.unit or unit, ""
    if number in meaning.error_numbers or (meaning.error_texts and _text(raw) in meaning.error_texts):
        reason = "It is an error code."
    elif number is not None:
        number = meaning.converted(number)
        if number < meaning.min:
            reason = f"{number:.15g} is below the minimum of {meaning.min}."
        elif number > meaning.max:
            reason = f"{number:.15g} is above the maximum of {meaning.max}."
        elif abs(number) >= NUMBER_END:
            reason = "It is implausibly large after scaling."
        elif abs(number) < NUMBER_TINY:
            number = 0.0
    if reason:
        invalid = InvalidValue(name, None, time_ms, "bad", raw, unit, metric)
        invalid.reason = reason
    declared = invalid if reason else DeclaredValue(name, number, time_ms, quality, raw, unit, metric)
    declared.device, declared.meaning = value.device, meaning
    return declared


def _text(raw: object) -> str:
    """Return a text, or a word such as `null`, `false` or `nan`. A whole number may be too long to print."""
    return "null" if raw is None else str(raw).strip().lower() if isinstance(raw, str | bool | float) else ""
