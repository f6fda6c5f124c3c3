"""Finds the time, quality and unit that an object gives its values."""

import re
from typing import Any, Final

from tidegate_values.payloads.collector import RECORD_SKEW_MS_MAX, Collector, Scope, new, quoted
from tidegate_values.payloads.keys import LAYOUTS, Layout, spelling_of
from tidegate_values.payloads.model import LAG_MS_MIN
from tidegate_values.payloads.scalars import (
    code_of,
    has_opc_ua_form,
    is_opc_ua_name,
    number_of,
    opc_ua_quality_of,
    quality_of,
    time_ms_of,
    unit_of,
)
from tidegate_wire.sparkplug.message import Quality
from tidegate_wire.uplink.device_time import AGE_MS_MAX, SKEW_MS_MAX

_MENU_CHOICE: Final = re.compile(r"[a-z_]{7,}[a-rt-z]", re.IGNORECASE)
"""A long word such as `fahrenheit` or `imperial`. A measurement's unit is a symbol, a short word or a plural."""
_OPC_WORD: Final = re.compile(r"Bad|(?i:bad.|uncertain|stale)")
_VERDICT: Final = re.compile(r"fail(?:ed)?", re.IGNORECASE)


def timed(
    found: Collector,
    members: dict[str, Any],
    layout: Layout,
    scope: Scope,
    name: str = "",
    *,
    is_record: bool,
    is_sample: bool = True,
) -> Scope:
    """Return the scope with the object's own time, or `scope` itself if it has no plausible one.

    Only a sample was measured when it was created. The time of arrival serves a whole payload well, so its own time
    may be less far ahead than a record's. `name` is that of a nested object, or of a record's list.

    A counter, such as a LoRa gateway's microseconds or an uptime, looks like an old Unix time now and then. So a number
    is no time in what a shipped mapping knows to describe the transmission, and a very old one loses to a recent time
    beside it. Inside a payload with a recent time, it may as well date a dead sensor's last reading. Then only a record
    keeps it, unless that is a radio's reception, and the numbers of any other object are withheld.
    """
    implausible, mapping = None, found.mapping
    for key in layout.times if found.uses_own_times else ():
        if (time_ms := time_ms_of(members[key]) if mapping is None else found.time_in(members[key])) is None:
            continue
        lag_ms = found.time_ms - time_ms
        if not (is_sample or key in layout.sure_times or (mapping and (mapping.time_zone or mapping.time_format))):
            if lag_ms >= LAG_MS_MIN and not scope.is_timed and not layout.sure_times:
                found.hint(key, "is not read as the time of the values", "time")
            continue
        if 0 <= lag_ms < LAG_MS_MIN and time_ms >= 0:  # the usual case, without the cost of two calls
            found.has_near_time, found.lag_ms = True, 0
        else:
            is_number = key in layout.plain_times and number_of(members[key]) is not None
            may_count = is_number and lag_ms > AGE_MS_MAX
            if (is_number and name and found.is_one_sensor(name)) or (
                may_count and _has_recent(found, members, layout)
            ):
                continue
            found.note_time(time_ms)
            if not found.is_plausible(time_ms, RECORD_SKEW_MS_MAX if is_record else SKEW_MS_MAX):
                implausible = key if len(key) > 1 else implausible  # a large `t` may be anything
                continue
            is_lone = not is_record or (layout.is_radio and not is_sample)
            is_in_recent = name and scope.is_timed and found.time_ms - scope.time_ms < LAG_MS_MIN
            if may_count and is_lone and is_in_recent and list not in map(type, members.values()):
                doubt = f"{quoted(key)} in {quoted(name)} may be an old time or a counter. Set `time` in a mapping."
                return scope if mapping and mapping.time else scope.withholding("ambiguous", doubt)
        return new(Scope, (time_ms, True) + scope[2:])  # noqa: RUF005 # it is faster
    if not scope.is_timed:
        _note_unused(
            found, name, [] if is_record else [members[key] for key in layout.times + layout.last_seen], implausible
        )
    for key in layout.headers:
        is_header = spelling_of(key) in {"header", "meta", "metadata"} and isinstance(members[key], dict)
        if is_header and (inner := LAYOUTS[tuple(members[key])]).times and not inner.headers:
            return timed(found, members[key], inner, scope, is_record=is_record, is_sample=is_sample)
    return scope


def _note_unused(found: Collector, name: str, times: list[object], implausible: str | None) -> None:
    if implausible is not None:
        found.report_time(quoted(implausible))
    if times and not found.unused_times:
        found.unused_times = name, times


def _has_recent(found: Collector, members: dict[str, Any], layout: Layout) -> bool:
    times_ms = (found.time_in(members[key]) or 0 for key in layout.plain_times)
    return any(-SKEW_MS_MAX <= found.time_ms - one <= AGE_MS_MAX for one in times_ms)


