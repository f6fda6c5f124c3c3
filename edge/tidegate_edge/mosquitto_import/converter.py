"""Turns a mosquitto.conf into the settings of an edge, and names each line that it can't carry over.

Where the two differ the result is the stricter: a listener whose protection has no counterpart is left out, not opened.
"""

from __future__ import annotations

import json
import re
import socket
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple

from tidegate_runtime.address import Address
from tidegate_runtime.files import read_text
from tidegate_wire.errors import ConfigError
from tidegate_wire.mqtt.errors import MqttError
from tidegate_wire.mqtt.topics import check_topic_filter

_NUMBERS: Final = {
    "max_queued_messages": ("queue_messages_max", 1, None),
    "max_queued_bytes": ("queue_bytes_max", 1, None),
    "max_inflight_messages": ("in_flight_messages_max", 1, 10_000),
    "max_packet_size": ("message_bytes_max", 1, 64 << 20),
    "message_size_limit": ("message_bytes_max", 1, 64 << 20),
    "max_connections": ("connections_max", 1, 100_000),
    "max_keepalive": ("device_keepalive_s_max", 1, 65_535),
    "sys_interval": ("sys_interval_s", 0, 86_400),
}
"""The setting, and its least and greatest value."""
_DURATIONS_S: Final = {"s": 1, "h": 3_600, "d": 86_400, "w": 604_800, "m": 2_592_000, "y": 31_536_000}
_FILES: Final = {"certfile": "tls_certificate", "keyfile": "tls_key"}
_PROTECTIONS: Final = ("psk_hint", "crlfile", "bind_interface", "mount_point", "plugin", "auth_plugin")
"""Without these a listener would let in more than it did; so would all of them without these:"""
_GLOBAL_PROTECTIONS: Final = ("global_plugin", "clientid_prefixes")
_SECURITY: Final = ("password_file", "acl_file", "allow_anonymous", "plugin", "auth_plugin")
"""Of all listeners, unless per_listener_settings is true."""
_OF_A_LISTENER: Final = (
    *_FILES,
    *_PROTECTIONS,
    *("cafile", "protocol", "require_certificate", "use_identity_as_username", "use_username_as_clientid"),
)
_REASONS: Final = (
    (r"persistence.*|autosave_.*", "an edge keeps its state in data_dir, always; mosquitto.db is not read"),
    (r"log_.*|connection_messages", "an edge logs to stderr; see --log-level"),
    (r"user|pid_file", "that is for the service manager to say"),
    (
        (
            r"connection|address(es)?|(remote|local|bridge|notification)_.*|cleansession|try_private|notifications"
            r"|start_type|restart_timeout|keepalive_interval|round_robin"
        ),
        "the uplink takes the place of a bridge: set uplink to a Tidegate bridge, or to the broker before one",
    ),
    (r"tls_.*|ciphers.*|dhparamfile", "an edge speaks TLS 1.2 and 1.3 with its own choice of ciphers"),
    (r"cafile|capath", "clients' certificates are checked with require_certificate only, against one file"),
    (r".*", "an edge has no such setting"),
)
_HEAD: Final = """\
# Add these three, here or as options:
# id = "site-1"
# uplink = "mqtts://HOST:8883"
# data_dir = "/var/lib/tidegate/edge"
"""


class Converted(NamedTuple):
    """A file for `tidegate edge --config`, and `FILE:LINE: option: why` for each line that is not in it."""

    toml: str
    left_out: tuple[str, ...]


@dataclass(slots=True)
class _Line:
    place: str
    name: str
    value: str
    is_taken: bool = False
    reason: str = ""
    """Why it is left out, or what is different although it is taken."""

    def take(self) -> str:
        self.is_taken = True
        return self.value

    def error(self, wanted: str) -> ConfigError:
        return ConfigError(f"{self.place}: {self.name} wants {wanted}, not {self.value!r}")


@dataclass(slots=True)
class _Listener:
    line: _Line | None
    """None: the one that mosquitto opens by itself."""
    options: dict[str, _Line] = field(default_factory=dict)


