"""Writes and edits TOML. An edit keeps the comments and the layout of everything that it does not change.

Files are read with `tomllib`, so a running component never loads this module. Every function raises `ConfigError` for
text that TOML can't hold.
"""

import re
import tomllib
from collections.abc import Mapping, MutableMapping
from typing import Any, Final

import tomlkit
from tomlkit.items import Item

from tidegate_wire.errors import ConfigError

_ESCAPE: Final = re.compile(r"\\.")


def settings_lines(values: Mapping[str, Any]) -> str:
    """Return one line `key = value` for each value."""
    return "".join(f"{tomlkit.key(key).as_string()} = {_item(value).as_string()}\n" for key, value in values.items())


def with_values(text: str, values: Mapping[str, Any]) -> str:
    """Return a document with these top-level values. None removes a key.

    An existing key keeps its place and its comment. New keys go first, where no table's header can precede them.
    """
    document = tomlkit.parse(text)
    for key, value in values.items():
        if value is None or (key in document and not _is_plain_value(document.item(key))):
            document.pop(key, None)
    new = {key: value for key, value in values.items() if value is not None and key not in document}
    _update(document, {key: value for key, value in values.items() if key in document})
    return settings_lines(new) + document.as_string()


def with_table(text: str, parent: str, name: str, values: Mapping[str, Any] | None) -> str:
    """Return a document in which the table `[parent.name]` has exactly these values. None removes the table."""
    document = tomlkit.parse(text)
    tables = document.setdefault(parent, tomlkit.table(is_super_table=True))
    if values is None:
        tables.pop(name, None)
    elif name in tables:
        for key in tables[name].keys() - values.keys():
            del tables[name][key]
        _update(tables[name], values)
    else:
        tables[name] = {key: _item(value) for key, value in values.items()}
    edited = document.as_string()
    if tomllib.loads(edited).get(parent, {}) == tables.unwrap() and _others(edited, parent) == _others(text, parent):
        return edited
    # Among dotted keys, tomlkit puts a new table's header before keys that don't belong to it.
    plain = {one: {key: _item(value) for key, value in table.items()} for one, table in tables.unwrap().items()}
    return settings_lines(_others(text, parent)) + tomlkit.dumps({parent: plain})


def _others(text: str, parent: str) -> dict[str, Any]:
    return {key: value for key, value in tomllib.loads(text).items() if key != parent}


def _is_plain_value(item: object) -> bool:
    """Whether the item is written as `key = value`, and not as tables with headers or as dotted keys."""
    return isinstance(item, Item) and not (item.is_table() or item.is_aot())


def _update(table: MutableMapping[str, Any], values: Mapping[str, Any]) -> None:
    for key, value in values.items():
        if table.get(key) != value:
            table[key] = _item(value)


def _item(value: Any) -> Item:
    """Return a value in its one-line form, in TOML 1.0."""
    holder = tomlkit.array()
    holder.append(value)
    # tomlkit writes the escape character as `\e`, which `tomllib` can't read.
    text = _ESCAPE.sub(lambda found: r"\u001b" if found[0] == r"\e" else found[0], holder.as_string()[1:-1])
    try:
        text.encode()
    except UnicodeEncodeError as error:
        raise ConfigError(
            f"{value!r} is not UTF-8, so TOML can't hold it", hint="if it is a path, rename the file or the directory"
        ) from error
    return tomlkit.value(text)
