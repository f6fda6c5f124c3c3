"""Describes each setting of a component, for `config explain`, `init` and the reference page."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from datetime import date, time
from enum import Enum
from pathlib import Path
from typing import Any, Final

from pydantic import BaseModel, SecretStr
from pydantic.fields import FieldInfo

from tidegate_admin.settings.loading import GatheredSettings, Origin, Provenance, flag_for, variable_for
from tidegate_admin.settings.shapes import (
    SettingKind,
    fields_by_key,
    has_secrets,
    holds_secret,
    nested_model,
    shape_of,
    unit_of,
)

_HIDDEN: Final = "***"


@dataclass(frozen=True, slots=True, kw_only=True)
class SettingFacts:
    """One setting's value, origin and description, as plain data."""

    name: str
    value: Any
    """The validated value, or the raw value if validation failed. None means unset."""
    default: Any
    missing: bool
    """Whether the setting is required and was not given."""
    origin: str
    """One of wanted (the desired configuration), flag, environment, file or default."""
    source: str
    """The origin in words: the option, the variable, or the file and line."""
    description: str
    unit: str
    allowed: str
    option: str | None
    """None if the setting can be given only in a file."""
    variable: str | None

    @property
    def only_in_file(self) -> bool:
        """Whether the setting can be given only in a file."""
        return self.option is None

    @property
    def ways(self) -> str:
        """The option and the variable."""
        return f"{self.option}, {self.variable}"

    def as_dict(self) -> dict[str, Any]:
        """Return the facts as a JSON object."""
        return asdict(self)


def setting_facts(
    model: type[BaseModel], gathered: GatheredSettings[BaseModel] | None, *, component: str
) -> list[SettingFacts]:
    """Describe each setting, in the model's order. Without `gathered`, describe the defaults."""
    fields = fields_by_key(model)
    if gathered is not None and has_secrets(model):
        gathered = replace(gathered, values={key: _masked(one, fields[key]) for key, one in gathered.values.items()})
    return [_facts(name, field, gathered, component) for name, field in fields.items()]


def _masked(raw: Any, field: FieldInfo | None) -> Any:
    """Hide the secrets in a value that has not been validated. An unknown key may be a misspelt or misplaced secret."""
    if field is not None and (table := nested_model(field)) is not None:
        if isinstance(raw, list):
            return [_masked(one, field) for one in raw]
        if isinstance(raw, dict):
            fields = fields_by_key(table)
            return {key: _masked(one, fields.get(key)) for key, one in raw.items()}
    return _HIDDEN if field is None or holds_secret(field) else raw


def _facts(name: str, field: FieldInfo, gathered: GatheredSettings[BaseModel] | None, component: str) -> SettingFacts:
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
        source="nowhere: it is required" if missing else _source(provenance),
        description=" ".join((field.description or "").split()).rstrip(".") + ".",
        unit=unit_of(name),
        allowed=shape.allowed,
        option=None if in_file_only else flag_for(name),
        variable=None if in_file_only else variable_for(component, name),
    )


def _source(provenance: Provenance) -> str:
    words = {
        Origin.DESIRED: f"desired configuration, {provenance.name}",
        Origin.FLAG: f"option {provenance.name}",
        Origin.ENVIRONMENT: f"environment variable {provenance.name}",
        Origin.FILE: f"file {provenance.name}",
        Origin.CONTEXT: f"the saved {provenance.name}",
        Origin.DEFAULT: provenance.name or "its default",
    }
    return words[provenance.origin]


def plain(value: Any) -> Any:
    """Convert a value to the types that JSON and TOML have."""
    if isinstance(value, BaseModel):
        return {field.alias or name: plain(getattr(value, name)) for name, field in type(value).model_fields.items()}
    if isinstance(value, SecretStr):
        return _HIDDEN
    if isinstance(value, Mapping):
        return {str(key): plain(item) for key, item in value.items()}
    if isinstance(value, Enum):
        return value.value
    if isinstance(value, Path | date | time):
        return str(value)
    if isinstance(value, Sequence) and not isinstance(value, str | bytes):
        return [plain(item) for item in value]
    return value