def convert(path: Path) -> Converted:
    """The settings that say what a mosquitto.conf, with the files of its `include_dir`, says.

    Raises:
        ConfigError: a file can't be read, or a value is one that mosquitto would not take either.
    """
    lines = list(_read(path, may_include=True))
    listeners, shared = _sort(lines)
    taken = [(listener, table) for listener in listeners if (table := _listener_table(listener, shared)) is not None]
    tables = [table for _, table in taken]
    if has_ipv6():
        tables += [{**table, "listen": str(other)} for listener, table in taken for other in _addresses(listener)[1:]]
    settings = {**_first_listener(tables), **_limits(lines), "allow_control_characters": False}
    if forward := [topic for line in lines if line.name == "topic" and (topic := _forwarded(line)) is not None]:
        settings["forward"] = list(dict.fromkeys(forward))
    toml = _HEAD + "\n" + _toml(settings) + "".join(f"\n[[listeners]]\n{_toml(table)}" for table in tables)
    left_out = [line for line in lines if line.reason or not line.is_taken]
    return Converted(toml, tuple(f"{line.place}: {line.name}: {_reason(line)}" for line in left_out))


def has_ipv6() -> bool:
    """Whether this machine can listen there."""
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        return False
    return True


def _read(path: Path, *, may_include: bool) -> Iterator[_Line]:
    try:
        for number, text in enumerate(read_text(path).split("\n"), 1):
            name, value, *_ = (*text.strip().split(None, 1), "", "")
            if name == "include_dir" and may_include:
                for other in sorted(Path(value).iterdir(), key=lambda file: (file.name.lower(), file.name)):
                    if other.suffix == ".conf":
                        yield from _read(other, may_include=False)
            elif name and not name.startswith("#"):
                yield _Line(f"{path}:{number}", name, value)
    except OSError as error:
        raise ConfigError(f"{error.filename} can't be read: {error.strerror}") from error


def _sort(lines: list[_Line]) -> tuple[list[_Listener], dict[str, _Line]]:
    """The listeners with their options, and the options that hold for all."""
    is_per_listener = _flag({line.name: line for line in lines}, "per_listener_settings")
    default = _Listener(None)
    listeners = [default]
    shared: dict[str, _Line] = {}
    for line in lines:
        if line.name == "listener":
            listeners.append(_Listener(line))
        elif line.name in ("port", "bind_address"):
            default.line = default.options[line.name] = line
        elif line.name in (*_GLOBAL_PROTECTIONS, *_SECURITY, *_OF_A_LISTENER):
            is_shared = line.name in _GLOBAL_PROTECTIONS or (line.name in _SECURITY and not is_per_listener)
            options = shared if is_shared else listeners[-1].options
            if line.name in options:
                options[line.name].reason = f"{line.place} takes its place"
            options[line.name] = line
    if default.line is None and len(listeners) > 1:
        for line in listeners.pop(0).options.values():
            line.reason = "it stands before the first listener"
    return listeners, shared


def _listener_table(listener: _Listener, shared: Mapping[str, _Line]) -> dict[str, Any] | None:
    options = {**shared, **listener.options}
    address = _addresses(listener)[0]
    table: dict[str, Any] = {"listen": str(address)}
    if "protocol" in options and options["protocol"].take() == "websockets":
        table["protocol"] = "websocket"
    if "certfile" in options and "keyfile" in options:
        table["tls"] = True
        table.update((setting, options[name].take()) for name, setting in _FILES.items())
        if _flag(options, "require_certificate"):
            authorities = options["cafile"].take() if "cafile" in options else None
            table |= {"require_certificate": True, "tls_authorities": authorities}
    table["own_rules"] = True
    table.update((name, options[name].take()) for name in ("password_file", "acl_file") if name in options)
    is_open = _flag(options, "allow_anonymous", default=listener.line is None)
    if is_open and "password_file" in table:
        table["allow_anonymous"] = True
    if _flag(options, "use_username_as_clientid"):
        table["use_username_as_clientid"] = True
    obstacle = _obstacle(table, options, is_open=is_open) if address.port else "an edge has no Unix socket"
    if obstacle is None:
        return table
    for line in [listener.line, *listener.options.values()] if listener.line else options.values():
        line.reason = f"the listener is left out: {obstacle}"
    return None


def _obstacle(table: Mapping[str, Any], options: Mapping[str, _Line], *, is_open: bool) -> str | None:
    for name in (*_PROTECTIONS, *_GLOBAL_PROTECTIONS):
        if name in options:
            return f"an edge has no {name}, and would let in more without it"
    if "tls" not in table and options.keys() & _FILES.keys():
        return "TLS needs certfile and keyfile"
    is_named_by_certificate = _flag(options, "use_identity_as_username")
    if "require_certificate" in table:
        if table["tls_authorities"] is None:
            return "put the authorities into one file, and name it with cafile"
        if not is_named_by_certificate and ("password_file" in table or "acl_file" in table):
            return "at an edge a certificate's common name is the user, as with use_identity_as_username true"
    elif "password_file" not in table:
        if not is_open:
            return "without password_file or allow_anonymous true nobody gets in"
        if "use_username_as_clientid" in table:
            return "use_username_as_clientid needs password_file: an edge believes no unchecked user name"
    return None


