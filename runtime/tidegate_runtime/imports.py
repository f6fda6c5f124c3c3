"""Shortens start-up: some libraries import optional packages whenever they are installed, which doubles its time."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def left_out(*packages: str) -> Iterator[None]:
    """Make `packages` look uninstalled to imports inside the block, unless they are already loaded."""
    absent = [package for package in packages if package not in sys.modules]
    for package in absent:
        sys.modules[package] = None  # type: ignore[assignment] # None makes the import fail
    try:
        yield
    finally:
        for package in absent:
            del sys.modules[package]
