"""Decides how a message without an alarm is sent, from the options that Apprise declares. It does no I/O."""

import re
from collections.abc import Mapping
from typing import Any, Final

from apprise import NotifyBase

_SCALES: Final = ("priority", "level", "urgency")
_QUIET: Final = ("moderate", -1, "low", "passive", "silent", "lowest", "min", -2)
"""The steps below a scale's normal one. The first that a scale has is the loudest of them, and makes no sound."""
_LOUD: Final = (
    *("sound", "volume", "vibration", "critical", "critical_volume", "urgent", "call", "tts", "ping"),
    *("flash", "sticky", "modal", "repeat", "ack", "remind"),
)
_LOUD_HEADER: Final = re.compile("(x-)?((msmail-)?priority|prio|importance|call)", re.IGNORECASE)
_CALL: Final = re.compile(r"\b(call|voice)\b", re.IGNORECASE)
_ONLY_RING: Final = ("NotifyClawdCall", "NotifyLFGAlarm")


def rings(service: NotifyBase) -> bool:
    """Whether each message to this service is a phone call, or rings an alarm clock."""
    choices = [name for name, one in service.template_args.items() if _CALL.search(str(one.get("values")))]
    return type(service).__name__ in _ONLY_RING or any(_CALL.search(str(getattr(service, one, ""))) for one in choices)


def quiet_options(service: NotifyBase, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options from which a service was made, changed so that its messages disturb nobody."""
    quiet = {name: value for name, value in options.items() if name not in _LOUD}
    for name in _SCALES:
        values: Any = service.template_args.get(name, {}).get("values") or ()
        steps = values if isinstance(values, Mapping) else {one: one for one in values}
        if steps.get(getattr(service, name, None)) not in _QUIET:
            quiet.pop(name, None)
            if step := next((one for one in _QUIET if one in steps.values()), None):
                quiet[name] = step
    if headers := options.get("headers"):
        quiet["headers"] = {name: value for name, value in headers.items() if not _LOUD_HEADER.fullmatch(name)}
    # Without a chat id, a second Telegram service would look for the chat again, when Telegram has long forgotten it.
    if "silent" in service.template_args and not options.get("detect_owner"):
        quiet["silent"] = True
    return quiet
