"""Loads a component's settings from options, the environment and a file, and records where each value came from.

A component describes its settings as one pydantic model; this module knows no particular component. A value comes from
the option `--kebab-case`, else the variable `TIDEGATE_<COMPONENT>_<FIELD>`, else the TOML file, else the model's
default. A list of plain values may be comma-separated text. Tables can come only from the file. A file may still have
the former name of a setting. A variable with such a name is a mistake, because ignoring it would change a limit.

Mistakes raise one `SettingsError` with a line for each wrong setting: where it was given, its name, what is wrong and
what is allowed.
"""

import difflib
import re
import tomllib
import unicodedata
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from typing import Any, Final

from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

from tidegate_admin.notices import Notice
from tidegate_admin.settings.quantities import in_numbers, quantity_of
from tidegate_admin.settings.shapes import (
    SettingKind,
    SettingShape,
    fields_by_key,
    holds_secret,
    nested_model,
    shape_of,
)
from tidegate_runtime.address import hide_password
from tidegate_runtime.files import check_size, decode_text, read_bytes
from tidegate_runtime.former_settings import DELETED_SETTINGS, FORMER_SETTINGS, todays_name
from tidegate_wire.errors import ConfigError

# Finds the line of each key in a TOML file, so that errors can point to it. The text must already have been parsed by
# `tomllib`: invalid TOML is not detected here.


type KeyPath = tuple[str | int, ...]
"""The path to a key, with an index for each list of tables: ("streams", 0, "name")."""

_KEY_PART: Final = re.compile(r'"((?:[^"\\]|\\.)*)"|\'([^\']*)\'|([A-Za-z0-9_-]+)')
_TOKEN: Final = re.compile(r'"""|\'\'\'|"(?:[^"\\]|\\.)*"|\'[^\']*\'|[\[\]{}#]')


def key_lines(text: str) -> dict[KeyPath, int]:
    """Return the line number, from 1, of each key and table header. Keys inside inline values are not listed."""
    lines: dict[KeyPath, int] = {}
    tables: dict[KeyPath, int] = {}
    """How many tables each list of tables has so far."""
    table: KeyPath = ()
    value = _Value()
    for number, line in enumerate(text.split("\n"), start=1):
        statement = line.strip()
        if value.open:
            value.read(line)
        elif statement.startswith("["):
            table = _table_path(statement, tables)
            lines.setdefault(table, number)
        elif statement and not statement.startswith("#"):
            keys, length = _keys(statement)
            lines[table + keys] = number
            value.read(statement[length:])
    return lines


def line_of(path: Sequence[str | int], lines: Mapping[KeyPath, int]) -> int | None:
    """Return the line of the key at `path`, or of its nearest listed parent."""
    for length in range(len(path), 0, -1):
        line = lines.get(tuple(path[:length]))
        if line is not None:
            return line
    return None


class _Value:
    """Tracks a value that may span several lines: its bracket depth, and any open multi-line string."""

    def __init__(self) -> None:
        self._depth = 0
        self._quote = ""

    @property
    def open(self) -> bool:
        return self._depth > 0 or bool(self._quote)

    def read(self, text: str) -> None:
        position = 0
        while position < len(text):
            if self._quote:
                end = _end_of_string(text, position, self._quote)
                if end is None:
                    return
                position, self._quote = end, ""
                continue
            token = _TOKEN.search(text, position)
            if token is None or token.group() == "#":
                return
            position = token.end()
            if token.group() in {'"""', "'''"}:
                self._quote = token.group()
            elif token.group() in "[{":
                self._depth += 1
            elif token.group() in "]}":
                self._depth -= 1


def _end_of_string(text: str, begin: int, quote: str) -> int | None:
    position = begin
    while position < len(text):
        if quote == '"""' and text[position] == "\\":
            position += 2
        elif text.startswith(quote, position):
            return position + len(quote)
        else:
            position += 1
    return None


def _keys(statement: str) -> tuple[KeyPath, int]:
    """Return the keys of `a.b = ...`, and the position where they end."""
    keys: list[str | int] = []
    position = 0
    while (key := _KEY_PART.match(statement, position)) is not None:
        keys.append(next(group for group in key.groups() if group is not None))
        position = key.end()
        rest = statement[position:].lstrip()
        if not rest.startswith("."):
            break
        position += len(statement[position:]) - len(rest.removeprefix(".").lstrip())
    return tuple(keys), position


