"""Writes the settings file of `tidegate init`.

Required settings have an example value, and the rest are commented out. A `#` without a space after it marks a
commented-out setting, and `# ` marks prose.
"""

import textwrap
from collections.abc import Container, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from pydantic import BaseModel

from tidegate_admin.settings.facts import SettingFacts, setting_facts
from tidegate_admin.settings.quantities import quantity_of
from tidegate_admin.settings.shapes import fields_by_key, nested_model
from tidegate_admin.trust.ca.folder import CA_CERTIFICATE
from tidegate_runtime.toml_text import settings_lines
from tidegate_wire.errors import ConfigError

_WIDTH: Final = 100

_TLS: Final = {
    "tls_certificate": "/etc/tidegate/tls/this-component.crt",
    "tls_key": "/etc/tidegate/tls/this-component.key",
    "tls_authorities": f"/etc/tidegate/tls/{CA_CERTIFICATE}",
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
    "alarms": _TLS
    | {
        "sasl_username": "alarm-service",
        "sasl_password_file": "/etc/tidegate/alarms.password",
        "ready_file": "/run/tidegate/alarms.json",
        "metrics_listen": "127.0.0.1:9107",
        "alarm": [{"name": "freezer too warm", "topic": "freezers/+", "field": "celsius", "above": -15, "for": "10m"}],
        "notify": [{"url": "https://ops.example/alarms"}],
        "offline": [{"for": "14h", "labels": {"hours": "daytime"}}],
    },
}
"""Example values, by component, for settings that have neither a default nor `Field(examples=...)`."""

_GIVEN: Final = frozenset({("bridge", "listen")})
"""Settings that the model does not require, but that the template fills in because the component needs them."""

_INSTEAD_OF: Final = {
    ("bridge", "broker"): "listen",
    ("alarms", "core"): "the current context",
    ("alarms", "state"): "above and below",
    ("alarms", "normal"): "above and below, and beside state",
    ("alarms", "rises_by"): "above and below",
    ("alarms", "within"): "above and below, and beside rises_by",
    ("alarms", "unchanged_for"): "above, below and for",
    ("alarms", "silent_for"): "above, below and for",
}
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
    examples = {**_examples(model), **_EXAMPLES.get(component, {})}
    plain = [_setting(fact, component, examples.get(fact.name)) for fact in facts if not fact.only_in_file]
    tables = [  # TOML wants them last
        _tables(fact, examples[fact.name], nested_model(model.model_fields[fact.name]), component)
        for fact in facts
        if fact.only_in_file
    ]
    return "\n\n".join(["\n".join(head), *plain, *tables]) + "\n"


def _examples(model: type[BaseModel]) -> dict[str, Any]:
    return {name: field.examples[0] for name, field in fields_by_key(model).items() if field.examples}


def _setting(fact: SettingFacts, component: str, example: Any) -> str:
    value = fact.default if example is None else example
    if value is None:
        return "\n".join([*_words(fact), f"# Unset by default: {fact.name} = ..."])
    line = settings_lines({fact.name: value}).rstrip("\n")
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


def _tables(fact: SettingFacts, example: Any, model: type[BaseModel] | None, component: str) -> str:
    rows = example if isinstance(example, list) else [example]
    header = f"[[{fact.name}]]" if isinstance(example, list) else f"[{fact.name}]"
    default = "your value replaces the default" if fact.default else "none by default"
    lines = [*_words(fact), f"# Only in a file; {default}. An example:"]
    for row in rows:
        lines += [f"#{header}", *(f"#{line}" for line in settings_lines(row).splitlines())]
    if model is not None:
        lines += _further_settings(model, rows[-1], component)
    return "\n".join(lines)


def _further_settings(model: type[BaseModel], shown: Container[str], component: str) -> Iterator[str]:
    """Describe the settings of a table that its example does not have."""
    examples = _examples(model)
    for fact in setting_facts(model, None, component=component):
        if fact.name not in shown:
            value = examples.get(fact.name) if fact.default is None else fact.default
            yield from ("", *_comment(fact.description))
            if value is None:
                yield f"# Unset by default: {fact.name} = ..."
            elif instead_of := _INSTEAD_OF.get((component, fact.name)):
                yield f"# Instead of {instead_of}: {settings_lines({fact.name: value}).rstrip()}"
            else:
                if fact.default is None:
                    yield "# Unset by default; an example:"
                yield f"#{settings_lines({fact.name: value}).rstrip()}"


def _words(fact: SettingFacts) -> list[str]:
    ways = "" if fact.only_in_file else f" Also {fact.option} or {fact.variable}."
    limits = f"{fact.allowed[0].upper()}{fact.allowed[1:]}{f', in {fact.unit}' if fact.unit else ''}."
    if quantity := quantity_of(fact.name):
        limits += f" Or a {quantity.kind} in quotes, such as {quantity.examples}."
    return [*_comment(fact.description), *_comment(limits + ways)]


def _comment(text: str) -> list[str]:
    return [f"# {line}" for line in textwrap.wrap(text, _WIDTH, break_on_hyphens=False)]


def write_template(path: Path, text: str, *, force: bool, is_private: bool = False) -> None:
    """Create the file and its folder. Raises `ConfigError` if that fails, or if the file exists without `force`."""
    try:
        if not path.parent.exists():
            path.parent.mkdir(parents=True)
        with path.open("w" if force else "x", encoding="utf-8") as file:
            if is_private and path.is_file():
                path.chmod(0o600)
            file.write(text)
    except FileExistsError as error:
        raise ConfigError(
            f"--output: {path} already exists", hint="choose another file, or overwrite it with --force"
        ) from error
    except OSError as error:
        raise ConfigError(f"--output: {path}: can't be written: {error.strerror}") from error
