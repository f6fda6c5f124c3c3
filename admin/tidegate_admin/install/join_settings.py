"""Chooses the settings that a joining machine gives the gateway, and those that a replacement takes from it."""

import json
import tomllib
from collections.abc import Callable, Mapping
from typing import Any, Final

from tidegate_admin.install.installation import Installation
from tidegate_admin.install.preflight import check_ports
from tidegate_admin.notices import Notice
from tidegate_admin.settings.quantities import in_numbers
from tidegate_edge.configuration.desired import SITE_ONLY
from tidegate_edge.settings import EdgeSettings
from tidegate_runtime.enrolment.site_list import settings_fit
from tidegate_runtime.former_settings import with_todays_names
from tidegate_runtime.hints import as_root
from tidegate_runtime.toml_text import with_values
from tidegate_wire.errors import TidegateError

_OF_MACHINE: Final = frozenset(
    {"id", "uplink", "join", "tls_certificate", "tls_key", "tls_authorities"}
    | {"data_dir", "ready_file", "sd_card_bytes", "allow_volatile_storage"}
)
"""These come from the token, or describe the hardware."""
_HARMLESS: Final = frozenset(
    {"tls_require_certificate", "use_username_as_clientid", "client_id_prefix", "log_level", "log_format"}
)
_STAYS: Final = (SITE_ONLY - _HARMLESS) | {"proxy"}
"""Files, access rules and secrets. The gateway learns only that they are set."""
_GUARDS: Final = frozenset({"password_file", "acl_file", "client_id_prefix"})
_LISTENS: Final = frozenset({"listen", "tls_listen", "listen_ws", "listen_wss"})


def settings_to_send(settings_text: str, given: Mapping[str, str], defaults: Mapping[str, str]) -> dict[str, Any]:
    """Return the settings for the site list. None stands for a value that stays here, and "" for a removed one."""
    values = {name: "" for name, value in given.items() if not value} | in_numbers(tomllib.loads(settings_text))
    chosen = {
        name: None if name in _STAYS and value != "" else value
        for name, value in with_todays_names("edge", values).items()
        if name not in _OF_MACHINE and value != defaults.get(name)
    }
    for name in sorted(chosen, key=lambda name: -len(json.dumps(chosen[name]))):
        if not settings_fit(chosen):
            chosen[name] = None
    return chosen


def with_inherited(
    installation: Installation,
    settings_text: str,
    offered: Mapping[str, Any],
    own: Mapping[str, Any],
    notify: Callable[[Notice], None],
) -> str:
    """Add the replaced edge's settings that work here. `own`, from `settings_to_send`, overrides them."""
    known = EdgeSettings.model_fields.keys() | _HARMLESS
    offered = with_todays_names("edge", offered)
    offered = {name: value for name, value in offered.items() if name in known - _OF_MACHINE and name not in own}
    missing = {name for name, value in offered.items() if value is None or name in _STAYS}
    if missing & _GUARDS:  # a listener would admit the devices that the old edge kept out
        missing |= offered.keys() & _LISTENS
    taken: list[str] = []
    reasons: dict[str, str] = {}
    for name in 2 * sorted(offered.keys() - missing):  # a setting may need one that follows it
        if name in taken:
            continue
        try:
            text = with_values(settings_text, {name: offered[name]})
            installation.parse(text)
            if not installation.is_image:
                check_ports(installation, text, only=name)
        except (TidegateError, ValueError, TypeError) as error:
            reasons[name] = error.problem if isinstance(error, TidegateError) else str(error)
        else:
            settings_text = text
            taken.append(name)
            reasons.pop(name, None)
    if taken:
        notify(Notice("note", f"this edge has taken over the old edge's {', '.join(taken)}"))
    for name, reason in reasons.items():
        notify(Notice("warning", f"the old edge's {name} does not work here: {reason}"))
    if missing:
        remedy = f"set what the site still needs with `{as_root('tidegate edge install --set NAME=VALUE')}`"
        notify(Notice("warning", f"this edge lacks the old edge's {', '.join(sorted(missing))}; {remedy}"))
    return settings_text
