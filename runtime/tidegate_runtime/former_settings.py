"""Renames the keys of stored settings that an earlier release has written or accepted.

Settings files, the join options in the site list, and desired configurations may hold these names. They are renamed
where they are read, and the stored copy stays as it is. So it still opens after a rollback, and an edge reports exactly
the document that the gateway has sent. Options and environment variables have only today's names.
"""

from collections.abc import Mapping
from typing import Any, Final

FORMER_SETTINGS: Final[Mapping[str, Mapping[str, str]]] = {
    "core": {
        "heartbeat_ms": "heartbeat_interval_ms",
        "scrub_bytes_per_second": "scrub_bytes_per_s",
        "group_session_timeout_min_ms": "group_session_timeout_ms_min",
        "group_session_timeout_max_ms": "group_session_timeout_ms_max",
    },
    "edge": {
        "session_expiry_max_s": "session_expiry_s_max",
        "device_keepalive_max_s": "device_keepalive_s_max",
        "inflight_messages_max": "in_flight_messages_max",
        "queue_bytes_total_max": "queue_total_bytes_max",
        "reconnect_delay_max_s": "reconnect_delay_s_max",
    },
    "sim": {
        "drain_seconds": "drain_s",
        "flash_events": "flash_events_max",
        "keep_alive_seconds": "keepalive_s",
        "reconnect_seconds_max": "reconnect_delay_s_max",
        "power_loss_every": "power_loss_interval_s",
        "power_off_seconds": "power_off_s",
        "disconnect_every": "disconnect_interval_s",
    },
}
"""By component, each former name and today's."""

DELETED_SETTINGS: Final[Mapping[str, frozenset[str]]] = {"sink-mqtt": frozenset({"skip_looped"})}
"""By component, the settings that no longer exist. A settings file may still have them."""


def todays_name(component: str, name: str) -> str:
    """Return the name that a stored setting has today."""
    return FORMER_SETTINGS.get(component, {}).get(name, name)


def with_todays_names(component: str, values: Mapping[str, Any]) -> dict[str, Any]:
    """Return stored settings under today's names. If a setting has both names, the later one wins."""
    return {todays_name(component, name): value for name, value in values.items()}
