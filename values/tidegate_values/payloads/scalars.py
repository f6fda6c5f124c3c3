"""Reads one field as a number, a time, a unit or a quality."""

import math
import re
from datetime import UTC, datetime, tzinfo
from typing import Final

from tidegate_values.payloads.keys import spelling_of
from tidegate_values.payloads.model import TEXT_CHARS_MAX
from tidegate_values.units import is_unit
from tidegate_wire.sparkplug.message import Quality

NUMBER_END: Final = 1e38
"""Nothing is measured beyond this. Devices send the largest float as an error code, and it overflows sums in SQL."""
NUMBER_TINY: Final = 1e-100
"""A smaller number is read as 0, because PostgreSQL raises an error when a product underflows."""

_STATES: Final = {
    **dict.fromkeys(("true", "on", "yes", "open", "online"), 1.0),
    **dict.fromkeys(("false", "off", "no", "closed", "offline"), 0.0),
}
_SIGNS: Final = r"-+\u2212\u2013\uff0d"
_SIGN: Final = f"[{_SIGNS}]"
_TO_ASCII: Final = str.maketrans("\u2212\u2013\uff0d\uff0e０１２３４５６７８９", "---.0123456789")  # noqa: RUF001
NOT_FINITE: Final = re.compile(r"\s*+[-+]?(?:nan|NaN|NAN|inf|Inf|Infinity)\s*+\Z")
"""How firmware prints such a float. INF is more often a log level."""
NUMBER_START: Final = rf"\s*+(?:[{_SIGNS}(<>=\s]*+[\d.\uff0e]++(?!:|-\S)|(?i:{'|'.join(_STATES)})\s*+\Z)"
"""A pattern that matches every text that is or looks like a number, and neither a date nor most words."""
_DECIMAL: Final = re.compile(r"[-+]?(?:[0-9]++\.?[0-9]*+|\.[0-9]++)(?:[eE][-+]?[0-9]++)?")
_HEXADECIMAL_ID: Final = re.compile(r"[0-9]{3,}+[eE][0-9]++|[0-9]++[eE][0-9]{3,}+")
"""Such as 041652817E12, which is not a number with an exponent."""
_DECIMAL_COMMA: Final = re.compile(r"[-+]?(?:[1-9][0-9]{0,2}(?:\.[0-9]{3})++|[0-9]++),[0-9]++(?:[eE][-+]?[0-9]++)?")
MAYBE_THOUSANDS: Final = re.compile(r"\s*+[-+]?[1-9][0-9]{0,2},[0-9]{3}(?![0-9eE])")
"""The start of a text such as 1,234, whose comma may as well separate thousands."""
_THOUSANDS_COMMA: Final = re.compile(r"[-+]?[1-9][0-9]{0,2}(?:,[0-9]{3})++\.[0-9]++")
_WITH_UNIT: Final = re.compile(rf"({_THOUSANDS_COMMA.pattern}|{_DECIMAL_COMMA.pattern}|{_DECIMAL.pattern})(\s*+)(.*)")
_ANY_UNIT: Final = re.compile(r"(?: (?![AaPp][Mm]$)|(?=[°%]))(?:[°%]|[^\W\d_])[^\s,;:=]{0,9}")
"""After a space, any short word is a unit. Directly after the number, only a known one is."""
_NO_QUANTITY: Final = re.compile(r"0[0-9]++[^\W\d]++|[0-9]++[a-f]++|[0-9][Kg]|(?i:(?:[0-9]{4}|[0-9]++e)[0-9]*+[a-f]++)")
"""Ids and codes that end like a unit: 007A, 3c, 4K, 5g, 1234F, 1E3F."""
MAYBE_HEXADECIMAL: Final = re.compile(r"[0-9](?:[0-9]{2})?[ACF]")
"""Such as 3C, which is a byte as well as a temperature."""
DAMAGED_NUMBER: Final = re.compile(
    rf"\s*+(?:{_SIGN}?\d{{1,3}}(?:[\s'\u2019]\d{{3}})++[.,]\d++|{_SIGN}?\d{{1,3}}(?:['\u2019\xa0\u202f]\d{{3}})++"
    rf"|{_SIGN}?\d{{1,3}}(?:,\d{{3}})++\.\d++"
    rf"|\(\d++[.,]\d++\)|\d++(?:[.,]\d++)?-|(?:[<>]=?|{_SIGN})\s*+{_SIGN}?\d++(?:[.,]\d++)?)\s*+"
)
"""A number in a form that is not read: 1 234,5 or 1'234, (18.5), 18.5-, <0.5, - 3. It is no id, version or list."""
LIKE_NUMBER: Final = re.compile(
    r"\s*+(?!\d++(?:\.\d++){3}\s*+\Z|\d\d?\.\d\d?\.\d{4}|\d\d\.\d\d\.\d\d\s*+\Z|\d{4}\.\d\d?\.)"
    rf"(?:{DAMAGED_NUMBER.pattern}|{_SIGN}*+\.?\d(?:[\d.]|[,;\s]++[-+]?)*+|{_SIGN}?\d++[.,]\d++[^\d:]++"
    r"|0x[0-9a-fA-F]{1,8})"
)
"""Also 12.3.4, 21.5abc, 0x1F and a list of numbers, but no IP address or date. It is for a text that stands alone."""
LIKE_JSON: Final = re.compile(r"""\s*+(?:\{\s*+(?:["'\\\u201c]|\w++\s*+[:=]|\Z)|\[\s*+(?:[\[{"']|[-+\d.]++\s*+[,;]))""")
"""The start of an object or a list. A log line such as `[12:00:01] boot` has neither."""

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


