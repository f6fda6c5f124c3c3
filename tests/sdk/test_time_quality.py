"""`time_quality` describes the event's time, whether the edge or the device gave it."""

import pytest

from tidegate import Event

HOUR_MS, RECEIVED_MS = 3_600_000, 1_800_000_000_000
BEHIND, CORRECTED = {"edge-clock": -HOUR_MS}, {"edge-clock-corrected": HOUR_MS}


@pytest.mark.parametrize(
    ("ahead_ms", "headers", "quality"),
    [
        (0, {}, "ok"),
        (-900, {}, "ok"),
        (-20 * 60_000, {}, "ok"),
        (10 * 60_000, {}, "doubtful"),
        (-8 * HOUR_MS - 900, {}, "doubtful"),
        (-1_000 * HOUR_MS, {}, "doubtful"),
        (0, BEHIND, "off"),
        (-900, BEHIND, "off"),
        (HOUR_MS - 900, BEHIND, "ok"),
        (0, CORRECTED, "corrected"),
        (-900, CORRECTED, "ok"),
        (-HOUR_MS // 3 - 900, {"edge-clock-corrected": HOUR_MS // 3}, "doubtful"),
        (5 * HOUR_MS, CORRECTED, "doubtful"),
        (HOUR_MS, {"edge-clock": "unset"}, "unset"),
    ],
)
def test_the_quality_of_a_time(ahead_ms, headers, quality):
    pairs = [(name, str(value).encode()) for name, value in {"received": RECEIVED_MS, **headers}.items()]
    place = {"stream": "s", "partition": 0, "offset": 0, "device": "d", "payload": b""}
    assert Event(event_time_ms=RECEIVED_MS + ahead_ms, headers=pairs, **place).time_quality == quality
