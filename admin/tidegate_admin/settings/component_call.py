"""Collects the settings of a component: its options, environment and file, a context, and its desired configuration."""

import os
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from tidegate_admin.components import Component
from tidegate_admin.notices import Notice
from tidegate_admin.settings.image_files import beneath_installed_edge, installed_file, named_file, preferring_installed
from tidegate_admin.settings.loading import GatheredSettings, Origin, Provenance, gather_settings
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_admin.trust.contexts.option_names import LOGIN_OPTIONS
from tidegate_wire.uplink.desired_config import overrides_in_words
lazy from tidegate_admin.trust.contexts.lookup import find_cluster
lazy from tidegate_edge.configuration.desired import DesiredConfiguration
lazy from tidegate_edge.former_defaults import FORMER_DEFAULTS, read_kept_defaults


@dataclass(frozen=True, slots=True, kw_only=True)
class ComponentCall:
    """A component, with the settings and the settings file that were given on the command line."""

    component: Component
    model: type[BaseModel]
    flags: Mapping[str, Any]
    file: Path | None
    context_name: str | None = None
    """The value of a sink's --context."""

    def gather(self) -> GatheredSettings[BaseModel]:
        """Collect the settings that the component starts with, and every mistake in them.

        Raises:
            ConfigError: the file can't be read.
        """
        notices: list[Notice] = []
        installed = installed_file("edge") if self.component.name == "edge" else None
        gathered = gather_settings(
            self.model,
            component=self.component.name,
            flags=self.flags,
            environment=os.environ,
            file=installed or self.file,
            beneath=beneath_installed_edge(installed, self.file) if installed else (),
            from_context=partial(self._from_context, notices) if self.component.is_reader else None,
        )
        return replace(gathered, notices=notices)

    def effective(self) -> GatheredSettings[BaseModel]:
        """As `gather`, but with an edge's stored desired configuration, and the former defaults that its site keeps."""
        gathered: GatheredSettings[Any] = self.gather()
        if self.component.name != "edge" or gathered.settings is None:
            return gathered
        found = DesiredConfiguration(gathered.settings)
        if found.unusable:
            return _with_kept_defaults(replace(gathered, notices=[Notice("warning", found.unusable)]))
        source = Provenance(Origin.DESIRED, f"version {found.stored.kept.version}, in {found.path}")
        provenance = {**gathered.provenance, **dict.fromkeys(found.kept_names, source)}
        places = [gathered.provenance[name].name or name for name in found.overridden]
        notices = [Notice("warning", overrides_in_words(places))] if places else []
        return _with_kept_defaults(replace(gathered, settings=found.settings, provenance=provenance, notices=notices))

    def _from_context(self, notices: list[Notice], values: Mapping[str, Any]) -> tuple[str, Mapping[str, str]]:
        """Return the context's name, and the address and login that it adds to a sink's settings."""
        given = {name: str(values[name]) for name in LOGIN_OPTIONS if name in values}
        core = values.get("core")
        if "client_properties" in given or not isinstance(core, list | None):
            return "", {}
        found = find_cluster(None if core is None else ",".join(map(str, core)), LoginOptions(given, self.context_name))
        notices += found.notices
        if (context := found.login.context) is None:
            return "", {}
        saved = {"core": context.core, **found.login.given}
        return context.name, {name: value for name, value in saved.items() if name not in values}


def _with_kept_defaults(gathered: GatheredSettings[Any]) -> GatheredSettings[BaseModel]:
    settings = gathered.valid()
    kept = read_kept_defaults(settings)
    if kept is None:
        doubt = (
            f"the event log in {settings.data_dir} can't be read; if the site began on 0.3.0 or earlier, these "
            f"defaults are twice as high: {', '.join(FORMER_DEFAULTS)}"
        )
        return replace(gathered, notices=[*gathered.notices, Notice("warning", doubt)])
    source = Provenance(Origin.DEFAULT, "the default of a site that began on 0.3.0 or earlier")
    provenance = {**gathered.provenance, **dict.fromkeys(kept, source)}
    return replace(gathered, settings=settings.model_copy(update=kept), provenance=provenance)


def config_file_from_environment(component: Component) -> Path | None:
    """Return the file that `TIDEGATE_<COMPONENT>_CONFIG` names, if any. A container prefers the installed one."""
    file = named_file(component.name)
    return preferring_installed(component.name, file) if file else installed_file(component.name)