def _addresses(listener: _Listener) -> list[Address]:
    """Where no host is named, mosquitto listens in IPv4 and IPv6."""
    line, options = listener.line, listener.options
    if line is None:
        return [Address("127.0.0.1", 1883), Address("::1", 1883)]
    if line.name == "listener":
        port, host, *_ = (*line.take().split(), "", "")
    else:
        port = options["port"].take() if "port" in options else "1883"
        host = options["bind_address"].take() if "bind_address" in options else ""
    if not re.fullmatch(r"[0-9]{1,5}", port) or int(port) > 65_535:
        raise options.get("port", line).error("a port")
    return [Address(one, int(port)) for one in ([host] if host else ["0.0.0.0", "::"])]


def _first_listener(tables: list[dict[str, Any]]) -> dict[str, Any]:
    """Take a plain listener out to be `listen`, with its rules; others with the same need none of their own. An edge
    always has `listen`: where mosquitto had no plain listener, it is one at which no account exists.
    """
    first = next((table for table in tables if "tls" not in table and "protocol" not in table), None)
    if first is None:
        return {"listen": "127.0.0.1:0", "password_file": "/dev/null"}
    tables.remove(first)
    names = ("own_rules", "password_file", "acl_file", "allow_anonymous", "use_username_as_clientid")
    for table in tables:
        if all(table.get(name) == first.get(name) for name in names):
            for name in names:
                table.pop(name, None)
    del first["own_rules"]
    return first


def _limits(lines: list[_Line]) -> dict[str, Any]:
    settings: dict[str, Any] = {}
    for line in lines:
        if line.name in _NUMBERS:
            setting, least, most = _NUMBERS[line.name]
            if not re.fullmatch(r"-?[0-9]{1,18}", line.take()):
                raise line.error("a number")
            number = int(line.value)
            if number < least:
                line.reason = f"everything has a limit at an edge: see {setting}"
                continue
            number += settings.get(setting, 0) if line.name == "max_connections" else 0  # each listener has its own
            settings[setting] = min(number, most or number)
            line.reason = f"{setting} is {most} at most" if settings[setting] < number else ""
        elif line.name == "retain_available":
            settings[line.name] = _flag({line.name: line}, line.name)
        elif line.name == "persistent_client_expiration":
            if (duration := re.fullmatch(r"([0-9]{1,9})([shdwmy])", line.take())) is None:
                raise line.error("a duration such as 14d")
            settings["session_expiry_s_max"] = min(int(duration[1]) * _DURATIONS_S[duration[2]], 0xFFFF_FFFF)
    return settings


def _forwarded(line: _Line) -> str | None:
    """The filter of what a bridge's `topic PATTERN [DIRECTION [QOS [LOCAL_PREFIX REMOTE_PREFIX]]]` sends out."""
    words = [word.strip('"') for word in re.findall(r'"[^"]*"|\S+', line.take())]
    words += ["", "out", "0", "", ""][len(words) :]
    pattern, direction, _, local_prefix, remote_prefix = words[:5]
    if direction not in ("out", "in", "both"):
        raise line.error("out, in or both")
    try:
        check_topic_filter(local_prefix + pattern)
    except MqttError as error:
        raise line.error("a topic filter") from error
    if direction != "out":
        line.reason = "nothing comes in over the uplink; let the other broker bridge to the edge for that"
    elif local_prefix != remote_prefix:
        line.reason = "forwarded without a change of prefix: an event keeps its topic, and names its edge"
    return None if direction == "in" else local_prefix + pattern


def _flag(options: Mapping[str, _Line], name: str, *, default: bool = False) -> bool:
    if name not in options:
        return default
    if options[name].take() not in ("true", "false", "1", "0"):
        raise options[name].error("true or false")
    return options[name].value in ("true", "1")


def _reason(line: _Line) -> str:
    return line.reason or next(reason for names, reason in _REASONS if re.fullmatch(names, line.name))


def _toml(settings: Mapping[str, Any]) -> str:
    return "".join(f"{name} = {json.dumps(value, ensure_ascii=False)}\n" for name, value in settings.items())
