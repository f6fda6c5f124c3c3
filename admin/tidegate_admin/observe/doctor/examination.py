"""Decides what `tidegate doctor` checks, from the component's settings or from the command's options."""

import importlib
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

from tidegate_admin.components import ComponentName, component_named
from tidegate_admin.extras import extra_required
from tidegate_admin.notices import Notice
from tidegate_admin.observe.doctor.checks import Check, checks, make_plan
from tidegate_admin.observe.doctor.findings import EXIT_SETTINGS, Finding, failed, ok, skipped
from tidegate_admin.observe.doctor.service import running_service
from tidegate_admin.service_names import ServiceName, installed_services
from tidegate_admin.settings.component_call import ComponentCall, config_file_from_environment
from tidegate_admin.settings.facts import setting_facts
from tidegate_admin.settings.loading import Mistake
from tidegate_admin.settings.models import settings_model
from tidegate_wire.errors import ConfigError
lazy from tidegate_admin.observe.doctor.sink import judge_destination


@dataclass(frozen=True, slots=True)
class Examination:
    """The findings about the settings, and the checks that follow from them."""

    about_settings: Sequence[Finding]
    checks: Iterator[Check]
    """Run each check before you take the next one, which may depend on its findings."""
    notices: Sequence[Notice] = ()


def settings_file_of(component: ComponentName, options: Mapping[str, str]) -> Path | None:
    """Return the component's settings file: the one in the environment, or without options the installed one."""
    installed = Path(os.environ.get("TIDEGATE_ROOT", "/"), f"etc/tidegate/{component.value}.toml")
    is_meant = not options and os.access(installed, os.F_OK)
    return config_file_from_environment(component_named(component)) or (installed if is_meant else None)


def named_sinks(component: ComponentName) -> list[str]:
    """Return the names under which further services of a component are installed."""
    services = installed_services(Path(os.environ.get("TIDEGATE_ROOT", "/")))
    return [one.instance for one in services if one.component == component.value and one.instance]


def settings_file_of_sink(component: ComponentName, name: str) -> Path:
    """Return the settings file of a named sink. Raises `ConfigError` if no such sink is installed."""
    service, names = ServiceName.from_option(component.value, name), named_sinks(component)
    if name not in names:
        hint = f"the installed names are {', '.join(names)}" if names else "leave out --name"
        raise ConfigError(f"this machine has no {component.value} named {name}", hint=hint)
    return Path(os.environ.get("TIDEGATE_ROOT", "/"), f"etc/tidegate/{service}.toml")


def examination(
    name: ComponentName | None, file: Path | None, options: Mapping[str, str], *, asks_running: bool = True
) -> Examination:
    """Plan the checks of a component. Without a component, the options alone determine them.

    Raises:
        ConfigError: the options do not fit together.
    """

    def checks_of(settings: Mapping[str, Any]) -> Iterator[Check]:
        return checks(make_plan(None if name is None else name.value, settings, file), asks_running=asks_running)

    if name is None:
        _check_options(file, options)
        return Examination([], checks_of(options))
    component = component_named(name)
    # A sink's own check logs in at its broker, with the broker's certificate settings.
    left_out = {"broker"} if component.is_sink else set()
    try:
        model = settings_model(component)
        flags = {setting: value for setting, value in options.items() if setting in model.model_fields}
        call = ComponentCall(component=component, model=model, flags=flags, file=file)
        service = running_service(component.name, file)
        gathered = call.gather() if service and service.is_foreign else call.effective()
    except ConfigError as error:
        given = {setting: value for setting, value in options.items() if setting not in left_out}
        return Examination([failed("settings", str(error), error.hint, EXIT_SETTINGS)], checks_of(given))
    values = {**options, **{fact.name: fact.value for fact in setting_facts(model, gathered, component=component.name)}}
    planned = checks_of({setting: value for setting, value in values.items() if setting not in left_out})
    if component.is_sink and not gathered.mistakes and not (service and service.is_foreign):
        planned = chain(planned, [Check(doing="connecting to the destination", run=partial(_destination, call))])
    return Examination(_judge_settings(call, gathered.mistakes, gathered.missing), planned, gathered.notices)


def _check_options(file: Path | None, options: Mapping[str, str]) -> None:
    if file is not None:
        raise ConfigError(
            "--config needs the name of the component that the file is for",
            hint=f"tidegate doctor edge --config {file}",
        )
    if 0 < sum(name.startswith("tls_") for name in options) < 3:
        raise ConfigError("--tls-certificate, --tls-key and --tls-authorities go together: give all or none")


def _judge_settings(call: ComponentCall, mistakes: Sequence[Mistake], missing: Sequence[str]) -> list[Finding]:
    name, file = call.component.name, call.file
    if not mistakes:
        where = file or "options, environment and defaults"
        return [ok("settings", f"{where}: {len(call.model.model_fields)} settings, all valid")]
    if file is None and len(missing) == len(mistakes):
        return [skipped("settings", f"no --config file, and no {', '.join(missing)}", f"tidegate init {name}")]
    how = f"tidegate config explain {name}" + (f" --config {file}" if file else "")
    return [failed("settings", str(mistake), how, EXIT_SETTINGS) for mistake in mistakes]


def _destination(call: ComponentCall) -> list[Finding]:
    """Check the destination of a sink whose settings are valid."""
    with extra_required(" ".join(call.component.words), call.component.name):
        service = importlib.import_module(f"{call.component.package}.service")
    return judge_destination(service.make_target(call.gather().valid()))
