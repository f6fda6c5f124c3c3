"""Describes each setting of a component, for `config explain`, `init` and the reference page."""

from __future__ import annotations

import json
import textwrap
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from enum import Enum
from pathlib import Path
from typing import Any, Final

from pydantic import BaseModel
from pydantic.fields import FieldInfo

from tidegate_cli.configuration.loading import GatheredSettings, Origin, Provenance, flag_for, variable_for
from tidegate_cli.configuration.shapes import SettingKind, former_names, shape_of, unit_of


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
    return [_facts(name, field, gathered, component) for name, field in model.model_fields.items()]


def former_facts(model: type[BaseModel], facts: Sequence[SettingFacts], *, component: str) -> list[dict[str, Any]]:
    """Return JSON entries under the old names of renamed settings, for programs that still look those up."""
    today = {fact.name: fact for fact in facts}
    return [
        today[name].as_dict()
        | {"name": former, "option": flag_for(former), "variable": variable_for(component, former), "renamed_to": name}
        for former, name in former_names(model).items()
    ]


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
        Origin.WANTED: f"desired configuration, {provenance.name}",
        Origin.FLAG: f"option {provenance.name}",
        Origin.ENVIRONMENT: f"environment variable {provenance.name}",
        Origin.FILE: f"file {provenance.name}",
        Origin.CONTEXT: f"the saved {provenance.name}",
        Origin.DEFAULT: "its default",
    }
    return words[provenance.origin]


def plain(value: Any) -> Any:
    """Convert a value to the types that JSON and TOML have."""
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


# The settings file that `tidegate init` writes. Required settings have an example value, and the rest are commented
# out. A `#` without a space after it marks a commented-out setting, and `# ` marks prose.


_WIDTH: Final = 100

_TLS: Final = {
    "tls_certificate": "/etc/tidegate/tls/this-component.crt",
    "tls_key": "/etc/tidegate/tls/this-component.key",
    "tls_authorities": "/etc/tidegate/tls/authority.crt",
}

_EXAMPLES: Final[Mapping[str, Mapping[str, Any]]] = {
    "core": _TLS
    | {
        "data_dir": "/var/lib/tidegate/core",
        "advertise": "127.0.0.1:9092",
        "voters": ["1@127.0.0.1:9092"],
        "ready_file": "/run/tidegate/core.json",
        "metrics_listen": "127.0.0.1:9464",
        "topic_defaults": {"retention.ms": "604800000"},
    },
    "bridge": _TLS
    | {
        "listen": "127.0.0.1:1884",
        "broker": "mqtt://127.0.0.1:1883",
        "core": ["127.0.0.1:9092"],
        "bridge_id": "bridge-1",
        "ready_file": "/run/tidegate/bridge.json",
        "metrics_listen": "127.0.0.1:9465",
    },
    "edge": _TLS
    | {
        "id": "plant-7",
        "tls_listen": "0.0.0.0:8883",
        "password_file": "/etc/tidegate/passwords",
        "acl_file": "/etc/tidegate/acl",
        "uplink": "mqtt://127.0.0.1:1884",
        "data_dir": "/var/lib/tidegate/edge",
        "streams": [{"name": "alarms", "topics": ["plant/+/alarm"], "partition_by": "device"}],
        "backlog_events_max": 10_000_000,
        "ready_file": "/run/tidegate/edge.json",
        "metrics_listen": "127.0.0.1:9466",
    },
    "sim": _TLS
    | {
        "target": ["mqtt://127.0.0.1:1883"],
        "ledger": "ledger.jsonl",
        "flash_dir": "ledger.jsonl.flash",
        "trace": "bundled",
        "power_loss_interval_s": 60.0,
        "disconnect_interval_s": 30.0,
        "status_file": "status.json",
        "ready_file": "sim.json",
    },
}
"""Example values, by component, for settings that have neither a default nor `Field(examples=...)`."""

_GIVEN: Final = frozenset({("bridge", "listen")})
"""Settings that the model does not require, but that the template fills in because the component needs them."""

_INSTEAD_OF: Final = {("bridge", "broker"): "listen"}
"""Settings that exclude another one."""


def config_template(model: type[BaseModel], *, component: str) -> str:
    """Return the text of the settings file.

    Args:
        model: The component's settings.
        component: Its name, as in `tidegate core`.
    """
    command = component.replace("-", " ")
    head = [
        f"# Settings of `tidegate {command}`: run it with tidegate {command} --config FILE",
        "#",
        "# A line that starts with # and no space is a setting, with its default or an example value. Remove the #",
        "# to set it. An option or an environment variable overrides this file;",
        f"# `tidegate config explain {component} --config FILE` shows which value is used, and why.",
    ]
    facts = setting_facts(model, None, component=component)
    examples = {name: field.examples[0] for name, field in model.model_fields.items() if field.examples}
    examples |= _EXAMPLES.get(component, {})
    plain = [_setting(fact, component, examples.get(fact.name)) for fact in facts if not fact.only_in_file]
    tables = [_tables(fact, examples[fact.name]) for fact in facts if fact.only_in_file]  # TOML wants them last
    return "\n\n".join(["\n".join(head), *plain, *tables]) + "\n"


def _setting(fact: SettingFacts, component: str, example: Any) -> str:
    value = fact.default if example is None else example
    if value is None:
        return "\n".join([*_words(fact), f"# Unset by default: {fact.name} = ..."])
    line = f"{fact.name} = {_toml(value)}"
    given = fact.missing or (component, fact.name) in _GIVEN
    comments = _words(fact)
    instead_of = _INSTEAD_OF.get((component, fact.name))
    if instead_of is not None:
        return "\n".join([*comments, f"# Instead of {instead_of}: {line}"])
    if given:
        comments.append("# Required.")
    elif fact.default is None:
        comments.append("# Unset by default; an example:")
    return "\n".join([*comments, line if given else f"#{line}"])


def _tables(fact: SettingFacts, example: Any) -> str:
    rows = example if isinstance(example, list) else [example]
    header = f"[[{fact.name}]]" if isinstance(example, list) else f"[{fact.name}]"
    default = "your value replaces the default" if fact.default else "none by default"
    lines = [*_words(fact), f"# Only in a file; {default}. An example:"]
    for row in rows:
        lines += [f"#{header}", *(f"#{_key(key)} = {_toml(value)}" for key, value in row.items())]
    return "\n".join(lines)


def _words(fact: SettingFacts) -> list[str]:
    ways = "" if fact.only_in_file else f" Also {fact.option} or {fact.variable}."
    limits = f"{fact.allowed[0].upper()}{fact.allowed[1:]}{f', in {fact.unit}' if fact.unit else ''}."
    return [
        f"# {line}"
        for text in (fact.description, limits + ways)
        for line in textwrap.wrap(text, _WIDTH, break_on_hyphens=False)
    ]


def _key(key: str) -> str:
    return key if key.replace("_", "").replace("-", "").isalnum() else json.dumps(key)


def _toml(value: Any) -> str:
    """Format a plain value as TOML, whose strings and numbers can be written as in JSON."""
    if isinstance(value, list):
        return f"[{', '.join(map(_toml, value))}]"
    return json.dumps(value, ensure_ascii=False)
