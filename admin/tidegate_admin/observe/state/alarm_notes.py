"""Reads the open alarms, and the sensors to which no rule can be applied, for `tidegate status`."""

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from tidegate.alarms import OPEN_ALARMS_STREAM, STATUS_RULE, Alarm
from tidegate.errors import TidegateError
from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.stream_tail import StreamTail
from tidegate_admin.observe.state.open_alarms import AlarmTracker
from tidegate_admin.units import number_of

_NAMED_MAX: Final = 3
_RULE: Final = f'"{STATUS_RULE}"'.encode()


async def alarm_notes(admin: KafkaAdmin) -> list[str]:
    """Return a note on each, if there are any. They are no alerts, because the gateway itself works."""
    of_rules, decoded = await _read(admin)
    notes = [f"Your rules have {number_of(of_rules, 'open alarms')}. See `tidegate alarms list`."] if of_rules else []
    return notes + _failed_probes(decoded)


async def _read(admin: KafkaAdmin) -> tuple[int, Iterable[Alarm]]:
    """Return how many alarms of users' rules are open, and the open alarms that were decoded."""
    tracker, is_open_undecoded = AlarmTracker(), dict[str, bool]()
    with suppress(TidegateError):  # the service is optional, and so is the right to read its alarms
        async for record in StreamTail(admin, OPEN_ALARMS_STREAM).read_on():
            key, payload = (record.key or b"").decode(errors="replace"), record.value or b""
            is_decoded = _RULE in payload  # most records are of users' rules, and need only be counted
            tracker.take(key, payload if is_decoded else b"")
            is_open_undecoded[key] = bool(payload) and not is_decoded
        tracker.has_caught_up = True
    decoded = tracker.view("").open
    return sum(is_open_undecoded.values()) + sum(one.rule != STATUS_RULE for one in decoded), decoded


def _failed_probes(alarms: Iterable[Alarm]) -> list[str]:
    sensors = sorted({(one.site, one.display_name) for one in alarms if one.rule == STATUS_RULE and one.topic})
    names = ", ".join(f"{sensor!r} at {site}" for site, sensor in sensors[:_NAMED_MAX])
    which = f"{number_of(len(sensors), 'sensors')}{', such as' if len(sensors) > _NAMED_MAX else ':'} {names}"
    return [f"Alarm rules can't be applied to {which}. `tidegate alarms list` shows why."] if sensors else []
