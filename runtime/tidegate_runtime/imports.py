"""Makes imports cheaper: leaves out libraries' optional packages, and frees the annotations of functions."""

import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import FunctionType, ModuleType
from typing import Final

_ONLY_TYPE_CHECKED: Final = tuple(
    f"tidegate_{name}." for name in ("bridge", "broker", "core", "edge", "runtime", "wire")
)
"""The packages in which only the type checker reads the annotations of functions. Typer reads those of commands."""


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


def free_annotations_on_import() -> None:
    """Free the annotations of the components' functions in each module that this process imports from now on.

    Python keeps a second function, with its own bytecode, to compute the annotations of each function. Those take
    about 2.5 MiB in an edge. They must be freed after each module, so that the next one reuses their memory: the
    allocator can't return scattered small blocks to the kernel. Classes keep the annotations of their fields.
    """
    sys.meta_path.insert(sys.meta_path.index(PathFinder), _Finder)


class _Finder(PathFinder):
    @classmethod
    def find_spec(
        cls, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        spec = super().find_spec(fullname, path, target) if fullname.startswith(_ONLY_TYPE_CHECKED) else None
        if spec is not None and type(spec.loader) is SourceFileLoader:
            spec.loader = _Loader(fullname, spec.loader.path)
        return spec


class _Loader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        _free_annotations(vars(module).values(), module.__name__)


def _free_annotations(members: Iterable[object], module: str) -> None:
    for member in members:
        match member:
            case FunctionType() if member.__module__ == module:
                member.__annotate__ = None
            case property():
                _free_annotations([member.fget], module)
            case type() if member.__module__ == module:
                _free_annotations((one for one in vars(member).values() if not isinstance(one, type)), module)
