"""Gives values the unit, scale and validity that a mapping declares for their fields."""

from __future__ import annotations

from tidegate.mapping_fields import Meaning
from tidegate.mappings import TopicMapping
from tidegate.values.model import DeviceValue, PayloadValues, Value
from tidegate.values.scalars import NUMBER_END, NUMBER_TINY, number_and_unit_of, number_of

Raw = str | int | float | bool | None


class InvalidValue(Value):
    """A value that a mapping declares to be no reading."""

    device: str | None = None
    reason: str = ""


def meanings_of(found: PayloadValues, mapping: TopicMapping) -> list[Meaning | None]:
    """Return what the mapping declares about each value."""
    find, sources = mapping.meanings.find, (found.source, found.source_fields.id)
    return [find(value.name, sources) for value in found.values]


def apply_meanings(found: PayloadValues, mapping: TopicMapping) -> None:
    """Convert the values of the declared fields. `raw` stays what the device sent."""
    for index, meaning in enumerate(meanings_of(found, mapping)):
        if meaning is not None:
            found.values[index] = _declared(found.values[index], meaning)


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
    if not reason:
        return with_device(Value(name, number, time_ms, quality, raw, unit, metric), value.device)
    invalid = InvalidValue(name, None, time_ms, "bad", raw, unit, metric)
    invalid.device, invalid.reason = value.device, reason
    return invalid


def _text(raw: object) -> str:
    """Return a text, or a word such as `null`, `false` or `nan`. A whole number may be too long to print."""
    return "null" if raw is None else str(raw).strip().lower() if isinstance(raw, str | bool | float) else ""
