"""Assigns each line of a mosquitto configuration to the listener that it applies to.

An option belongs to the last `listener` above it in the same file. Without one it belongs to mosquitto's default
listener, which `port` and `bind_address` describe.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from tidegate_edge.mosquitto_import.conf_file import Line, Version
from tidegate_edge.mosquitto_import.directives import OF_A_LISTENER, SECURITY
from tidegate_edge.mosquitto_import.report import Report
from tidegate_wire.errors import ConfigError

DEFAULT_PORT: Final = 1883
LISTENERS_MAX: Final = 100
"""More than an edge can have, so that the limit of its settings is the one that users meet."""

_ALIASES: Final = {"listener_allow_anonymous": "allow_anonymous", "maximum_qos": "max_qos"}
_WITHOUT_EFFECT: Final = {"max_connections": "-1", "max_qos": "2", "protocol": "mqtt"}
"""Values that do not make mosquitto open its default listener. Neither does `false`."""


@dataclass(slots=True)
class Plugin:
    """A plugin and its `plugin_opt_` lines."""

    line: Line
    library: str
    """The file name without its suffix."""
    options: dict[str, Line] = field(default_factory=dict)


@dataclass(slots=True)
class Listener:
    """A listener with all options and plugins that apply to it, global ones included."""

    line: Line | None = None
    """The line that opens it. None: the configuration has no listener, so mosquitto serves this machine only."""
    port: int = DEFAULT_PORT
    host: str = ""
    options: dict[str, Line] = field(default_factory=dict)
    plugins: list[Plugin] = field(default_factory=list)

    def flag(self, name: str, *, default: bool = False) -> bool:
        """The value of an option that is true or false."""
        return self.options[name].flag() if name in self.options else default


def find_listeners(lines: Sequence[Line], version: Version, report: Report) -> list[Listener]:
    """The listeners that mosquitto opens.

    Raises:
        ConfigError: the lines are in an order, or have a value, with which mosquitto would not start.
    """
    builder = _Builder(version, report)
    for line in lines:
        builder.add(line)
    return builder.finish()


class _Builder:
    def __init__(self, version: Version, report: Report) -> None:
        self._version: Version = version
        self._report = report
        self._is_per_listener = False
        self._global = Listener()
        self._default = Listener()
        self._declared: list[Listener] = []
        self._listener_in: dict[Path, Listener] = {}
        self._plugin_in: dict[Path, Plugin] = {}
        self._loaded: dict[str, Plugin] = {}

    def add(self, line: Line) -> None:
        current = self._listener_in.get(line.file, self._default)
        if line.name == "listener":
            self._declare(line)
        elif line.name in ("port", "bind_address"):
            self._describe_default(line)
        elif line.name == "per_listener_settings":
            self._set_per_listener(line)
        elif line.name in SECURITY:
            self._set(current if self._is_per_listener else self._global, line)
        elif line.name in OF_A_LISTENER:
            self._set(current, line)
        elif line.name in ("plugin", "auth_plugin", "global_plugin"):
            is_own = self._is_per_listener and line.name != "global_plugin"
            (current if is_own else self._global).plugins.append(self._load(line, line.words()[0]))
        elif line.name in ("plugin_load", "plugin_use"):
            self._add_named_plugin(line, current)
        elif line.name.startswith(("plugin_opt_", "auth_opt_")) and line.file in self._plugin_in:
            line.is_handled = True
            self._plugin_in[line.file].options[line.name.partition("_opt_")[2]] = line

    def finish(self) -> list[Listener]:
        listeners = [*self._default_listener(), *self._declared]
        for name, plugin in self._loaded.items():
            if not any(plugin in listener.plugins for listener in listeners):
                self._report.add("warning", plugin.line, f"no listener has plugin_use {name}, so it has no effect")
        for listener in listeners:
            listener.options = self._global.options | listener.options
            listener.plugins[:0] = self._global.plugins
        return listeners

    def _declare(self, line: Line) -> None:
        if len(self._declared) >= LISTENERS_MAX:
            raise ConfigError(f"{line}: there are more than {LISTENERS_MAX} listeners")
        host = "".join(line.words()[1:2])
        listener = Listener(line, self._port(line, least=0 if host else 1), host)
        self._declared.append(listener)
        self._listener_in[line.file] = listener

    def _describe_default(self, line: Line) -> None:
        self._default.line = self._default.line or line
        if line.name == "port":
            self._default.port = self._port(line, least=1)
        else:
            self._default.host = line.words()[0]
        if self._version == "2.1":
            self._listener_in[line.file] = self._default

    def _port(self, line: Line, *, least: int) -> int:
        if not least <= (port := line.integer(self._version)) <= 65_535:
            raise line.error("a port from 1 to 65535")
        return port

    def _set_per_listener(self, line: Line) -> None:
        if self._is_per_listener and not line.flag():
            raise ConfigError(f"{line}: an earlier line set it to true", hint="delete one of the two lines")
        self._is_per_listener = line.flag()
        if not self._is_per_listener:
            return
        for earlier in self._global.options.values():
            if earlier.file == line.file or earlier.name != "allow_anonymous":
                raise ConfigError(f"{line} has to come before {earlier}", hint="move it to the top of the main file")
            earlier.is_handled = True
            self._report.add("warning", earlier, "mosquitto ignores it, since per_listener_settings comes later")
        self._global.options.clear()

    def _set(self, listener: Listener, line: Line) -> None:
        name = _ALIASES.get(line.name, line.name)
        if (earlier := listener.options.get(name)) is not None:
            earlier.is_handled = True
            self._report.add("note", earlier, f"{line.file}:{line.number} overrides it")
        listener.options[name] = line

    def _load(self, line: Line, path: str) -> Plugin:
        plugin = self._plugin_in[line.file] = Plugin(line, Path(path.strip("\"'")).stem)
        return plugin

    def _add_named_plugin(self, line: Line, listener: Listener) -> None:
        name, *rest = line.words()
        if line.name == "plugin_load":
            if not rest or name in self._loaded:
                raise line.error("a new name and a path")
            self._loaded[name] = self._load(line, rest[0])
        elif name not in self._loaded:
            raise line.error("the name of an earlier plugin_load")
        else:
            listener.plugins.append(self._loaded[name])

    def _default_listener(self) -> list[Listener]:
        default = self._default
        if default.line is not None:
            return [default]
        openers = [line for name, line in default.options.items() if _opens_default_listener(name, line)]
        openers += [plugin.line for plugin in default.plugins]
        if not self._declared:
            self._report.add("note", "", "there is no listener directive, so the edge serves this machine only")
            if openers and self._is_per_listener:  # versions of mosquitto differ here, and this is the stricter reading
                default.line, default.host = openers[0], "localhost"
            return [default]
        if not openers:
            for line in default.options.values():
                line.is_handled = True
                self._report.add("warning", line, "it comes before the first listener of its file, and has no effect")
            return []
        if not any(listener.port == DEFAULT_PORT for listener in self._declared):
            default.line = openers[0]
            text = f"it comes before the first listener of its file, so mosquitto also opens port {DEFAULT_PORT}"
            self._report.add("warning", default.line, text)
            return [default]
        if guards := [line for line in openers if line.name != "max_connections"]:
            raise ConfigError(
                f"{guards[0]} comes before the first listener of its file, so it opens port {DEFAULT_PORT} twice",
                hint="move the line below the listener that it is meant for",
            )
        return []


def _opens_default_listener(name: str, line: Line) -> bool:
    if name in ("allow_anonymous", "acl_file", "allow_zero_length_clientid", "bind_interface"):
        return False
    return line.value.split()[:1] not in (["false"], ["0"], [_WITHOUT_EFFECT.get(name)])