def _table_path(header: str, tables: dict[KeyPath, int]) -> KeyPath:
    """Return the path of the table `[a.b]` or `[[a.b]]`, counting the tables of each list in `tables`."""
    is_list = header.startswith("[[")
    keys, _ = _keys(header.lstrip("[").lstrip())
    path: KeyPath = ()
    for number, key in enumerate(keys, start=1):
        path = (*path, key)
        if number == len(keys) and is_list:
            tables[path] = tables.get(path, 0) + 1
        if path in tables:
            path = (*path, tables[path] - 1)
    return path


ENVIRONMENT_PREFIX: Final = "TIDEGATE"

_CONFIG_FILE_BYTES_MAX: Final = 1024 * 1024
"""A thousand streams fit in a tenth of this, so a larger file must be the wrong one."""

_SHOWN_VALUE_LENGTH_MAX: Final = 60
_TYPO_SIMILARITY: Final = 0.8
_SUGGESTION_SIMILARITY: Final = 0.6

_SERVICE_LINK: Final = re.compile(r"_(SERVICE_HOST|SERVICE_PORT_\w+|PORT|PORT_\d+_(TCP|UDP|SCTP)\w*)$")
_UNQUOTED_UNIT: Final = re.compile(r"= *[0-9.]+ ?[A-Za-z]")
_TOML_PLACE: Final = re.compile(r" \(at line (\d+), column (\d+)\)$")


class Origin(Enum):
    """Where a setting's value came from; the first one that has it wins."""

    DESIRED = "wanted"
    FLAG = "flag"
    ENVIRONMENT = "environment"
    FILE = "file"
    CONTEXT = "context"
    DEFAULT = "default"


@dataclass(frozen=True, slots=True)
class Provenance:
    """Where one setting's value came from."""

    origin: Origin
    name: str
    """The flag, the variable, or `FILE:LINE: key`; empty for the model's own default."""


@dataclass(frozen=True, slots=True)
class Mistake:
    """A wrong setting. Its text is one line."""

    place: str
    """Where the setting was given, such as `FILE:LINE: key` or an option."""
    problem: str
    """The rest of the line, which starts with a colon or a space."""
    keys: KeyPath = ()
    """Empty if the mistake is not in one value."""
    file: Path | None = None
    """None if the value is not from a file."""

    def __str__(self) -> str:
        return self.place + self.problem


class SettingsError(ConfigError):
    """Settings are wrong, missing or unknown. The message has a line for each mistake."""

    def __init__(self, mistakes: Sequence[Mistake], *, hint: str = "") -> None:
        super().__init__("\n".join(map(str, mistakes)), hint=hint)
        self.mistakes = mistakes


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadedSettings[Settings: BaseModel]:
    """Checked settings, and for each field where its value came from."""

    settings: Settings
    provenance: Mapping[str, Provenance]


@dataclass(frozen=True, slots=True, kw_only=True)
class GatheredSettings[Settings: BaseModel]:
    """Settings as they were given, whether valid or not."""

    settings: Settings | None
    """None if there is any mistake."""
    values: Mapping[str, Any]
    """The unchecked values by field. Settings that were not given are absent."""
    provenance: Mapping[str, Provenance]
    mistakes: Sequence[Mistake]
    notices: Sequence[Notice] = ()
    missing: Sequence[str] = ()
    """The required settings that were not given. Each has a line in `mistakes`."""

    def valid(self) -> Settings:
        """Return the settings. Raises `SettingsError` with every mistake if there is one."""
        if self.settings is None:
            raise SettingsError(self.mistakes)
        return self.settings


@dataclass(frozen=True, slots=True, kw_only=True)
class ConfigFile:
    """A TOML file that was read."""

    path: Path
    values: Mapping[str, Any]
    lines: Mapping[KeyPath, int] = field(default_factory=dict)

    def place(self, keys: Sequence[str | int]) -> str:
        """Describe where a key is, as `FILE:LINE: key`."""
        line = line_of(keys, self.lines)
        return f"{self.path}:{line}: {dotted(keys)}" if line else f"{self.path}: {dotted(keys)}"


def dotted(keys: Sequence[str | int]) -> str:
    """Write the path to a key as in `streams[0].name`."""
    return "".join(f"[{key}]" if isinstance(key, int) else f".{key}" for key in keys).removeprefix(".")