def rated(found: Collector, members: dict[str, Any], layout: Layout, scope: Scope, *, is_beside_value: bool) -> Scope:
    """Return the scope with the quality that the object states.

    Beside a key such as `value`, a `quality` describes that value. Elsewhere it may be that of a workpiece or a signal.
    """
    codes = found.mapping.quality_codes if found.mapping else None
    if (scope.quality != "good" and not scope.rates_only_numbers) or (
        found.mapping is not None and found.mapping.quality is not None
    ):
        return scope
    stated = {
        key: _quality(found, key, members, layout, is_beside_value=is_beside_value)
        if codes is None
        else _value_quality(found, key, raw, codes)
        for key in layout.qualities
        if (raw := members[key]) is not None and raw != "" and not isinstance(raw, list)
    }
    for key in layout.statuses:
        raw = members[key]
        if isinstance(raw, dict):
            stated[key] = quality_of(raw) if is_beside_value else None
        elif codes:
            stated[key] = quality_of(raw, codes)
        elif is_beside_value and isinstance(raw, str) and number_of(raw) is None and code_of(raw) is None:
            stated[key] = _only_hint(found, key) if _VERDICT.fullmatch(raw) else quality_of(raw)
        elif raw.__class__ is not int or not 0 <= raw < 2**30:
            stated[key] = _opc_ua_quality(found, key, raw, is_beside_value=is_beside_value)
    for key in layout.properties if is_beside_value else ():
        if isinstance(inner := members[key], dict):
            names = LAYOUTS[tuple(inner)].qualities
            stated |= {f"{key}.{name}": _value_quality(found, name, inner[name], codes) for name in names}
    for key, quality in stated.items():
        if quality is not None and quality != "good":
            is_standard = spelling_of(key) == "statuscode" or is_opc_ua_name(members.get(key))
            found.guessed_quality = found.guessed_quality if codes or is_standard else key
            return scope._replace(quality=quality, rates_only_numbers=_is_validity(key) and not is_beside_value)
    return scope


def _is_validity(key: str) -> bool:
    return key.lower().endswith("valid")


def _value_quality(found: Collector, key: str, raw: object, codes: str | None) -> Quality | None:
    if isinstance(raw, dict) and "value" in raw:  # a property with its data type
        raw = raw["value"]
    if key.lower().endswith(("valid", "success")):
        return "bad" if number_of(raw) == 0 else None
    # As a quality, 1 is true. As a code, it may be anything.
    quality = None if raw == 1 and raw is not True and key == "qc" and codes is None else quality_of(raw, codes)
    is_code = not isinstance(raw, bool) and (number_of(raw) is not None or code_of(raw) is not None)
    if quality is None and (is_code or (codes and isinstance(raw, str))):
        found.report("quality", f"The code {str(raw)[:20]} in {quoted(key)} is unknown, so its value is uncertain.")
        return "uncertain"
    if quality == "bad" and codes is None and code_of(raw) == 0:
        found.report("quality", f"A 0 in {quoted(key)} means bad in OPC DA and good in OPC UA. It is read as bad.")
    return quality


def _quality(
    found: Collector, key: str, members: dict[str, Any], layout: Layout, *, is_beside_value: bool
) -> Quality | None:
    """Read a key such as `quality` whose codes no mapping declares. A key such as `opc_quality` is not in doubt."""
    if (raw := members[key]) in (192, "Good", "good", "GOOD"):  # the usual case
        return "good"
    is_vague = key.lower() in {"q", "qc", "qual", "quality"}
    if (quality := _opc_ua_quality(found, key, raw, is_beside_value=is_beside_value)) is not None:
        return quality
    if not (is_beside_value or _is_validity(key)):
        is_word = isinstance(raw, str) and number_of(raw) is None and "qual" in key.lower()
        quality = quality_of(raw) if is_word and not layout.may_rate_air_or_signal else None
        is_weak = is_vague and quality not in {None, "good"} and not _OPC_WORD.match(raw)
        return _only_hint(found, key) if is_weak else quality
    is_iobroker = key == "q" and code_of(raw) == 0 and (layout.bare_value == "val" or layout.has_sender)
    if is_iobroker or (is_vague and isinstance(raw, str) and _VERDICT.fullmatch(raw)):
        return _only_hint(found, key)
    if is_vague and raw.__class__ in {int, float} and (quality := quality_of(raw)) != "good":
        is_score = quality is None and 0 < raw <= 100 and (raw % 1 or raw >= 36)  # OPC DA's bad codes end at 35
        if is_score or members is found.point_fields:
            found.report(
                "quality", f"{quoted(key)} is read as a measurement. A mapping's `quality` says whether it is a code."
            )
            return None
    return _value_quality(found, key, raw, None)


def _opc_ua_quality(found: Collector, key: str, raw: object, *, is_beside_value: bool) -> Quality | None:
    """A `status` may be a machine's status word. Then its high bits are flags, and not a severity."""
    quality = opc_ua_quality_of(raw)
    if quality is None or (code := code_of(raw)) is None or "qual" in key.lower() or spelling_of(key) == "statuscode":
        return quality
    has_reason = bool(code & 0x01FF_0000) and not code & 0xFFFF
    is_opc = has_opc_ua_form(code) and (is_beside_value or has_reason or "(" in str(raw))
    return quality if is_opc else _only_hint(found, key)


def _only_hint(found: Collector, key: str) -> Quality:
    found.hint(key, "is not read as a sign of a bad measurement", "quality")
    return "good"


def unit_in(members: dict[str, Any], layout: Layout) -> str | None:
    """Return the unit that an object states."""
    for key in layout.units:
        if unit := unit_of(members[key]):
            return unit
    return None


def with_field_units(found: Collector, members: dict[str, Any], layout: Layout, scope: Scope) -> Scope:
    """Return the scope with the units of keys such as `TempUnit`, and of an object of units by field."""
    if not layout.field_units and not (layout.units and isinstance(members[layout.units[0]], dict)):
        return scope
    units = []
    for start, key in layout.field_units:
        if (unit := unit_of(members[key])) and _MENU_CHOICE.fullmatch(unit):
            if found.mapping is None:
                found.hint(key, "is read as a display setting, and not as a unit", "unit")
        elif unit:
            units.append((start, unit))
    for key in layout.units:
        if isinstance(by_field := members[key], dict) and unit_of(by_field) is None:
            named = [(spelling_of(name), unit_of(one)) for name, one in by_field.items() if isinstance(name, str)]
            units += [(start, unit) for start, unit in named[:100] if start and unit]
    units.sort(key=lambda one: -len(one[0]))
    return scope._replace(field_units=(*units, *scope.field_units)[:100]) if units else scope