def is_not_finite(raw: object) -> bool:
    """Whether a value is a NaN or an infinity, also as a text."""
    return isinstance(raw, (float, str)) and NOT_FINITE.match(str(raw)) is not None


def is_word(raw: object) -> bool:
    """Whether a value is a boolean or a word. Its number, if it has one, is then 0 or 1 before any scale."""
    return isinstance(raw, bool) or (isinstance(raw, str) and raw.strip().isalpha())


def number_and_unit_of(text: str, *, may_group: bool = True) -> tuple[float | None, str | None]:
    """Read a short text, which may also have commas or a unit: `21,5 °C`, `1,234.5`, `230V`."""
    if (number := number_of(text)) is not None:
        return number, None
    text = text.strip() if text.isascii() else text.strip().translate(_TO_ASCII)
    if not (found := _WITH_UNIT.fullmatch(text)):
        return None, None
    digits, space, unit = found.groups()
    is_known = not unit or _ANY_UNIT.fullmatch(f" {unit}" if space else unit) or is_unit(unit)
    if not is_known or (text.isalnum() and _NO_QUANTITY.fullmatch(text)):
        return None, None
    if digits.rfind(",") > digits.rfind("."):
        digits = digits.replace(".", "").replace(",", ".")
    return number_of(digits.replace(",", "") if may_group else digits), unit_of(unit)


def unit_of(raw: object) -> str | None:
    """Return a unit that is given as a text, or as an object with its symbol."""
    if isinstance(raw, dict):
        named = {spelling_of(key): one for key, one in raw.items() if isinstance(key, str)}
        raw = next((named[key] for key in ("symbol", "displayname", "name", "text") if key in named), None)
    return raw[:TEXT_CHARS_MAX].replace("\0", "\\x00") or None if isinstance(raw, str) else None


def time_ms_of(raw: object, zone: tzinfo | None = None, pattern: str | None = None) -> int | None:
    """Return the Unix time in a field, however implausible. A local time without `zone` gives None.

    A local time that occurs twice in autumn is the first one.
    """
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
            return _datetime_ms(datetime.strptime(text, pattern), zone)  # noqa: DTZ007 # it adds the zone
        if _ISO_START.match(text):
            if " " in text:
                text = text.replace(" UTC", "Z").replace(" +", "+").replace(" -", "-")
            return _datetime_ms(datetime.fromisoformat(text), zone)
    except ValueError, re.error:
        return None
    if found := _DOT_NET_TIME.fullmatch(text):
        return int(found[1])
    return time_ms_of(int(text) if text.isdecimal() else number_of(text))


def _datetime_ms(time: datetime, zone: tzinfo | None) -> int | None:
    time = time if time.tzinfo else time.replace(tzinfo=zone)
    return round(time.timestamp() * 1000) if time.tzinfo else None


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
