"""Encodes and decodes desired configuration, which travels as a command to the edge itself. No I/O.

The answer is the reported configuration: the document that the edge then uses. A command without a payload only asks
for that report.
"""

import json
import math
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any, Final, NamedTuple, Self

from tidegate_wire.uplink.commands import PAYLOAD_BYTES_MAX, TEXT_LENGTH_MAX, payload_bytes
from tidegate_wire.uplink.json_fields import UplinkMessageError, from_json, get, get_optional, strings

SETTINGS_HANDLER: Final = "settings"
"""The `topic` of such a command."""
SETTINGS_TOPICS: Final = "tidegate/settings/"
"""The topic prefix at an edge under which each device's document is retained. The device's name follows it."""
APPLIED_TOPICS: Final = "tidegate/applied/"
"""The topic prefix at an edge under which each device reports whether it applied its document.

The device's name follows it.
"""
DEVICES_HANDLER: Final = "device-settings"
"""The `topic` of a command that asks an edge what its devices have reported."""
ERROR_LENGTH_MAX: Final = 200

HOLD_S: Final = 60.0
"""Longer than an idle uplink needs, by default, to detect a link failure."""
TRIAL_S: Final = 300.0
ROLLBACK_S: Final = 120.0
"""The time after a trial in which an edge that has rolled back can reconnect and report it."""
TRIAL_S_MAX: Final = 86_400.0
VERSION_MAX: Final = 2**53
"""The largest integer that JSON holds in any language. No version is above it, so any version may follow it."""
DEPTH_MAX: Final = 64
"""Levels of lists and tables in a value."""

_NOTES_MAX: Final = 4
_NOTE_LENGTH_MAX: Final = 500
_OMITTED: Final = (("may_stop_readings", None), ("is_tested", False), ("notes", ()))
"""Fields with these values are left out, because a stored document may fill the size limit without them."""
_SURROGATE: Final = re.compile("[\ud800-\udfff]")
_INTEGER_BITS_MAX: Final = 1024
_NAME_LENGTH_SHOWN: Final = 60


@dataclass(frozen=True, slots=True, kw_only=True)
class Document:
    """The whole desired configuration of one site. It replaces the previous document.

    Raises:
        UplinkMessageError: on construction, if a field is invalid. The message names the field.
    """

    version: int = 0
    """The version, which is higher than that of every earlier document. 0 means none."""
    settings: Mapping[str, Any] = field(default_factory=dict)
    """The edge's desired settings, which override its local ones."""
    devices: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    """The desired settings of devices, by client id. Only the device interprets them."""
    hold_s: float = field(default=HOLD_S, compare=False)
    """New settings are kept once the uplink has worked with them for so long without a break."""
    trial_s: float = field(default=TRIAL_S, compare=False)
    """If the new settings have not been kept after this long, the edge rolls them back."""
    may_stop_readings: bool | None = field(default=None, compare=False)
    """If true, the trial tests only the uplink."""
    is_tested: bool = field(default=False, compare=False)
    notes: tuple[str, ...] = field(default=(), compare=False)
    """Whether readings came during the trial, and the edge's remarks. They answer a `may_stop_readings` that is set."""

    def __post_init__(self) -> None:
        if not 0 <= self.version <= VERSION_MAX:
            raise UplinkMessageError(f"'version' must be from 0 to {VERSION_MAX}")
        if {type(self.hold_s), type(self.trial_s)} - {int, float} or not 0 <= self.hold_s < self.trial_s <= TRIAL_S_MAX:
            raise UplinkMessageError(
                f"'hold_s' must be at least 0 and below 'trial_s', which may be at most {TRIAL_S_MAX:.0f}"
            )
        for name, settings in self.devices.items():
            check_device_name(name)
            if not isinstance(settings, dict):
                raise UplinkMessageError(f"the settings of device {name} are not a table")
        if (size_bytes := len(self.encode())) > PAYLOAD_BYTES_MAX:
            raise UplinkMessageError(f"the document has {size_bytes} bytes; the limit is {PAYLOAD_BYTES_MAX}")

    def to_fields(self) -> dict[str, Any]:
        """Return the fields as JSON values."""
        values = ((one.name, getattr(self, one.name)) for one in fields(self))
        return {name: value for name, value in values if (name, value) not in _OMITTED}

    def encode(self) -> bytes:
        """The JSON payload."""
        return payload_bytes(self.to_fields())

    @classmethod
    def decode(cls, payload: bytes) -> Self:
        """Read a payload. An unknown field is an error: a misspelt `settings` would remove all settings.

        Raises:
            UplinkMessageError: the payload is not a valid document.
        """
        given, known = from_json(payload, "wanted settings"), [one.name for one in fields(cls)]
        if unknown := given.keys() - known:
            raise UplinkMessageError(f"{min(unknown)[:64]!r} is not one of {', '.join(known)}")
        check_values(get(given, "settings", dict, {}), get(given, "devices", dict, {}))
        check_values({"notes": given.get("notes")}, {})
        return cls.from_fields(given)

    @classmethod
    def from_fields(cls, given: dict[str, Any]) -> Self:
        """The reverse of `to_fields`, without `check_values`: an earlier version may have stored deeper values.

        Raises:
            UplinkMessageError: the fields are not those of a document.
        """
        return cls(
            version=get(given, "version", int),
            settings=get(given, "settings", dict, {}),
            devices=get(given, "devices", dict, {}),
            hold_s=given.get("hold_s", HOLD_S),
            trial_s=given.get("trial_s", TRIAL_S),
            may_stop_readings=get_optional(given, "may_stop_readings", bool),
            is_tested=get(given, "is_tested", bool, False),
            notes=tuple(one[:_NOTE_LENGTH_MAX] for one in strings(get(given, "notes", list, [])[:_NOTES_MAX], "notes")),
        )


