"""Reads what an HTTP answer says beyond its status: that the request has failed, or how long to wait. No I/O."""

import math
from collections.abc import Callable
from contextlib import suppress
from email.utils import mktime_tz, parsedate_tz
from http import HTTPStatus
from typing import Final

from tidegate_wire.uplink.json_fields import lenient_fields

WAIT_S_MAX: Final = 3600
"""A receiver that asks for a longer pause is tried again after this time, in case it has recovered sooner."""
_DENIALS: Final = (b"OK (not found)", b"OK (rate limited)")
"""Healthchecks.io answers with these and status 200 when it has not recorded a call."""


def denial(body: bytes) -> str:
    """Return the words with which a body reports a failure, or the empty text. No other part of it is quoted."""
    if body.strip() in _DENIALS:
        return f'"{body.strip().decode()}"'
    return '"ok": false' if lenient_fields(body).get("ok") is False else ""


def asked_wait_s(status: int, header: Callable[[str], str | None], body: bytes, now_s: float) -> int:
    """Return the pause that an answer asks for, or 0. A date counts from the answer's own, so clocks need not agree."""
    if status not in (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE):
        return 0
    fields, retry_after = lenient_fields(body), header("Retry-After")
    parameters = fields.get("parameters")
    waits_s = (
        _number(retry_after),
        _time_s(retry_after) - (_time_s(header("Date")) or now_s),
        _number(fields.get("retry_after")),  # Discord
        _number(parameters.get("retry_after")) if isinstance(parameters, dict) else 0,  # Telegram
        _number(fields.get("retry_after_ms")) / 1000,  # Matrix
    )
    return math.ceil(next((one for one in waits_s if 0 < one < math.inf), 0))


def about_wait(wait_s: int) -> str:
    """Return the sentence that follows a failure's cause, with its leading space."""
    granted = "that long" if wait_s <= WAIT_S_MAX else f"{WAIT_S_MAX:,} s"
    return f" It asked for a pause of {wait_s:,} s, and the service waits {granted}." if wait_s else ""


def _number(value: object) -> float:
    with suppress(ValueError):
        return float(str(value))
    return 0


def _time_s(date: str | None) -> float:
    with suppress(ValueError, OverflowError):
        return mktime_tz(parts) if (parts := parsedate_tz(date or "")) else 0
    return 0
