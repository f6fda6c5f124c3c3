"""Talks to systemd, and writes paths in the syntax of its units."""

import os
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tidegate_runtime.hints import log_hint
from tidegate_runtime.readiness import EXITED, WAITING, WORKING
from tidegate_wire.errors import ConfigError, RefusedError

WORKING_WITHIN_S: Final = 30.0
"""How long a started service may take until it works."""


@dataclass(frozen=True, slots=True)
class ServiceState:
    """What systemd knows of a service."""

    pid: int
    """The main process, or 0 if there is none."""
    status: str
    """The service's last report (`tidegate_runtime.readiness`)."""


def is_booted(root: Path) -> bool:
    """Whether systemd is running, tested as sd_booted(3) does."""
    return (root / "run/systemd/system").is_dir()


def systemctl(*words: str) -> str:
    """Run systemctl, and return its output. Raises `RefusedError` if it fails."""
    done = subprocess.run(["systemctl", *words], capture_output=True, text=True, check=False)
    if done.returncode:
        hint = f"journalctl -u {words[-1].removesuffix('.service')} -n 20" if words[1:] else ""
        raise RefusedError(f"systemctl {' '.join(words)}: {' '.join(done.stderr.split())}", hint=hint)
    return done.stdout


def enable_in_image(unit: Path) -> None:
    """Enable a unit in the /etc/systemd/system of a system that is not running, as `systemctl enable` would."""
    link = unit.with_name("multi-user.target.wants") / unit.name
    link.parent.mkdir(exist_ok=True)
    link.unlink(missing_ok=True)
    link.symlink_to(f"/etc/systemd/system/{unit.name}")


def service_state(unit: str) -> ServiceState:
    """Ask for the state of a service, which any user may do. Raises `RefusedError` if systemd does not answer."""
    lines = systemctl("show", "--property=MainPID,StatusText", unit).splitlines()
    values = {name: value for name, _, value in (line.partition("=") for line in lines)}
    return ServiceState(int(values.get("MainPID") or 0), values.get("StatusText", ""))


def restart(unit: str) -> None:
    """Start or restart a service. Raises `RefusedError`, with the service's own reason if it gave one."""
    try:
        systemctl("restart", unit)
    except RefusedError as error:
        if (status := service_state(unit).status).startswith(EXITED):
            raise exited(unit, status) from error
        raise


@dataclass(frozen=True, slots=True)
class Systemd:
    """The `ServiceManager` of a machine on which systemd is running."""

    root: Path

    def start(self, unit: str) -> None:
        """Enable a service at boot, and start or restart it now."""
        self.reload()
        systemctl("enable", unit)
        if self.root == Path("/"):  # the link, and files that the operator just wrote, must survive a power cut
            os.sync()
        restart(unit)

    def stop(self, unit: str) -> None:
        """Stop a service until the next boot."""
        systemctl("stop", unit)

    def disable(self, unit: str) -> None:
        """Stop a service, and don't start it at boot."""
        systemctl("disable", "--now", unit)

    def reload(self) -> None:
        """Read the units again."""
        systemctl("daemon-reload")

    def state(self, unit: str) -> ServiceState:
        """Return the `service_state`."""
        return service_state(unit)


def obstacle_to_work(unit: str, state_of: Callable[[str], ServiceState] = service_state) -> str:
    """Wait until a started service works. Return an empty text once it does, or else what it is waiting for.

    Raises:
        RefusedError: it has exited.
    """
    deadline_s = time.monotonic() + WORKING_WITHIN_S
    while (state := state_of(unit)).status != WORKING or not state.pid:
        if not state.pid or state.status.startswith(EXITED):
            raise exited(unit, state.status)
        if time.monotonic() > deadline_s:
            return state.status.removeprefix(WAITING) or "it has not reported its state"
        time.sleep(0.2)
    return ""


def exited(unit: str, status: str) -> RefusedError:
    """Return the error for a service that has exited with this status."""
    name = unit.removesuffix(".service")
    reason = status if status.startswith(EXITED) else "exited"
    return RefusedError(f"{name} has {reason}", hint=log_hint(name.removeprefix("tidegate-"), lines=20))


def unit_path(path: Path) -> str:
    """A path as the value of a unit's setting, where systemd expands % and has no quoting (systemd.unit(5))."""
    text = str(path)
    if not text.isprintable() or text.endswith((" ", "\\")):
        raise ConfigError(
            f"the path {text!r} can't be written in a systemd unit",
            hint="use a path without control characters that does not end in a space or a backslash",
        )
    return text.replace("%", "%%")


def unit_word(path: Path) -> str:
    """A path as one entry of a list, such as RequiresMountsFor=."""
    return '"' + unit_path(path).replace("\\", "\\\\").replace('"', '\\"') + '"'


def unit_argument(path: Path) -> str:
    """A path as one argument in ExecStart=, where systemd also expands $ (systemd.service(5))."""
    return unit_word(path).replace("$", "$$")


def unit_program(program: Path) -> str:
    """A path as the program in ExecStart=."""
    if set(str(program)) & set("\"'\\"):
        raise ConfigError(
            f"systemd runs no program with a quote or a backslash in its path: {program}",
            hint="install Tidegate into another folder (`tidegate manual install/pip`)",
        )
    return f'"{unit_path(program)}"'
