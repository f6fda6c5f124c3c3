"""Imports the model of a component's settings."""

import importlib

from pydantic import BaseModel, create_model

from tidegate_admin.components import Component
from tidegate_admin.extras import extra_required
from tidegate_runtime.observability.logs import LogSettings


def settings_model(component: Component) -> type[BaseModel]:
    """Return the model of all of a component's settings, including the log settings.

    Raises:
        ConfigError: a package that the settings need is not installed.
    """
    with extra_required(" ".join(component.words), component.name):
        module = importlib.import_module(f"{component.package}.settings")
    model: type[BaseModel] = getattr(module, component.settings_name)
    return create_model(component.settings_name, __base__=(LogSettings, model))
