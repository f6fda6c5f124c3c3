"""Finds the time, quality and unit that an object gives its values."""

from __future__ import annotations

from typing import Any

from tidegate.values.collector import Collector, Scope, new, quoted
from tidegate.values.keys import LAYOUTS, Layout, spelling_of
from tidegate.values.scalars import number_of, opc_ua_quality_of, quality_of, unit_of
from tidegate_wire.sparkplug.message import Quality


def timed(found: Collector, members: dict[str, Any], layout: Layout, scope: Scope, *, is_record: bool) -> Scope:
    """Return the scope with the object's own time, or `scope` itself if it has no plausible one."""
    implausible = None
    for key in layout.times if found.uses_own_times else ():
        if (time_ms := found.time_in(members[key])) is not None:
            if found.is_plausible(time_ms, is_record=is_record):
                return new(Scope, (time_ms, True) + scope[2:])  # noqa: RUF005 # it is faster
            if len(key) > 1:  # a large `t` may be anything
                implausible = key
    if implausible is not None and not scope.is_timed:
        found.report_time(quoted(implausible))
    for key in layout.headers:
        if spelling_of(key) in {"header", "meta", "metadata"} and isinstance(header := members[key], dict):
            inner = LAYOUTS[tuple(header)]
            if inner.times and not inner.headers:
                return timed(found, header, inner, scope, is_record=is_record)
    return scope


def rated(found: Collector, members: dict[str, Any], layout: Layout, scope: Scope, *, is_beside_value: bool) -> Scope:
    """Return the scope with the quality that the object states.

    Beside a key such as `value`, a `quality` describes that value. Elsewhere it may be that of the air or of a signal.
    """
    codes = found.mapping.quality_codes if found.mapping else None
    if scope.quality != "good" or (found.mapping is not None and found.mapping.quality is not None):
        return scope
    stated = [
        _value_quality(found, key, raw, codes) if is_beside_value or codes else _quality(key, raw, layout)
        for key in layout.qualities
        if (raw := members[key]) is not None and raw != "" and not isinstance(raw, list)
    ]
    for key in layout.statuses:
        raw = members[key]
        if isinstance(raw, dict):
            stated.append(quality_of(raw) if is_beside_value else None)
        else:
            is_word = is_beside_value and isinstance(raw, str) and number_of(raw) is None
            stated.append(quality_of(raw, codes) if is_word or codes else opc_ua_quality_of(raw))
    for key in layout.properties if is_beside_value else ():
        if isinstance(inner := members[key], dict):
            stated += [_value_quality(found, name, inner[name], codes) for name in LAYOUTS[tuple(inner)].qualities]
    for quality in stated:
        if quality is not None and quality != "good":
            return scope._replace(quality=quality)
    return scope


def _value_quality(found: Collector, key: str, raw: object, codes: str | None) -> Quality | None:
    if isinstance(raw, dict) and "value" in raw:  # a property with its data type
        raw = raw["value"]
    if key.lower().endswith(("valid", "success")):
        return "bad" if number_of(raw) == 0 else None
    # As a quality, 1 is true. As a code, it may be anything.
    quality = None if raw == 1 and raw is not True and key == "qc" and codes is None else quality_of(raw, codes)
    is_code = not isinstance(raw, bool) and number_of(raw) is not None
    if quality is None and is_code:
        found.report("quality", f"The code {str(raw)[:20]} in {quoted(key)} is unknown, so its value is uncertain.")
        return "uncertain"
    if is_code and codes is None and number_of(raw) == 0:
        found.report("quality", f"A 0 in {quoted(key)} means bad in OPC DA and good in OPC UA. It is read as bad.")
    return quality


def _quality(key: str, raw: object, layout: Layout) -> Quality | None:
    if (quality := opc_ua_quality_of(raw)) is not None:
        return quality
    is_word = isinstance(raw, str) and number_of(raw) is None and "qual" in key.lower()
    return quality_of(raw) if is_word and not layout.may_rate_air_or_signal else None


def unit_in(members: dict[str, Any], layout: Layout) -> str | None:
    """Return the unit that an object states."""
    for key in layout.units:
        if unit := unit_of(members[key]):
            return unit
    return None


def with_field_units(members: dict[str, Any], layout: Layout, scope: Scope) -> Scope:
    """Return the scope with the units of keys such as `TempUnit`, and of an object of units by field."""
    if not layout.field_units and not (layout.units and isinstance(members[layout.units[0]], dict)):
        return scope
    units = [(start, unit) for start, key in layout.field_units if (unit := unit_of(members[key]))]
    for key in layout.units:
        if isinstance(by_field := members[key], dict) and unit_of(by_field) is None:
            named = [(spelling_of(name), unit_of(one)) for name, one in by_field.items() if isinstance(name, str)]
            units += [(start, unit) for start, unit in named[:100] if start and unit]
    units.sort(key=lambda one: -len(one[0]))
    return scope._replace(field_units=(*units, *scope.field_units)[:100]) if units else scope
