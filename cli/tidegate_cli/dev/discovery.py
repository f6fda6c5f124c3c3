"""Finds a running `tidegate dev`, so that other commands can connect to it without options."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from tidegate_cli.dev.errors import NotADevDirectoryError
from tidegate_cli.dev.options import default_data_dir
from tidegate_cli.dev.state import EXTERNAL_CORE_FILE, STATE_FILE, load_external_core, load_state
from tidegate_cli.local.processes import is_running

DATA_DIR_VARIABLE: Final = "TIDEGATE_DEV_DATA_DIR"


class RunningCore(NamedTuple):
    """Holds the addresses of a running environment's core, and the login options for it."""

    addresses: str
    login: Mapping[str, str]


def running_core() -> RunningCore | None:
    """Return the core of this user's running `tidegate dev`, or None if none runs.

    If TIDEGATE_DEV_DATA_DIR is set, only that directory counts. Otherwise the default directory comes first, and then
    the others, the last one started first.
    """
    if chosen := os.environ.get(DATA_DIR_VARIABLE):
        return _core_in(Path(chosen))
    links: list[Path] = []
    with suppress(OSError):
        links = sorted(_links().iterdir(), key=lambda link: -link.lstat().st_mtime_ns)
    return next(filter(None, map(_core_in, [default_data_dir(), *links])), None)


@contextmanager
def announced(data_dir: Path) -> Iterator[None]:
    """While the block runs, let `running_core` find a data directory that --data-dir named."""
    if os.environ.get(DATA_DIR_VARIABLE) or data_dir == default_data_dir():
        yield
        return
    link = _links() / str(os.getpid())
    with suppress(OSError):  # without a writable home, --core still works
        link.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        for other in link.parent.iterdir():
            if other == link or not Path("/proc", other.name).exists():  # a killed process left it
                other.unlink(missing_ok=True)
        link.symlink_to(data_dir.absolute())
    try:
        yield
    finally:
        with suppress(OSError):
            link.unlink()


def _links() -> Path:
    return default_data_dir().with_name("dev-links")


def _core_in(data_dir: Path) -> RunningCore | None:
    try:
        state = load_state(data_dir / STATE_FILE)
        external = load_external_core(data_dir / EXTERNAL_CORE_FILE)
    except (OSError, UnicodeDecodeError, NotADevDirectoryError):
        return None
    if not (state and state.supervisor and is_running(state.supervisor)):
        return None
    return RunningCore(state.ports.core, {}) if external is None else RunningCore(external.addresses, external.login)
