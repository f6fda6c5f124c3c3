"""Reads one field as a number, a time, a unit or a quality."""

import math
import re
from datetime import UTC, datetime, tzinfo
from typing import Final

from tidegate_values.payloads.keys import spelling_of
from tidegate_values.payloads.model import TEXT_CHARS_MAX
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
_DECIMAL_COMMA: Final = re.compile(r"[-+]?(?:[1-9][0-9]{0,2}(?:\.[0-9]{3})++|[0-9]++),[0-9]++(?:[eE][-+]?[0-9]++)?")
MAYBE_THOUSANDS: Final = re.compile(r"\s*+[-+]?[1-9][0-9]{0,2},[0-9]{3}(?![0-9eE])")
"""The start of a text such as 1,234, whose comma may as well separate thousands."""
_WITH_UNIT: Final = re.compile(
    rf"({_DECIMAL_COMMA.pattern}|{_DECIMAL.pattern})(?: (?![AaPp][Mm]$)|(?=[°%]))((?:[°%]|[^\W\d_])[^\s,;:=]{{0,9}})"
)

_UNIX_S_MIN: Final = 900_000_000
"""A smaller number is an uptime, an offset or a measurement, and not a Unix time."""
_ISO_START: Final = re.compile(r"[0-9]{4}-?[0-9]{2}-?[0-9]{2}[T ][0-9]{2}:?[0-9]{2}")
_DOT_NET_TIME: Final = re.compile(r"/Date\(([0-9]{1,15})(?:[-+][0-9]{4})?\)/")
_SECONDS: Final = frozenset({"seconds", "timeinseconds", "sec", "secs", "tvsec"})
_NANOSECONDS: Final = frozenset({"nanos", "offsetinnanos", "nanoseconds", "nanosec", "nsec", "nsecs", "tvnsec"})

_OPC_UA_NAME: Final = re.compile(r"(?:Status)?(Good|Bad|Uncertain)[_ ]?[A-Z][A-Za-z_]+")
_HEXADECIMAL_CODE: Final = re.compile(
    r"(?:.*\()?(?:0x|16#|#|&h|\$)([0-9a-f]{1,8})\)?|([0-9a-f]{1,8})h|([48][01][0-9a-f]{2}0[04-7][0-9a-f]{2})",
    re.IGNORECASE,
)
"""A code with a prefix, with a suffix, or in the eight digits of OPC UA. A description may stand before it."""
_BARE_CODE: Final = re.compile(r"(?=.*[0-9])[0-9a-f]{2,8}", re.IGNORECASE)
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
    """Read a short text, which may also have a decimal comma or a unit: `21,5 °C`."""
    if (number := number_of(text)) is not None:
        return number, None
    unit = None
    if found := _WITH_UNIT.fullmatch(text):
        text, unit = found[1], unit_of(found[2])
    if "," in text and _DECIMAL_COMMA.fullmatch(text.strip()):
        return number_of(text.replace(".", "").replace(",", ".")), unit
    return number_of(text) if found else None, unit


def unit_of(raw: object) -> str | None:
    """Return a unit that is given as a text, or as an object with its symbol."""
    if isinstance(raw, dict):
        named = {spelling_of(key): one for key, one in raw.items() if isinstance(key, str)}
        raw = next((named[key] for key in ("symbol", "displayname", "name", "text") if key in named), None)
    return raw[:TEXT_CHARS_MAX].replace("\0", "\\x00") or None if isinstance(raw, str) else None


def time_ms_of(raw: object, zone: tzinfo | None = None, pattern: str | None = None, latest_ms: int = 0) -> int | None:
    """Return the Unix time in a field, however implausible. A local time without `zone` gives None.

    A local time that occurs twice in autumn is the second one, unless that is after `latest_ms`.
    """
    if isinstance(raw, str):
        return _text_time_ms(raw, zone, pattern, latest_ms) if len(raw) <= TEXT_CHARS_MAX else None
    if isinstance(raw, (int, float)):
        if not _UNIX_S_MIN <= raw < 1e22:
            return None
        return round(raw * 1000) if raw < 1e11 else int(raw) // (1 if raw < 1e14 else 1000 if raw < 1e17 else 10**6)
    if isinstance(raw, datetime):  # from CBOR
        return _datetime_ms(raw, zone, latest_ms)
    if isinstance(raw, dict) and len(raw) <= 2:
        parts = {spelling_of(key): number_of(one) or 0 for key, one in raw.items() if isinstance(key, str)}
        seconds = sum(parts[key] for key in _SECONDS & parts.keys())
        return time_ms_of(seconds + sum(parts[key] for key in _NANOSECONDS & parts.keys()) / 1e9)
    return None


def is_local_time(raw: object) -> bool:
    """Whether a field is a date and time without a zone."""
    return isinstance(raw, str) and time_ms_of(raw) is None and time_ms_of(raw, UTC) is not None