def flag_for(field: str) -> str:
    """Return the command-line option of a field: `node_id` becomes `--node-id`.

    `as_json` becomes `--json`. The field can't be called `json`, because pydantic models have a method of that name.
    """
    return "--json" if field == "as_json" else "--" + field.replace("_", "-")


def variable_for(component: str, field: str) -> str:
    """Return the environment variable of a component's field, such as `TIDEGATE_CORE_NODE_ID`."""
    return f"{ENVIRONMENT_PREFIX}_{component}_{field}".upper().replace("-", "_")


def load_settings[Settings: BaseModel](
    model: type[Settings],
    *,
    component: str,
    flags: Mapping[str, Any],
    environment: Mapping[str, str],
    file: Path | ConfigFile | None,
) -> LoadedSettings[Settings]:
    """Merge a component's settings from all sources and validate them.

    Args:
        model: The component's pydantic model.
        component: The component's name, as in `tidegate core`.
        flags: The command-line options, by field name; a flag that was not given is absent or None.
        environment: The environment variables; those of other programs are ignored.
        file: A TOML file whose top-level keys are the model's fields.

    Raises:
        ConfigError: a value is wrong, missing or unknown, or the file can't be read.
    """
    gathered = gather_settings(model, component=component, flags=flags, environment=environment, file=file)
    return LoadedSettings(settings=gathered.valid(), provenance=gathered.provenance)


def gather_settings[Settings: BaseModel](
    model: type[Settings],
    *,
    component: str,
    flags: Mapping[str, Any],
    environment: Mapping[str, str],
    file: Path | ConfigFile | None,
    beneath: Sequence[ConfigFile] = (),
    from_context: Callable[[Mapping[str, Any]], tuple[str, Mapping[str, str]]] | None = None,
) -> GatheredSettings[Settings]:
    """Like `load_settings`, but return the mistakes with the values instead of raising them.

    `from_context` receives the values that were given, and returns a context's name and the values that it adds.
    `beneath` has further files. A later one overrides an earlier one, and `file` overrides them all.

    Raises:
        ConfigError: the file can't be read.
    """
    shapes = {name: shape_of(info) for name, info in model.model_fields.items()}
    values: dict[str, Any] = {}
    provenance = dict.fromkeys(model.model_fields, Provenance(Origin.DEFAULT, ""))

    mistakes: list[Mistake] = []
    misspelt: set[str | None] = set()
    missing: list[str] = []

    def take(name: str, value: Any, source: Provenance) -> None:
        values[name] = _split_list(value, shapes[name])
        provenance[name] = source

    configs = [*beneath, *filter(None, [read_toml(file) if isinstance(file, Path) else file])]
    configs = [_with_todays_names(component, config, mistakes) for config in configs]
    files = {key: config for config in configs for key in config.values}
    for key, config in files.items():
        if key in shapes:
            take(key, config.values[key], Provenance(Origin.FILE, config.place((key,))))
        else:
            problem = f" is not a setting of {component}{_suggestion(key, shapes)}"
            mistakes.append(Mistake(config.place((key,)), problem, (key,), config.path))
            misspelt.add(_nearest(key, shapes))
    for name, variable, value in _from_environment(
        component, shapes, environment, mistakes=mistakes, misspelt=misspelt
    ):
        take(name, value, Provenance(Origin.ENVIRONMENT, variable))
    for name, value in flags.items():
        if value is not None:
            take(name, value, Provenance(Origin.FLAG, flag_for(name)))
    if from_context is not None:
        context, added = from_context(values)
        for name, value in added.items():
            take(name, value, Provenance(Origin.CONTEXT, f"context {context}"))

    settings = None
    unreadable: dict[KeyPath, str] = {}
    values = in_numbers(values, unreadable.__setitem__)
    try:
        settings = model.model_validate(values)
    except ValidationError as error:
        words = _ErrorFormatter(
            model=model, component=component, shapes=shapes, provenance=provenance, files=files, unreadable=unreadable
        )
        # A setting that is missing because of a typo has already been reported.
        details = [detail for detail in error.errors(include_url=False) if _missing_setting(detail) not in misspelt]
        missing += filter(None, map(_missing_setting, details))
        mistakes += dict.fromkeys(map(words.describe, details))
    return GatheredSettings(
        settings=None if mistakes else settings,
        values=values,
        provenance=provenance,
        mistakes=mistakes,
        missing=missing,
    )


