"""Reads the sensors to which the alarm service can't apply a rule, for `tidegate status`."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from tidegate.alarms import OPEN_ALARMS_STREAM, STATUS_RULE
from tidegate.errors import TidegateError
from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.stream_tail import StreamTail
from tidegate_admin.observe.state.open_alarms import AlarmTracker
from tidegate_admin.units import number_of

_NAMED_MAX: Final = 3
_RULE: Final = f'"{STATUS_RULE}"'.encode()


async def failed_probe_notes(admin: KafkaAdmin) -> list[str]:
    """Return a note if there are such sensors. It is no alert, because the gateway itself works."""
    tracker = AlarmTracker()
    with suppress(TidegateError):  # the service is optional, and so is the right to read its alarms
        async for record in StreamTail(admin, OPEN_ALARMS_STREAM).read_on():
            payload = record.value or b""  # most records are of other rules, and need not be decoded
            tracker.take((record.key or b"").decode(errors="replace"), payload if _RULE in payload else b"")
        tracker.has_caught_up = True
    sensors = sorted({(one.site, one.sensor) for one in tracker.view("").open if one.rule == STATUS_RULE and one.topic})
    names = ", ".join(f"{sensor!r} at {site}" for site, sensor in sensors[:_NAMED_MAX])
    which = f"{number_of(len(sensors), 'sensors')}{', such as' if len(sensors) > _NAMED_MAX else ':'} {names}"
    return [f"Alarm rules can't be applied to {which}. `tidegate alarms list` shows why."] if sensors else []
