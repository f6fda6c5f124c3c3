"""Reads one field as a number, a time, a unit or a quality."""

from __future__ import annotations

import math
import re
from datetime import UTC, datetime, tzinfo
from typing import Final

from tidegate.values.keys import spelling_of
from tidegate.values.model import TEXT_CHARS_MAX
from tidegate_wire.sparkplug.message import Quality

NUMBER_END: Final = 1e38
"""Nothing is measured beyond this. Devices send the largest float as an error code, and it overflows sums in SQL."""
NUMBER_TINY: Final = 1e-100
"""A smaller number is read as 0, because PostgreSQL raises an error when a product underflows."""

_STATES: Final = {
    **dict.fromkeys(("true", "on", "yes", "open", "online"), 1.0),
    **dict.fromkeys(("false", "off", "no", "closed", "offline"), 0.0),
}
NUMBER_START: Final = rf"\s*+(?:[-+]?[0-9.]++(?![-:])|(?i:{'|'.join(_STATES)})\s*+\Z)"
"""A pattern that every text with a number matches, and that a date and most words don't."""
_DECIMAL: Final = re.compile(r"[-+]?(?:[0-9]++\.?[0-9]*+|\.[0-9]++)(?:[eE][-+]?[0-9]++)?")
_HEXADECIMAL_ID: Final = re.compile(r"[0-9]{3,}+[eE][0-9]++|[0-9]++[eE][0-9]{3,}+")
"""Such as 041652817E12, which is not a number with an exponent."""
_WITH_UNIT: Final = re.compile(rf"({_DECIMAL.pattern})(?: (?![AaPp][Mm]$)|(?=[°%]))((?:[°%]|[^\W\d_])[^\s,;:=]{{0,9}})")

_UNIX_S_MIN: Final = 900_000_000
"""A smaller number is an uptime, an offset or a measurement, and not a Unix time."""
_ISO_START: Final = re.compile(r"[0-9]{4}-?[0-9]{2}-?[0-9]{2}[T ][0-9]{2}:?[0-9]{2}")
_DOT_NET_TIME: Final = re.compile(r"/Date\(([0-9]{1,15})(?:[-+][0-9]{4})?\)/")
_SECONDS: Final = frozenset({"seconds", "timeinseconds", "sec", "secs", "tvsec"})
_NANOSECONDS: Final = frozenset({"nanos", "offsetinnanos", "nanoseconds", "nanosec", "nsec", "nsecs", "tvnsec"})

_OPC_UA_NAME: Final = re.compile(r"(?:Status)?(Good|Bad|Uncertain)[_ ]?[A-Z][A-Za-z_]+")
_OPC_UA_CODE: Final = re.compile(r"(?:^|\()0x([0-9A-Fa-f]{1,8})\)?$")
_QUALITY_STARTS: Final[dict[str, Quality]] = {
    **dict.fromkeys(("good", "ok", "valid", "success", "true"), "good"),
    **dict.fromkeys(("uncertain", "questionable", "doubtful", "suspect"), "uncertain"),
    **dict.fromkeys(("bad", "invalid", "err", "fail", "fault", "false", "timeout", "notconnected"), "bad"),
    "stale": "stale",
}
_QUALITY_CODES: Final[dict[int, Quality]] = {
    **dict.fromkeys(range(0, 36, 4), "bad"),
    **dict.fromkeys((*range(64, 72), *range(80, 92)), "uncertain"),
    **dict.fromkeys((1, *range(192, 220)), "good"),
    500: "stale",
}
"""OPC DA's codes that devices really use, Sparkplug's 500, and 1 for true."""
_SEVERITIES: Final[tuple[Quality, ...]] = ("good", "uncertain", "bad", "bad")
"""By the two highest bits of an OPC UA status code."""


def number_of(raw: object) -> float | None:
    """Return the finite number that a field stands for."""
    if isinstance(raw, str):
        raw = raw.strip() if len(raw) <= TEXT_CHARS_MAX else ""
        if not _DECIMAL.fullmatch(raw):
            return _STATES.get(raw.lower())
        if _HEXADECIMAL_ID.fullmatch(raw):
            return None
    elif not isinstance(raw, (int, float)):
        return None
    try:
        number = float(raw)
    except OverflowError:
        return None
    return number if math.isfinite(number) else None


def number_and_unit_of(text: str) -> tuple[float | None, str | None]:
    """Read a short text, which may also be a number with its unit: `21.5 °C`."""
    if (number := number_of(text)) is not None or not (found := _WITH_UNIT.fullmatch(text)):
        return number, None
    return number_of(found[1]), unit_of(found[2])


