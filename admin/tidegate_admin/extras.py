"""Names the extra to install when an optional package is missing."""

from collections.abc import Iterator
from contextlib import contextmanager

from tidegate_wire.errors import ConfigError
from tidegate_wire.extras import install_command


@contextmanager
def extra_required(command: str, extra: str) -> Iterator[None]:
    """Wrap an import, and name the extra to install if a third-party package is missing.

    A missing Tidegate package is a bug, and keeps its traceback.

    Raises:
        ConfigError: a package of the extra is not installed.
    """
    try:
        yield
    except ModuleNotFoundError as error:
        package = (error.name or "").partition(".")[0]
        if package.startswith("tidegate"):
            raise
        raise ConfigError(
            f"tidegate {command} needs the package {package}, which is not installed: {install_command(extra)}"
        ) from error
