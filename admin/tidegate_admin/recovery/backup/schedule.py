"""Installs and removes the systemd timer that backs up a server every day."""

import re
import shlex
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tidegate_admin.install import systemd
from tidegate_admin.install.installation import service_program, shipped
from tidegate_runtime.files import read_text, replace_file

NAME: Final = "tidegate-backup"
KEEP: Final = 7


@dataclass(frozen=True, slots=True)
class Schedule:
    """The timer of a machine, under its root directory. Its methods raise `TidegateError` or `OSError`."""

    root: Path

    @property
    def timer(self) -> Path:
        """The timer's unit, which exists if backups are daily."""
        return self.root / f"etc/systemd/system/{NAME}.timer"

    @property
    def changes_timer(self) -> Path:
        """The timer that keeps changes with the last backup."""
        return self.timer.with_stem(f"{NAME}-changes")

    @property
    def service(self) -> Path:
        """The unit that the timer starts."""
        return self.timer.with_suffix(".service")

    @staticmethod
    def service_text(folder: Path, *, keep: int, with_ca_key: bool) -> str:
        """Return the unit that makes such a backup."""
        arguments = f"{systemd.unit_argument(folder)} --keep {keep}"
        if not with_ca_key:
            arguments += " --without-ca-key"
        values = {"=": systemd.unit_word(folder), " ": arguments}
        text = (shipped("systemd") / f"{NAME}.service").read_text(encoding="utf-8")
        return re.sub(r"(?m)([= ])/mnt/backup$", lambda found: found[1] + values[found[1]], text)

    @staticmethod
    def writes_to(service_text: str, folder: Path) -> bool:
        """Return whether a unit from `service_text` makes its backups in this folder."""
        return f" server backup {systemd.unit_argument(folder)} " in service_text

    def arguments(self) -> list[str]:
        """Return the words after `tidegate` with which the timer makes a backup. Without a timer, there are none."""
        found = self.timer.exists() and re.search(r"(?m)^ExecStart=.*? (server backup .*)", read_text(self.service))
        return shlex.split(found[1].replace("%%", "%").replace("$$", "$")) if found else []

    def install(self, service_text: str) -> None:
        """Write the units for this installation of Tidegate, and start the timer."""
        program = systemd.unit_program(service_program(self.root))
        changes = self.changes_timer.with_suffix(".service")
        units = {self.service: service_text, changes: (shipped("systemd") / changes.name).read_text(encoding="utf-8")}
        self.timer.parent.mkdir(parents=True, exist_ok=True)
        for service, text in units.items():
            own = re.sub(r"(?m)^ExecStart=.*? server backup", lambda _: f"ExecStart={program} server backup", text)
            replace_file(service, own.encode(), mode=0o644)
            timer = service.with_suffix(".timer")
            replace_file(timer, (shipped("systemd") / timer.name).read_bytes(), mode=0o644)
        if systemd.is_booted(self.root):
            systemd.systemctl("daemon-reload")
            systemd.systemctl("enable", "--now", self.changes_timer.name, self.timer.name)

    def uninstall(self) -> None:
        """Stop the timers, and remove the units."""
        is_booted = systemd.is_booted(self.root)
        for timer in (self.timer, self.changes_timer):
            if is_booted and timer.exists():
                systemd.systemctl("disable", "--now", timer.name)
            for unit in (timer, timer.with_suffix(".service")):
                unit.unlink(missing_ok=True)
        if is_booted:
            systemd.systemctl("daemon-reload")