def read_toml(file: Path) -> ConfigFile:
    """Read a TOML file. Raises `ConfigError` if it can't be read, is too large, or is not TOML."""
    return parse_toml(read_bytes(file, bytes_max=_CONFIG_FILE_BYTES_MAX), file)


def parse_toml(content: bytes, file: Path, bytes_max: int = _CONFIG_FILE_BYTES_MAX) -> ConfigFile:
    """Parse TOML, and record the line of each key. `file` is only the name that errors show, and need not exist.

    Raises:
        ConfigError: the content is too large, or is not TOML.
    """
    check_size(content, file, bytes_max=bytes_max)
    text = decode_text(content, source=str(file))
    try:
        return ConfigFile(path=file, values=tomllib.loads(text), lines=key_lines(text))
    except tomllib.TOMLDecodeError as error:
        place = _TOML_PLACE.search(str(error))
        if place is None:
            raise ConfigError(f"{file}: is not TOML: {error}") from error
        reason = str(error)[: place.start()]
        line = text.split("\n")[int(place[1]) - 1]
        found = line[int(place[2]) - 1 :][:1]
        if not found.isascii():  # word processors and web pages insert look-alike characters
            reason = f"{unicodedata.name(found, 'a strange character').lower()} instead of a plain one"
        hint = 'a number with a unit needs quotes, such as "10m"' if _UNQUOTED_UNIT.search(line) else ""
        raise ConfigError(f"{file}:{place[1]}: is not TOML: {reason} in column {place[2]}", hint=hint) from error
    except RecursionError as error:
        raise ConfigError(f"{file}: a value has too many levels of lists or tables") from error
    except ValueError as error:  # Python's limit on the digits of an integer
        raise ConfigError(f"{file}: a number has too many digits") from error


def _with_todays_names(component: str, config: ConfigFile, mistakes: list[Mistake]) -> ConfigFile:
    """Return the file as if it had been written today. Each key keeps its line."""
    values: dict[str, Any] = {}
    for key, value in config.values.items():
        name = todays_name(component, key)
        if config.values.get(name, value) != value and name != key:
            problem = f" and {config.place((name,))} are the same setting: give only {name}"
            mistakes.append(Mistake(config.place((key,)), problem, (key,), config.path))
        elif name not in DELETED_SETTINGS.get(component, ()):
            values[name] = value
    lines = {(todays_name(component, str(keys[0])), *keys[1:]): line for keys, line in config.lines.items()}
    return ConfigFile(path=config.path, values=values, lines=lines)


def _from_environment(
    component: str,
    shapes: Mapping[str, SettingShape],
    environment: Mapping[str, str],
    *,
    mistakes: list[Mistake],
    misspelt: set[str | None],
) -> list[tuple[str, str, str]]:
    """Return the component's variables as (field, variable, text). Empty ones count as unset, for Compose files.

    An unknown variable is a mistake only if it looks like a typo, because Kubernetes sets TIDEGATE_CORE_PORT and the
    like in every container when a service is called tidegate-core. `misspelt` gets the setting that was meant.
    """
    found: list[tuple[str, str, str]] = []
    by_variable = {variable_for(component, field): field for field in shapes}
    renamed = {variable_for(component, old): name for old, name in FORMER_SETTINGS.get(component, {}).items()}
    prefix = variable_for(component, "")
    for variable in sorted(environment):
        if not variable.startswith(prefix) or not environment[variable]:
            continue
        field = by_variable.get(variable)
        if variable in renamed:
            mistakes.append(Mistake(variable, f" is now called {variable_for(component, renamed[variable])}"))
        elif field is None:
            near = difflib.get_close_matches(variable[len(prefix) :], [f.upper() for f in shapes], 1, _TYPO_SIMILARITY)
            if near and not _SERVICE_LINK.search(variable):
                mistakes.append(Mistake(variable, f" is not a setting of {component}; did you mean {prefix}{near[0]}?"))
                misspelt.add(near[0].lower())
        elif shapes[field].kind is SettingKind.TABLES:
            mistakes.append(Mistake(variable, f": {field} holds tables, so it can be set only in a --config file"))
        else:
            found.append((field, variable, environment[variable]))
    return found


def _missing_setting(detail: ErrorDetails) -> str:
    """Return the name of the top-level setting that an error reports as missing, or else an empty string."""
    return str(detail["loc"][0]) if detail["type"] == "missing" and len(detail["loc"]) == 1 else ""


