"""Checks a user's settings file as the component that gets it will, so that a mistake shows before anything starts."""

import os
from pathlib import Path
from typing import Any

from tidegate_admin.components import ComponentName, component_named
from tidegate_admin.settings.loading import load_settings
from tidegate_admin.settings.models import settings_model


def checked_settings(name: ComponentName, file: Path, **flags: str) -> Any:
    """Return the settings that the component would have with this file and these options.

    Raises:
        ConfigError: the file can't be read, a setting is wrong, or the component's extra is not installed.
    """
    model = settings_model(component_named(name))
    return load_settings(model, component=name.value, flags=flags, environment=os.environ, file=file).settings
