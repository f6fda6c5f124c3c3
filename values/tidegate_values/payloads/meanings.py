"""Gives values the unit, scale and validity that a mapping declares for their fields."""

from collections import Counter
from functools import lru_cache
from math import isclose

from tidegate_values.mapping_fields import Meaning, Place
from tidegate_values.mappings import TopicMapping
from tidegate_values.payloads.collector import Collector, last_key, quoted
from tidegate_values.payloads.keys import LAYOUTS
from tidegate_values.payloads.model import TEXT_CHARS_MAX, DeviceValue, PayloadValues, Value
from tidegate_values.payloads.scalars import NUMBER_END, NUMBER_TINY, number_and_unit_of, number_of
from tidegate_values.units import UNCHANGED, Conversion, conversion, conversions_to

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
    loose_units = loose_units_of(found) if found.has_loose_unit else {}
    for index, value in enumerate(found.values):
        if value.name in meanings.undeclared:
            continue
        sensor = None
        if meanings.has_sensors:
            device = value.device or event.device
            sensor = mapping.sensor_name(site, event.topic, device, source.spellings, value.time_ms)
        if meaning := meanings.find(value.name, tuple.__new__(Place, (source[:2], site, sensor, value.time_ms))):
            conflict = ""
            if meaning.unit and value.unit and not found.is_default_unit(value.unit):
                meaning, conflict = _in_stated_unit(meaning, value.unit)
            elif loose_units and (loose := loose_units.get(_owner(value))):
                meaning, conflict = _in_loose_unit(meaning, *loose)
            elif value.number in {None, 0, 1} and meaning.kind == "counter":  # a word in place of `7 Wh` has no unit
                meaning = _converting_from(meaning, "")
            conflict = "" if value.number is None else conflict
            found.values[index] = declared = _declared(value, meaning, conflict)
            if conflict:
                found.report("mapping", f"{quoted(value.name)} has no number. {conflict}")
            is_counted = meaning.kind == "counter" and declared.number is not None
            if is_counted and meaning.wraps_at is not None and (value.number or 0) > meaning.wraps_at:
                detail = f"The counter {quoted(value.name)} has passed its wraps_at of {meaning.wraps_at}"
                found.report("mapping", f"{detail}, so its rollovers are not recognised.")


@lru_cache(maxsize=1_000)
def _converting_from(meaning: Meaning, unit: str) -> Meaning:
    """An empty unit says that this value states none, although the field's other values may be converted."""
    return Meaning(meaning.entries, unit)


@lru_cache(maxsize=1_000)
def _in_stated_unit(meaning: Meaning, stated: str) -> tuple[Meaning, str]:
    """Return the meaning for a number whose unit the payload states, and how that contradicts the declared one.

    A scale may be the conversion itself, as 0.001 is from Wh to kWh, and as any is from a sensor's mA to its bar.
    So beside a stated kWh, that 0.001 may be meant for a fleet's other devices, or for a register in thousandths.
    """
    wanted = meaning.from_unit or meaning.unit or ""
    needed, scaling = conversion(stated, wanted), meaning.scaling
    if needed == UNCHANGED and not meaning.from_unit and any(_is_like(scaling, one) for one in conversions_to(wanted)):
        remedy = "If they apply to it too, add from_unit. If not, give it a narrower mapping with without=scale,offset."
        return meaning, f"It is in {stated!r} already, but the mapping's scale and offset seem to convert. {remedy}"
    if needed == UNCHANGED or (needed is None and any(one.scale or one.offset for one in meaning.entries)):
        return meaning, ""
    if needed is None:
        return meaning, f"Its unit {stated!r} can't be converted to {wanted}. If that is the same, add scale=1."
    if _is_like(scaling, needed):
        return meaning, ""
    if meaning.from_unit:
        return meaning, f"Its unit is {stated!r}, but the mapping has from_unit={wanted}."
    has_scale = isclose(scaling.scale, needed.scale, rel_tol=0.01)
    if scaling == UNCHANGED or (needed.offset and not (scaling.offset or has_scale)):  # it converts no temperature
        return _converting_from(meaning, stated), ""
    return meaning, f"The mapping's scale and offset may or may not convert its {stated!r} to {wanted}. Add from_unit."


def _is_like(scaling: Conversion, needed: Conversion) -> bool:
    """Whether a mapping's scale and offset are a conversion, as an operator would round it."""
    if needed.offset:
        return isclose(scaling.offset, needed.offset, abs_tol=0.5)
    return scaling != UNCHANGED and isclose(scaling.scale, needed.scale, rel_tol=0.01)


def _in_loose_unit(meaning: Meaning, unit: str, numbers: int) -> tuple[Meaning, str]:
    """A `unit` beside several numbers does not say which of them it describes, so it converts none."""
    own, conflict = _in_stated_unit(meaning, unit) if conversion(unit, meaning.unit or "") else (meaning, "")
    if own is not meaning and numbers > 1:
        return meaning, f"The unit {unit!r} beside it may be its own. Make that field the mapping's unit, or ignore it."
    return own, conflict


def loose_units_of(found: PayloadValues) -> dict[object, tuple[str, int]]:
    """Return the units that the built-in rules have given to no value, each with the count of numbers beside it."""
    units = [one for one in found.values if isinstance(one.raw, str) and LAYOUTS[(last_key(one.name),)].units]
    numbers = Counter(_owner(one) for one in found.values if one.number is not None)
    return {_owner(one): (str(one.raw)[:TEXT_CHARS_MAX], numbers[_owner(one)]) for one in units}


def _owner(value: Value) -> tuple[object, ...]:
    """What the values of one object have in common."""
    return value.name.removesuffix(last_key(value.name)), value.device, value.time_ms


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


def _declared(value: Value, meaning: Meaning, reason: str) -> Value:
    name, number, time_ms, quality, raw, unit, metric = value
    unit = meaning.unit or unit
    if number in meaning.error_numbers or (meaning.error_texts and _text(raw) in meaning.error_texts):
        reason = "It is an error code."
    elif number is not None and not reason:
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