def unit_of(raw: object) -> str | None:
    """Return a unit that is given as a text, or as an object with its symbol."""
    if isinstance(raw, dict):
        named = {spelling_of(key): one for key, one in raw.items() if isinstance(key, str)}
        raw = next((named[key] for key in ("symbol", "displayname", "name", "text") if key in named), None)
    return raw[:TEXT_CHARS_MAX].replace("\0", "\\x00") or None if isinstance(raw, str) else None


def time_ms_of(raw: object, zone: tzinfo | None = None, pattern: str | None = None) -> int | None:
    """Return the Unix time in a field, however implausible. A local time without `zone` gives None."""
    if isinstance(raw, str):
        return _text_time_ms(raw, zone, pattern) if len(raw) <= TEXT_CHARS_MAX else None
    if isinstance(raw, (int, float)):
        if not _UNIX_S_MIN <= raw < 1e22:
            return None
        return round(raw * 1000) if raw < 1e11 else int(raw) // (1 if raw < 1e14 else 1000 if raw < 1e17 else 10**6)
    if isinstance(raw, datetime):  # from CBOR
        return _datetime_ms(raw, zone)
    if isinstance(raw, dict) and len(raw) <= 2:
        parts = {spelling_of(key): number_of(one) or 0 for key, one in raw.items() if isinstance(key, str)}
        seconds = sum(parts[key] for key in _SECONDS & parts.keys())
        return time_ms_of(seconds + sum(parts[key] for key in _NANOSECONDS & parts.keys()) / 1e9)
    return None


def is_local_time(raw: object) -> bool:
    """Whether a field is a date and time without a zone."""
    return isinstance(raw, str) and time_ms_of(raw) is None and time_ms_of(raw, UTC) is not None


def _text_time_ms(text: str, zone: tzinfo | None, pattern: str | None) -> int | None:
    try:
        if pattern is not None:
            return _datetime_ms(datetime.strptime(text, pattern), zone)  # noqa: DTZ007 # the zone is added there
        if _ISO_START.match(text):
            if " " in text:
                text = text.replace(" UTC", "Z").replace(" +", "+").replace(" -", "-")
            time = datetime.fromisoformat(text)
            return round(time.timestamp() * 1000) if time.tzinfo else _datetime_ms(time, zone)
    except (ValueError, re.error):
        return None
    if found := _DOT_NET_TIME.fullmatch(text):
        return int(found[1])
    return time_ms_of(int(text) if text.isdecimal() else number_of(text))


def _datetime_ms(time: datetime, zone: tzinfo | None) -> int | None:
    if time.tzinfo is None and zone is None:
        return None
    return round((time if time.tzinfo else time.replace(tzinfo=zone)).timestamp() * 1000)


def quality_of(raw: object, codes: str | None = None) -> Quality | None:
    """Return the quality that a word, a boolean or a code stands for, or None if it is unknown."""
    if isinstance(raw, bool):
        return "good" if raw else "bad"
    if isinstance(raw, dict):  # OPC UA's StatusCode
        code = raw.get("Code", raw.get("code", raw.get("value")))
        code = raw.get("Symbol", raw.get("name", None if raw else 0)) if code is None else code
        return None if isinstance(code, dict) else quality_of(code, codes or "opc-ua")
    if (opc_ua := opc_ua_quality_of(raw)) is not None:
        return opc_ua
    if isinstance(raw, str) and not _DECIMAL.fullmatch(raw[:TEXT_CHARS_MAX]):
        word = spelling_of(raw[:24]).removeprefix("status")
        return next((quality for start, quality in _QUALITY_STARTS.items() if word.startswith(start)), None)
    code = number_of(raw)
    return None if code is None or code % 1 or not 0 <= code < 2**30 else _coded_quality(int(code), codes)


def _coded_quality(code: int, codes: str | None) -> Quality | None:
    match codes:
        case "opc-ua":
            return "good"
        case "opc-da":
            return "good" if code & 192 == 192 else "uncertain" if code & 192 == 64 else "bad"
    return _QUALITY_CODES.get(code)


def opc_ua_quality_of(raw: object) -> Quality | None:
    """Return the quality if a field can be nothing but an OPC UA status, such as `BadSensorFailure` or 0x808C0000."""
    if isinstance(raw, str):
        if len(raw) < 3:
            return None
        if code := _OPC_UA_CODE.search(raw[-16:]):
            return _SEVERITIES[int(code[1], 16) >> 30]
        name = _OPC_UA_NAME.fullmatch(raw[:TEXT_CHARS_MAX])
        return _QUALITY_STARTS[name[1].lower()] if name else None
    if isinstance(raw, int) and (2**30 <= raw < 2**32 or -(2**31) <= raw < -(2**30)):
        return _SEVERITIES[raw >> 30 & 3]
    return None