def _text_time_ms(text: str, zone: tzinfo | None, pattern: str | None, latest_ms: int) -> int | None:
    try:
        if pattern is not None:
            return _datetime_ms(datetime.strptime(text, pattern), zone, latest_ms)  # noqa: DTZ007 # it adds the zone
        if _ISO_START.match(text):
            if " " in text:
                text = text.replace(" UTC", "Z").replace(" +", "+").replace(" -", "-")
            time = datetime.fromisoformat(text)
            return round(time.timestamp() * 1000) if time.tzinfo else _datetime_ms(time, zone, latest_ms)
    except ValueError, re.error:
        return None
    if found := _DOT_NET_TIME.fullmatch(text):
        return int(found[1])
    return time_ms_of(int(text) if text.isdecimal() else number_of(text))


def _datetime_ms(time: datetime, zone: tzinfo | None, latest_ms: int) -> int | None:
    if time.tzinfo is not None:
        return round(time.timestamp() * 1000)
    if zone is None:
        return None
    first_ms, second_ms = (round(time.replace(tzinfo=zone, fold=fold).timestamp() * 1000) for fold in (0, 1))
    return second_ms if first_ms < second_ms <= latest_ms else first_ms


def quality_of(raw: object, codes: str | None = None) -> Quality | None:
    """Return the quality that a word, a boolean or a code stands for, or None if it is unknown."""
    if isinstance(raw, bool):
        return "good" if raw else "bad"
    if isinstance(raw, dict):  # OPC UA's StatusCode
        code = raw.get("Code", raw.get("code", raw.get("value")))
        code = raw.get("Symbol", raw.get("name", None if raw else 0)) if code is None else code
        return None if isinstance(code, dict) else quality_of(code, codes or "opc-ua")
    code = code_of(raw, is_declared=codes is not None)
    if isinstance(raw, str) and (code is None or (code < 2**30 and "(" in raw)):
        word = spelling_of(raw[:32]).removeprefix("statuscode").removeprefix("status").removeprefix("opcquality")
        named = next((quality for start, quality in _QUALITY_STARTS.items() if word.startswith(start)), None)
        if named or code is None:
            return named
    if code == 0 and isinstance(raw, str) and len(raw) >= 8:  # only OPC UA has that many digits, or a description
        codes = codes or "opc-ua"
    return None if code is None else _coded_quality(code, codes)


def code_of(raw: object, *, is_declared: bool = False) -> int | None:
    """Return a status code of up to 32 bits, which may be signed, a text or hexadecimal."""
    if isinstance(raw, str):
        if raw.isalpha():
            return None
        raw = raw.strip()[-TEXT_CHARS_MAX:]
        if found := _HEXADECIMAL_CODE.fullmatch(raw):
            return int(found[1] or found[2] or found[3], 16)
        if not _DECIMAL.fullmatch(raw):
            return int(raw, 16) if is_declared and _BARE_CODE.fullmatch(raw) else None
    if isinstance(raw, bool) or (number := number_of(raw)) is None or number % 1:
        return None
    return int(number) % 2**32 if 0 <= number < 2**32 or -(2**31) <= number < -(2**30) else None


def _coded_quality(code: int, codes: str | None) -> Quality | None:
    if code >= 2**30 or (codes is None and code >> 16 and has_opc_ua_form(code)):
        return _SEVERITIES[code >> 30]
    match codes:
        case "opc-ua":
            return "good"
        case "opc-da":
            return "good" if code & 192 == 192 else "uncertain" if code & 192 == 64 else "bad"
    return _QUALITY_CODES.get(code)


def has_opc_ua_form(code: int) -> bool:
    """Whether the bits are clear that OPC UA leaves unused. In a machine's status word, any bit may be set."""
    return code < 0xC000_0000 and not code & 0x3E00_3800 and bool(code & 0x400 or not code & 0x3FF)


def is_opc_ua_name(raw: object) -> bool:
    """Whether a field is the name of an OPC UA status with its reason, such as `BadSensorFailure`."""
    return isinstance(raw, str) and _OPC_UA_NAME.fullmatch(raw[:TEXT_CHARS_MAX]) is not None


def opc_ua_quality_of(raw: object) -> Quality | None:
    """Return the quality if a field looks like an OPC UA status, such as `BadSensorFailure` or 0x808C0000."""
    if isinstance(raw, str) and (len(raw) < 3 or (raw.islower() and raw.isalpha())):  # the usual `status`
        return None
    if (code := code_of(raw)) is not None:
        return _SEVERITIES[code >> 30] if code >= 2**30 else None
    name = _OPC_UA_NAME.fullmatch(raw[:TEXT_CHARS_MAX]) if isinstance(raw, str) else None
    return _QUALITY_STARTS[name[1].lower()] if name else None
