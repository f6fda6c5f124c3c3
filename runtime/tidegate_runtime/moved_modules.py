"""Keeps the released import paths of modules that have moved. An old path gives the very module of the new path."""

import importlib
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import CodeType, ModuleType


def keep_flat_paths(package: str, subpackages: Sequence[str]) -> None:
    """Let `import PACKAGE.NAME` give the module `PACKAGE.SUBPACKAGE.NAME`, unless the package has its own."""

    def new_paths(name: str) -> list[str]:
        parent, _, module = name.rpartition(".")
        return [f"{package}.{subpackage}.{module}" for subpackage in subpackages if parent == package]

    sys.meta_path.append(_OldPaths(new_paths))  # Python asks it last, so it costs nothing for a module that exists


def keep_old_paths(package: str, moves: Mapping[str, str]) -> None:
    """Let each old path below `package` give its new one. A subpackage's move covers all its modules."""
    prefixes = [(f"{package}.{old}.", f"{package}.{new}.") for old, new in moves.items()]

    def new_paths(name: str) -> list[str]:
        if not name.startswith(package):
            return []
        return [f"{name}.".replace(old, new, 1)[:-1] for old, new in prefixes if f"{name}.".startswith(old)]

    # Python must ask it first. Otherwise it finds a module's file in the moved package, and runs it a second time.
    sys.meta_path.insert(0, _OldPaths(new_paths))


class _OldPaths:
    """A finder and loader. Importing `importlib.abc` for their base classes would slow every command's start."""

    def __init__(self, new_paths: Callable[[str], list[str]]) -> None:
        self._new_paths = new_paths

    def _moved(self, name: str) -> ModuleSpec | None:
        return next(filter(None, map(find_spec, self._new_paths(name))), None)

    def find_spec(self, name: str, _path: object, _target: object = None) -> ModuleSpec | None:
        moved = self._moved(name)
        return moved and ModuleSpec(name, self, origin=moved.origin, loader_state=moved.name)  # type: ignore[arg-type]

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        sys.modules[module.__name__] = importlib.import_module(module.__spec__.loader_state)

    def get_code(self, name: str) -> CodeType:
        """Return the code that `python -m NAME` runs."""
        moved = self._moved(name)
        return moved.loader.get_code(moved.name)  # type: ignore[union-attr, no-any-return]
