"""Reports what to install when an optional package is missing, or when a site is given a server's command."""

from collections.abc import Iterator
from contextlib import contextmanager
from importlib.util import find_spec

from tidegate_wire.errors import ConfigError
from tidegate_wire.extras import install_command


def has_only_the_edge() -> bool:
    """Whether this is the edge's Debian package or image, which lack the modules that only a server runs."""
    return find_spec("tidegate_core") is None


def not_at_a_site() -> ConfigError:
    """Return the error for a command that needs more than the edge's package has."""
    return ConfigError(
        "run this command on a server, because this machine has only Tidegate's edge."
        f" `tidegate doctor edge` checks this site. To make it a server instead: {install_command('core')}"
    )


@contextmanager
def server_required() -> Iterator[None]:
    """Wrap a command, and raise `ConfigError` if it imports something that the edge's package lacks."""
    try:
        yield
    except ImportError as error:  # not only its subclass, because of `from package import module`
        if has_only_the_edge():
            raise not_at_a_site() from error
        raise


@contextmanager
def extra_required(command: str, extra: str) -> Iterator[None]:
    """Wrap an import, and name the extra to install if a third-party package is missing.

    A missing Tidegate package is a bug, and keeps its traceback.

    Raises:
        ConfigError: a package of the extra is not installed.
    """
    try:
        with server_required():
            yield
    except ModuleNotFoundError as error:
        package = (error.name or "").partition(".")[0]
        if package.startswith("tidegate"):
            raise
        raise ConfigError(
            f"tidegate {command} needs the package {package}, which is not installed: {install_command(extra)}"
        ) from error