def overrides_in_words(names: Sequence[str]) -> str:
    """Describe the local settings that a document overrides. Without any, the text is empty."""
    return f"the desired configuration overrides these local settings: {', '.join(names)}" if names else ""


def check_device_name(name: str) -> None:
    """Check that a client id can be the last part of a topic.

    Raises:
        UplinkMessageError: it can't.
    """
    if not 0 < len(name) <= TEXT_LENGTH_MAX or not name.isprintable() or {"+", "#", "*"} & set(name):
        raise UplinkMessageError(f"{name[:80]!r} is not a device name: give one client id, without +, # and *")


def check_values(settings: Mapping[str, Any], devices: Mapping[str, Any]) -> None:
    """Check that the values of a new document can be stored, and sent as JSON.

    Raises:
        UplinkMessageError: a value can't; the message names its setting.
    """
    of_devices = ((f"devices.{name[:_NAME_LENGTH_SHOWN]}.", table) for name, table in devices.items())
    for prefix, table in (("", settings), *of_devices):
        for name, value in table.items() if isinstance(table, dict) else [("", table)]:
            if mistake := _mistake_in_value(name, 0) or _mistake_in_value(value, 0):
                shown = (prefix + name[:_NAME_LENGTH_SHOWN]).encode(errors="backslashreplace").decode()
                raise UplinkMessageError(f"{shown.rstrip('.')}: {mistake}")


def _mistake_in_value(value: Any, depth: int) -> str:
    if isinstance(value, dict | list):
        if depth >= DEPTH_MAX:
            return f"has more than {DEPTH_MAX} levels of lists and tables"
        parts = [*value, *value.values()] if isinstance(value, dict) else value
        return next(filter(None, (_mistake_in_value(part, depth + 1) for part in parts)), "")
    if isinstance(value, str):
        return "has a lone surrogate, which is not valid Unicode" if _SURROGATE.search(value) else ""
    if isinstance(value, float):
        return "" if math.isfinite(value) else f"is {value}, which JSON can't represent"
    if isinstance(value, int):
        return "" if value.bit_length() <= _INTEGER_BITS_MAX else f"has more than {_INTEGER_BITS_MAX} bits"
    return "" if value is None else f"is a {type(value).__name__}, which JSON can't represent; put it in quotes"


class Applied(NamedTuple):
    """A device's report about its desired configuration."""

    version: int
    error: str = ""
    """Why the device did not apply the document."""

    @classmethod
    def decode(cls, payload: bytes) -> Self:
        """Read a payload. Other fields are ignored, so that a device may send its document back.

        Raises:
            UplinkMessageError: the payload is not such a report.
        """
        given = from_json(payload, "applied settings")
        version, error = get(given, "version", int), get_optional(given, "error", str) or ""
        if not 0 <= version <= VERSION_MAX:
            raise UplinkMessageError(f"'version' must be from 0 to {VERSION_MAX}")
        return cls(version, "".join(one if one.isprintable() else " " for one in error[:ERROR_LENGTH_MAX]))


@dataclass(frozen=True, slots=True, kw_only=True)
class DeviceResults:
    """The devices of an edge's document, grouped by what each has reported about its current version."""

    applied: Sequence[str]
    silent: Sequence[str]
    refused: Mapping[str, str]
    """The devices that refused their configuration, each with its reason."""

    @classmethod
    def of(cls, versions: Mapping[str, int], said: Mapping[str, Applied]) -> Self:
        """Group the devices, given the version that each should have."""
        errors = {name: one.error for name, one in said.items() if one.version == versions.get(name)}
        return cls(
            applied=[name for name in versions if errors.get(name) == ""],
            silent=[name for name in versions if name not in errors],
            refused={name: errors[name] for name in versions if errors.get(name)},
        )

    def encode(self) -> bytes:
        """Return the JSON payload.

        Reasons are truncated until it fits. The names fit because they did in the document.
        """
        for length in (ERROR_LENGTH_MAX, ERROR_LENGTH_MAX // 8, 0):
            refused = {name: error[:length] for name, error in self.refused.items()}
            payload = payload_bytes({"applied": self.applied, "silent": self.silent, "refused": refused})
            if len(payload) <= PAYLOAD_BYTES_MAX:
                break
        return payload

    @classmethod
    def decode(cls, payload: bytes) -> Self:
        """Read a payload.

        Raises:
            UplinkMessageError: it is something else.
        """
        given = from_json(payload, "devices")
        applied, silent = (strings(get(given, name, list), name) for name in ("applied", "silent"))
        refused = get(given, "refused", dict)
        strings(list(refused.values()), "refused")
        return cls(applied=applied, silent=silent, refused=refused)


def as_text(value: Any) -> str:
    """Return the text by which values are compared. In Python `true` equals 1, but for a device it does not."""
    return json.dumps(value, sort_keys=True, ensure_ascii=False)
