"""Judges a time that a device gave by how far it is ahead of the event's arrival. It does no I/O."""

from typing import Final, Literal

SKEW_MS_MAX: Final = 120_000
"""What an ordinary device's clock and the way to the edge may add up to."""
AGE_MS_MAX: Final = 30 * 86_400_000
"""An older time is more likely from a wrong clock than from a device's buffer."""
_HOUR_MS: Final = 3_600_000


def hours_off(ahead_ms: int) -> float:
    """Return the hours if the difference looks like a wrong time zone, and otherwise 0.

    No zone is half an hour or one and a half hours from UTC, so those are taken for delays.
    """
    step_ms = _HOUR_MS if abs(ahead_ms) < 2 * _HOUR_MS else _HOUR_MS // 4 if ahead_ms > 0 else _HOUR_MS // 2
    zone_ms = round(ahead_ms / step_ms) * step_ms
    return zone_ms / _HOUR_MS if abs(ahead_ms - zone_ms) <= SKEW_MS_MAX and abs(zone_ms) <= 24 * _HOUR_MS else 0.0


def quality_of(ahead_ms: int, *, offset_ms: int = 0, correction_ms: int = 0) -> Literal["ok", "off", "doubtful"]:
    """Judge a device's time that is `ahead_ms` after `received`. The others are from the `edge-clock` headers."""
    true_ahead_ms, clock_ahead_ms = ahead_ms + offset_ms, ahead_ms + correction_ms
    if abs(clock_ahead_ms) < min(abs(true_ahead_ms), SKEW_MS_MAX):  # the device shares the edge's wrong clock
        return "off" if offset_ms else "doubtful"
    return "ok" if -AGE_MS_MAX <= true_ahead_ms <= SKEW_MS_MAX and not hours_off(true_ahead_ms) else "doubtful"
