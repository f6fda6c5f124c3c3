"""Everything there is to say about each setting of a part: what it means, what it is, and why."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from enum import Enum
from pathlib import Path
from typing import Any

from pydantic import BaseModel
from pydantic.fields import FieldInfo

from tidegate.configuration import GatheredSettings, Origin, Provenance, flag_for, variable_for
from tidegate.setting_shapes import SettingKind, shape_of, unit_of


@dataclass(frozen=True, slots=True, kw_only=True)
class SettingFacts:
    """One setting, in what JSON and people can read."""

    name: str
    value: Any
    """As it is used; as it was given where something is wrong. None: unset."""
    default: Any
    missing: bool
    """It has to be given, and was not."""
    origin: str
    """flag, environment, file or default."""
    source: str
    """In words: the flag, the variable, the file with its line."""
    description: str
    unit: str
    allowed: str
    option: str | None
    """None: only a file can hold it."""
    variable: str | None

    @property
    def only_in_file(self) -> bool:
        """Whether neither an option nor a variable can hold it."""
        return self.option is None

    @property
    def ways(self) -> str:
        """The option and the variable."""
        return f"{self.option}, {self.variable}"

    def as_dict(self) -> dict[str, Any]:
        """For JSON."""
        return asdict(self)


def setting_facts(
    model: type[BaseModel], gathered: GatheredSettings[BaseModel] | None, *, part: str
) -> list[SettingFacts]:
    """The facts of each setting, in the model's order; without `gathered`, of the defaults."""
    return [_facts(name, field, gathered, part) for name, field in model.model_fields.items()]


def _facts(name: str, field: FieldInfo, gathered: GatheredSettings[BaseModel] | None, part: str) -> SettingFacts:
    default = None if field.is_required() else plain(field.get_default(call_default_factory=True))
    provenance = Provenance(Origin.DEFAULT, "") if gathered is None else gathered.provenance[name]
    missing = field.is_required() and provenance.origin is Origin.DEFAULT
    missing &= gathered is None or gathered.settings is None  # one setting may stand in for another
    value = default
    if gathered is not None and gathered.settings is not None:
        value = plain(getattr(gathered.settings, name))
    elif gathered is not None:
        value = plain(gathered.values.get(name, default))
    shape = shape_of(field)
    in_file_only = shape.kind is SettingKind.TABLES
    return SettingFacts(
        name=name,
        value=value,
        default=default,
        missing=missing,
        origin=provenance.origin.value,
        source="nowhere: it has to be given" if missing else _source(provenance),
        description=" ".join((field.description or "").split()).rstrip(".") + ".",
        unit=unit_of(name),
        allowed=shape.allowed,
        option=None if in_file_only else flag_for(name),
        variable=None if in_file_only else variable_for(part, name),
    )


def _source(provenance: Provenance) -> str:
    words = {
        Origin.FLAG: f"option {provenance.name}",
        Origin.ENVIRONMENT: f"environment variable {provenance.name}",
        Origin.FILE: f"file {provenance.name}",
        Origin.DEFAULT: "its default",
    }
    return words[provenance.origin]


def plain(value: Any) -> Any:
    """The value as JSON and TOML have it."""
    if isinstance(value, BaseModel):
        return {name: plain(getattr(value, name)) for name in type(value).model_fields}
    if isinstance(value, Mapping):
        return {str(key): plain(item) for key, item in value.items()}
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, Path):
        return str(value)
    if isinstance(value, Sequence) and not isinstance(value, str | bytes):
        return [plain(item) for item in value]
    return value
