"""Limits the `tidegate` command to what the edge's package and image can run."""

from collections.abc import Sequence
from itertools import takewhile
from typing import Any, Final

from tidegate_runtime.hints import as_root

SITE_COMMANDS: Final = (
    *("edge", "doctor edge", "init edge", "config explain edge", "device password-file"),
    *("manual", "version", "completion"),
)

_HELP: Final = """Tidegate is a store-and-forward gateway from MQTT to Kafka.

This machine has only its edge, which stores the devices' MQTT messages on disk and forwards them. All other commands,
such as `status`, run on a server.

\b
Examples:
  {doctor}
  tidegate edge --help
  tidegate manual
"""
_EPILOG: Final = """Run `tidegate COMMAND -h` for a command's examples and options.
To report a bug, see `tidegate manual SECURITY`.
"""


def runs_at_a_site(arguments: Sequence[str]) -> bool:
    """Whether the words before the first option begin with a site's command, or are the beginning of one."""
    words = list(takewhile(lambda word: not word.startswith("-"), arguments))
    return any(words[: len(command)] == command[: len(words)] for command in map(str.split, SITE_COMMANDS))


def limit_to_a_site(tidegate: Any) -> None:
    """Remove all other commands, so that the help, the completions and the hints offer only those that work."""
    _remove_others(tidegate, [])
    tidegate.help, tidegate.epilog = _HELP.format(doctor=as_root("tidegate doctor edge")), _EPILOG


def _remove_others(group: Any, words: list[str]) -> None:
    for name, command in list(getattr(group, "commands", {}).items()):
        if runs_at_a_site([*words, name]):
            _remove_others(command, [*words, name])
        else:
            del group.commands[name]
            group.help = group.short_help  # its examples are a server's
