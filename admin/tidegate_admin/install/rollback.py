"""Undoes an installation that fails or is interrupted, so that a machine is never left half installed."""

import os
import shutil
import stat
from collections.abc import Callable, Iterator
from functools import partial
from itertools import takewhile
from pathlib import Path
from types import TracebackType
from typing import Self

from tidegate_runtime.files import replace_file
from tidegate_wire.errors import TidegateError
lazy from tidegate_admin.install.installation import Installation


class Rollback:
    """A context manager. If its block raises, new files and services are removed, and earlier ones are restored."""

    def __init__(self, on: type[BaseException] = BaseException) -> None:
        """Only an exception of the class `on` causes a rollback."""
        self._on = on
        self._restore_files: list[Callable[[], None]] = []
        self._new: list[Installation] = []
        self._started: list[Installation] = []
        self._stopped: list[Installation] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if not isinstance(error, self._on):
            return
        problems = []
        for step in self._undo_steps():
            try:
                step()
            except (TidegateError, OSError) as problem:
                problems.append(f"undoing the installation failed: {problem}")
        if isinstance(error, TidegateError) and (problems or self._started):
            error.args = ("\n".join([str(error), *(problems or ["the installation was undone"])]),)

    def protect(self, *paths: Path) -> None:
        """Call this before writing to the paths.

        A rollback restores a file or a link, and removes a path that does not exist yet. An existing directory stays.
        """
        for path in paths:
            if path.is_symlink():
                self._restore_files.append(partial(_restore_link, path, path.readlink()))
            elif path.is_file():
                self._restore_files.append(partial(_restore, path, path.read_bytes(), path.stat()))
            elif not os.path.lexists(path):
                new_parents = list(takewhile(lambda parent: not parent.exists(), path.parents))
                self._restore_files.append(partial(_remove, path, new_parents))

    def install(self, installation: Installation, settings_text: str) -> None:
        """Write a component's settings and unit. A rollback removes its data only if this installation created it."""
        if not installation.unit.exists():
            self._new.append(installation)
        self.protect(installation.config, installation.unit)
        for directory in (installation.state, installation.renewed.parent):
            # With DynamicUser, systemd keeps the directory in /var/lib/private and links to it.
            self.protect(directory, installation.root / "var/lib/private/tidegate" / directory.name)
        self.protect(installation.renewed)
        installation.install(settings_text)

    def start(self, installation: Installation) -> None:
        """Start or restart a service that `install` has written."""
        self._started.append(installation)
        installation.start()

    def stop(self, installation: Installation) -> None:
        """Stop an installed service, if a command can. A rollback starts it again."""
        if installation.is_managed:
            self._stopped.append(installation)
            installation.stop()

    def _undo_steps(self) -> Iterator[Callable[[], None]]:
        yield from (one.uninstall for one in reversed(self._started) if one in self._new)
        yield from reversed(self._restore_files)
        yield from (one.start for one in (*self._started, *reversed(self._stopped)) if one not in self._new)


def _restore(path: Path, content: bytes, before: os.stat_result) -> None:
    if not path.exists() or path.read_bytes() != content:
        replace_file(path, content, mode=stat.S_IMODE(before.st_mode))
        if os.geteuid() == 0:
            os.chown(path, before.st_uid, before.st_gid)


def _restore_link(path: Path, target: Path) -> None:
    if not path.is_symlink():
        path.unlink(missing_ok=True)
        path.symlink_to(target)


def _remove(path: Path, new_parents: list[Path]) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
    for parent in new_parents:
        if parent.is_dir() and not any(parent.iterdir()):
            parent.rmdir()
