"""Lists the commands that also run on Windows and macOS. Every other command reports there that it needs Linux."""

import sys
from collections.abc import Sequence
from typing import Final

from tidegate_wire.errors import ConfigError

PORTABLE: Final = (
    *("acl", "command", "completion", "context", "group", "mapping", "status", "stream"),
    *("tail", "tui", "user", "verify", "version", "cluster health", "cluster restart"),
    *("manual", "site desired", "site doctor", "site logs"),
    *("site resend", "site restart", "site upgrade", "server quorum", "server rebalance", "server remove"),
)
"""The first words of the commands that only talk to a gateway."""

POSIX: Final = ("alarms", "config", "device", "init", "monitoring", "pki", "reader", "sim", "sink", "site")
"""These need the file locks, owners or signals that every system but Windows has, unless they install a service."""


def check_platform(words: Sequence[str]) -> None:
    """Raise `ConfigError` if this is not Linux, and all commands that start with these words need Linux."""
    if not any(one[: len(words)] == list(words[: len(one)]) for one in map(str.split, PORTABLE)):
        require_linux(words)


def require_linux(words: Sequence[str]) -> None:
    """Raise `ConfigError` for the command with these words, unless it can run on this system."""
    if (system := sys.platform) == "linux":
        return
    if system != "win32" and words[0] in POSIX and not {"install", "uninstall"} & set(words):
        return
    name = {"win32": "Windows", "darwin": "macOS"}.get(system, system)
    raise ConfigError(
        f"`tidegate {' '.join(words)}` needs Linux, and this is {name}",
        hint=f"run it on a Linux machine, or in {'WSL' if system == 'win32' else 'a container'}; "
        "commands that only talk to a gateway, such as status, tail and tui, also work here",
    )
