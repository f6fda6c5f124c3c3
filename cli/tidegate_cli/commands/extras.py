"""Imports of a command: what is missing is named, and what is not needed is left out."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager

from tidegate_wire.errors import ConfigError

# Telling people which extra to install where an import fails.


@contextmanager
def extra_required(command: str, extra: str) -> Iterator[None]:
    """Around an import: another project's package that is missing is said in one line; ours missing is a bug.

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
            f"tidegate {command} needs the package {package}, which is not installed: pip install 'tidegate[{extra}]'"
        ) from error


# Imports without the optional packages that libraries load wherever they find them: half of a part's start.


@contextmanager
def left_out(*packages: str) -> Iterator[None]:
    """What is imported in here finds `packages` not installed, unless they are loaded already."""
    absent = [package for package in packages if package not in sys.modules]
    for package in absent:
        sys.modules[package] = None  # type: ignore[assignment] # how the import system is told that there is none
    try:
        yield
    finally:
        for package in absent:
            del sys.modules[package]
