"""Keeps `edge install` from stopping a topic on which the site has forwarded readings."""

from contextlib import suppress
from typing import cast

from tidegate_admin.install.installation import Installation
from tidegate_edge.configuration.desired import DesiredConfiguration
from tidegate_edge.devices.forwarding import Forwarding, narrowing
from tidegate_edge.event_log.opening import may_exist
from tidegate_edge.settings import EdgeSettings
from tidegate_wire.errors import ConfigError, RefusedError


def install_edge(installation: Installation, settings_text: str, *, may_stop_readings: bool) -> None:
    """Install an edge's settings. The filters that count are those after the desired configuration has overridden them.

    Raises:
        RefusedError: the settings would stop readings, and nothing was written.
        ConfigError, OSError: see `Installation.install`.
    """
    after = DesiredConfiguration(cast("EdgeSettings", installation.parse(settings_text)))
    has_log = may_exist(after.settings.data_dir)
    if has_log and not may_stop_readings and (refusal := _refusal(installation, after)):
        raise RefusedError(
            refusal, outcome="nothing was installed", hint="correct it, or add --may-stop-readings if that is meant"
        )
    installation.install(settings_text)
    if has_log and may_stop_readings:
        after.forwarded.give_consent(after.settings)


def _refusal(installation: Installation, after: DesiredConfiguration) -> str:
    if refusal := Forwarding(after.settings).refusal(after.forwarded.topics):
        return refusal
    if not after.forwarded.is_complete and installation.config.exists():
        with suppress(ConfigError):  # the command may be correcting the file
            before = DesiredConfiguration(cast("EdgeSettings", installation.settings()))
            return narrowing(before.settings, after.settings)
    return ""
