"""Finds a running `tidegate dev`, so that other commands can connect to it without options.

It writes its core's addresses into a file in its data directory, and holds a lock on that file for as long as it runs.
"""

import json
import os
import sys
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple
lazy import fcntl

from tidegate_runtime.hints import as_root, settings_folder

DATA_DIR_VARIABLE: Final = "TIDEGATE_DEV_DATA_DIR"
_ANNOUNCEMENT: Final = "running.json"


class RunningCore(NamedTuple):
    """Holds the addresses of a running environment's core, and the login options for it."""

    addresses: str
    login: Mapping[str, str]
    remap: str = ""
    """The command that remaps the values in its PostgreSQL, if it runs one."""


def default_data_dir(environment: Mapping[str, str] = os.environ) -> Path:
    """$XDG_STATE_HOME/tidegate/dev: the same from wherever it is called, so that other terminals find it."""
    state_home = environment.get("XDG_STATE_HOME")
    base = Path(state_home or os.path.expanduser("~/.local/state"))  # noqa: PTH111 # Path's raises without a home
    return base / "tidegate" / "dev"


def running_core() -> RunningCore | None:
    """Return the core of the `tidegate dev` that `running_data_dir` finds, or None if none runs."""
    return _core_in(data_dir) if (data_dir := running_data_dir()) else None


def remap_command(addresses: Collection[str], service: object = "sink-postgres") -> str:
    """Return the command that remaps a sink's values, for the gateway whose core has these addresses."""
    if (dev := running_core()) and dev.remap and set(dev.addresses.split(",")) & set(addresses):
        return dev.remap
    return as_root(f"tidegate sink postgres remap --config {settings_folder()}/{service}.toml")


def running_data_dir() -> Path | None:
    """Return the data directory of this user's running `tidegate dev`, or None if none runs.

    If TIDEGATE_DEV_DATA_DIR is set, only that directory counts. Otherwise the default directory comes first, and then
    the others, the last one started first.
    """
    if sys.platform != "linux":  # `tidegate dev` needs Linux
        return None
    if chosen := os.environ.get(DATA_DIR_VARIABLE):
        return Path(chosen) if _core_in(Path(chosen)) else None
    links: list[Path] = []
    with suppress(OSError):
        links = sorted(_links().iterdir(), key=lambda link: -link.lstat().st_mtime_ns)
    return next(filter(_core_in, [default_data_dir(), *(Path(os.path.realpath(link)) for link in links)]), None)


@contextmanager
def announced(data_dir: Path, core: RunningCore) -> Iterator[None]:
    """While the block runs, let `running_core` find the core of the `tidegate dev` that uses this directory."""
    partial = data_dir / f"{_ANNOUNCEMENT}.partial"
    with partial.open("w", encoding="utf-8") as file, _linked(data_dir):
        fcntl.flock(file, fcntl.LOCK_EX)
        json.dump(core._asdict() | {"login": dict(core.login)}, file)
        file.flush()
        partial.replace(data_dir / _ANNOUNCEMENT)
        yield


@contextmanager
def _linked(data_dir: Path) -> Iterator[None]:
    """Point to a directory that --data-dir named from a place that other commands know."""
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
    with suppress(OSError, ValueError, TypeError), (data_dir / _ANNOUNCEMENT).open(encoding="utf-8") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return RunningCore(**json.load(file))
    return None
