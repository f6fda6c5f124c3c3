"""Keeps the released import paths of modules that have moved into a subpackage."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType


def keep_flat_paths(package: str, subpackages: Sequence[str]) -> None:
    """Let `import PACKAGE.NAME` give the very module `PACKAGE.SUBPACKAGE.NAME`, unless the package has its own."""
    sys.meta_path.append(_FlatPaths(package, subpackages))


class _FlatPaths:
    """A finder and loader that Python asks last, so it costs nothing for a module that exists."""

    def __init__(self, package: str, subpackages: Sequence[str]) -> None:
        self._package = package
        self._subpackages = subpackages

    def find_spec(self, name: str, _path: object, _target: object = None) -> ModuleSpec | None:
        package, _, module = name.rpartition(".")
        if package == self._package:
            for subpackage in self._subpackages:
                if moved := find_spec(f"{package}.{subpackage}.{module}"):
                    # Importing `importlib.abc` for the base class would slow every command's start.
                    return ModuleSpec(name, self, origin=moved.origin, loader_state=moved.name)  # type: ignore[arg-type]
        return None

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        sys.modules[module.__name__] = importlib.import_module(module.__spec__.loader_state)