def _split_list(value: Any, shape: SettingShape) -> Any:
    if shape.kind is SettingKind.LIST and isinstance(value, str):
        return [item.strip() for item in value.split(",")]
    return value


@dataclass(frozen=True, slots=True, kw_only=True)
class _ErrorFormatter:
    """Turns pydantic's validation errors into one-line messages."""

    model: type[BaseModel]
    component: str
    shapes: Mapping[str, SettingShape]
    provenance: Mapping[str, Provenance]
    files: Mapping[str, ConfigFile]
    """By setting, the file that has it."""
    unreadable: Mapping[KeyPath, str]
    """Why each of these values is no duration or size."""

    def describe(self, detail: ErrorDetails) -> Mistake:
        """Return the mistake for one validation error."""
        location = detail["loc"]
        if not location:  # a rule that involves several fields
            return Mistake(self.component, f": {_own_message(detail)}")
        name = str(location[0])
        if self.provenance[name].origin is Origin.DEFAULT and detail["type"] == "missing":
            return self._missing(name)
        keys: list[str | int] = [name]
        owner = self.model.model_fields[name]
        shape = self.shapes[name]
        for step in location[1:]:
            if isinstance(step, int):
                keys.append(step)
                shape = shape.item or shape
                continue
            table = nested_model(owner)
            if table is None:  # a step in pydantic's own schema (a union branch), not a settings key
                continue
            keys.append(step)
            if detail["type"] == "extra_forbidden" and (step == location[-1] or step not in fields_by_key(table)):
                return self._at(keys, f" is unknown{_suggestion(str(step), fields_by_key(table))}")
            owner = fields_by_key(table)[str(step)]
            shape = shape_of(owner)
        if detail["type"] == "missing":
            return self._at(keys, f" is missing: {shape.allowed}")
        if detail["type"] in {"value_error", "assertion_error"}:
            return self._at(keys, f": {_own_message(detail)}")
        shown = "the value" if holds_secret(owner) else _shown(detail["input"])
        if quantity := quantity_of(str(keys[-1])):
            problem = self.unreadable.get(location, f"{shown} is not {shape.allowed}, in {quantity.unit}")
            return self._at(keys, f": {problem}")
        is_one_table = shape.kind is SettingKind.TABLES and shape.item and isinstance(detail["input"], dict)
        remedy = f"; write [[{name}]]" if is_one_table and keys == [name] else ""
        return self._at(keys, f": {shown} is not {shape.allowed}{remedy}")

    def _missing(self, name: str) -> Mistake:
        what = self.model.model_fields[name].description or self.shapes[name].allowed
        how = f"{flag_for(name)}, {variable_for(self.component, name)}, or {name} in a --config file"
        if self.shapes[name].kind is SettingKind.TABLES:
            how = f"[[{name}]] in a --config file"
        return Mistake(self.component, f": {name} is missing: {what.rstrip('.')}; give {how}")

    def _at(self, keys: Sequence[str | int], problem: str) -> Mistake:
        """Return a mistake at the place where the value at `keys` was given."""
        source = self.provenance[str(keys[0])]
        if source.origin is Origin.FILE:
            file = self.files[str(keys[0])]
            return Mistake(file.place(keys), problem, tuple(keys), file.path)
        inside = "".join(f"[{key}]" if isinstance(key, int) else f".{key}" for key in keys[1:])
        return Mistake((source.name or f"{self.component}: {keys[0]}") + inside, problem, tuple(keys))


def _own_message(detail: ErrorDetails) -> str:
    """Return the message of a model's own validator on one line, without pydantic's prefix."""
    raised = detail.get("ctx", {}).get("error")
    return " ".join(str(raised if raised is not None else detail["msg"]).split())


def _shown(value: Any) -> str:
    text = hide_password(" ".join(repr(value).split()))
    return text if len(text) <= _SHOWN_VALUE_LENGTH_MAX else text[: _SHOWN_VALUE_LENGTH_MAX - 3] + "..."


def _nearest(key: str, known: Mapping[str, object]) -> str | None:
    near = difflib.get_close_matches(key.replace("-", "_").lower(), list(known), 1, _SUGGESTION_SIMILARITY)
    return near[0] if near else None


def _suggestion(key: str, known: Mapping[str, object]) -> str:
    near = _nearest(key, known)
    return f"; did you mean {near}?" if near else f"; the settings are {', '.join(known)}"
