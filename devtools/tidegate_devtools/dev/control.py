"""Encodes the commands to a running `tidegate dev` and its responses, one line of JSON each. It does no I/O.

    {"command": "status"}                                      {"ok": true, ...}
    {"command": "stop"}                                        {"ok": true}
    {"command": "kill", "part": "core-2", "down_s": 3.0}       {"ok": true, "at_s": 1234.5}
    {"command": "cut-uplink", "seconds": 10.0}                 {"ok": true, "at_s": 1234.5}
    {"command": "mend-uplink"}                                 {"ok": true}
                                                               {"ok": false, "error": "...", "hint": "..."}

`at_s` is by CLOCK_MONOTONIC, which all processes of a machine share.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from tidegate_devtools.dev.errors import CommandRefusedError

LINE_BYTES_MAX: Final = 65_536
"""The longest line. A status with all its processes has about two thousand bytes."""

DOWN_S_MAX: Final = 300.0
"""The longest time that a killed process may stay down. For longer, stop it by hand."""

CUT_S_MAX: Final = 3_600.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Status:
    """Asks for the addresses and the state of each process."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Stop:
    """Asks to stop all processes and keep the data."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Kill:
    """Asks to kill a process with SIGKILL and restart it after `down_s`."""

    part: str
    down_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class CutUplink:
    """Asks for an outage of the first site's uplink, which ends by itself."""

    seconds: float


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreUplink:
    """Asks to end the outage early."""


Command = Status | Stop | Kill | CutUplink | RestoreUplink


def encode_command(command: Command) -> bytes:
    """The command as a line."""
    match command:
        case Status():
            fields: dict[str, Any] = {"command": "status"}
        case Stop():
            fields = {"command": "stop"}
        case Kill():
            fields = {"command": "kill", "part": command.part, "down_s": command.down_s}
        case CutUplink():
            fields = {"command": "cut-uplink", "seconds": command.seconds}
        case RestoreUplink():
            fields = {"command": "mend-uplink"}
    return json.dumps(fields).encode() + b"\n"


def decode_command(line: bytes) -> Command:
    """Read a command.

    Raises:
        CommandRefusedError: it is not a valid command, or exceeds a limit.
    """
    fields = _object(line)
    match fields.get("command"):
        case "status":
            return Status()
        case "stop":
            return Stop()
        case "kill":
            part = fields.get("part")
            if not isinstance(part, str):
                raise CommandRefusedError("kill: `part` must be the name of a process")
            return Kill(part=part, down_s=_seconds(fields, "down_s", DOWN_S_MAX))
        case "cut-uplink":
            return CutUplink(seconds=_seconds(fields, "seconds", CUT_S_MAX))
        case "mend-uplink":
            return RestoreUplink()
        case other:
            raise CommandRefusedError(
                f"{other!r} is not a known command", hint="restart `tidegate dev`, which may be another version"
            )


def encode_answer(fields: Mapping[str, Any]) -> bytes:
    """An answer to a command that was done."""
    return json.dumps({"ok": True, **fields}).encode() + b"\n"


def encode_refusal(error: CommandRefusedError) -> bytes:
    """An answer to a command that was not done."""
    return json.dumps({"ok": False, "error": str(error), "hint": error.hint}).encode() + b"\n"


def decode_answer(line: bytes) -> dict[str, Any]:
    """Decode a response, and return its fields.

    Raises:
        CommandRefusedError: the command was refused. The message says why.
    """
    fields = _object(line)
    if fields.pop("ok", False) is not True:
        raise CommandRefusedError(str(fields.get("error", "no reason was given")), hint=str(fields.get("hint") or ""))
    return fields


def _object(line: bytes) -> dict[str, Any]:
    try:
        fields = json.loads(line)
    except (ValueError, RecursionError) as error:
        raise CommandRefusedError("a line is not JSON") from error
    if not isinstance(fields, dict):
        raise CommandRefusedError("a line is not a JSON object")
    return fields


def _seconds(fields: Mapping[str, Any], key: str, most: float) -> float:
    value = fields.get(key)
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 < value <= most:
        raise CommandRefusedError(f"{key} is {value!r}; it has to be above 0 and at most {most:g} seconds")
    return float(value)
