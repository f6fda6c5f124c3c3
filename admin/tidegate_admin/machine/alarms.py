"""Installs the alarm service, with the rules of an operator's file."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Final

from tidegate_admin.contexts import store
from tidegate_admin.contexts.option_names import FILE_OPTIONS, LOGIN_OPTIONS
from tidegate_admin.desired.publishing import publish_folder
from tidegate_admin.machine.installation import Installation
from tidegate_admin.machine.sink import install_reader
from tidegate_admin.notices import Notice
from tidegate_admin.settings.loading import load_settings, read_toml
from tidegate_admin.units import number_of
from tidegate_runtime.files import read_text
from tidegate_runtime.toml_text import with_values

_KEPT: Final = ("core", "metrics_listen", "ready_file", "log_level", "log_format")
"""These settings, like the login, belong to the machine. So a new file of rules need not repeat them."""


def install(service: Installation, file: Path | None, given: Mapping[str, str]) -> list[Notice]:
    """Write the service's settings and unit. Without a file, the installed rules stay.

    Raises:
        TidegateError, OSError: the installed settings have not changed.
    """
    text = None
    if file is not None:
        own = read_toml(file).values
        # An error must name a line of the operator's file. The cluster is chosen later.
        flags = {} if "core" in own else {"core": "localhost:9092"}
        load_settings(service.model, component=service.component, flags=flags, environment={}, file=file)
        kept = {*_KEPT, *(LOGIN_OPTIONS if own.keys().isdisjoint(LOGIN_OPTIONS) else ())} - own.keys()
        before = read_toml(service.config).values if service.config.exists() else {}
        text = with_values(read_text(file), {name: value for name, value in before.items() if name in kept})
        given = {name: str(Path(own[name]).absolute()) for name in FILE_OPTIONS if name in own} | dict(given)
    notices = install_reader(service, given, text)
    settings = dict(service.settings())
    if any(rule.labels for rule in settings["alarm"]) and (context := store.find()) and context.ca_dir:
        notices += publish_folder(context.ca_dir)  # versions up to 0.3.0 kept the labels only in the folder
    counts = f"{number_of(len(settings['alarm']), 'rules')} and {number_of(len(settings['notify']), 'destinations')}"
    notices.append(Notice("note", f"{service.config} has {counts}"))
    if not settings["notify"]:
        notices.append(Notice("warning", "nobody is notified of alarms, because there is no [[notify]] table"))
    return notices
