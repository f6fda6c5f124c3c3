"""Reads and writes mappings as TOML, with a `[[mapping]]` table for each."""

from collections.abc import Iterable
from pathlib import Path
from typing import Final

import tomlkit

from tidegate_admin.settings.loading import parse_toml
from tidegate_runtime.files import read_bytes
from tidegate_values.mappings import TopicMapping
from tidegate_wire.errors import ConfigError

_FILE_BYTES_MAX: Final = 16 * 1024 * 1024
_HINT: Final = 'begin each mapping with the lines [[mapping]] and topic = "FILTER"'


def to_toml(mappings: Iterable[TopicMapping]) -> str:
    """Return a document that `read_toml` reads back."""
    tables = [mapping.to_dict() for mapping in mappings]
    return tomlkit.dumps({"mapping": tables}) if tables else ""


def read_toml(path: Path) -> list[TopicMapping]:
    """Read and check all mappings of a file.

    Raises:
        ConfigError: the file can't be read, or one of its mappings is wrong.
    """
    document = dict(parse_toml(read_bytes(path, bytes_max=_FILE_BYTES_MAX), path, _FILE_BYTES_MAX).values)
    tables = document.pop("mapping", None)
    if document:
        raise ConfigError(f"{path}: {min(document)!r} is outside of a [[mapping]] table", hint=_HINT)
    if not tables or not isinstance(tables, list) or not all(isinstance(table, dict) for table in tables):
        raise ConfigError(f"{path} has no [[mapping]] table", hint=_HINT)
    mappings: dict[str, TopicMapping] = {}
    for number, table in enumerate(tables, 1):
        try:
            mapping = TopicMapping.parse(table)
        except ConfigError as error:
            raise ConfigError(f"{path}, mapping {number}: {error}", hint=error.hint) from error
        if mappings.setdefault(mapping.topic, mapping) is not mapping:
            raise ConfigError(f"{path} has two mappings for {mapping.topic!r}", hint="combine them into one")
    return list(mappings.values())
