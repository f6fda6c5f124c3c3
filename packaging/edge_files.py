"""Removes from an unpacked Tidegate what a site does not run. The edge's Debian package and its image both use it.

    python packaging/edge_files.py SITE_PACKAGES

A site keeps each module that the edge or a site's command can import, also lazily, unless that module can't be loaded
without a server's component or library. A site has never had those libraries, so its commands already expect
such an import to fail. The selection is computed from the source at each build, so a new import needs no entry here.
"""

import ast
import shutil
import sys
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

_COMMAND_MODULES: Final = (
    *("completion", "config", "device", "doctor", "edge_backup", "edge_import", "edge_join", "machine", "manual"),
    "version",
)
"""The modules in `tidegate_cli.commands` with the commands that the manual uses at a site."""

UNUSED_LIBRARIES: Final = frozenset({"markdown-it-py", "mdurl", "pygments", "rich"})
"""Typer requires these distributions, but no command at a site draws with them."""

_PROGRAMS: Final = (
    "tidegate.__main__",
    "tidegate_cli.after_upgrade",
    "tidegate_admin.machine.remote_upgrades",  # every release's installer runs it in the new version
    *(f"tidegate_cli.commands.{name}" for name in _COMMAND_MODULES),
)
_NOT_AT_A_SITE: Final = frozenset({
    "tidegate_alarms", "tidegate_bridge", "tidegate_core", "tidegate_devtools", "tidegate_sim", "tidegate_sinks",
    "tidegate_tui", "cbor2", "confluent_kafka", "google", "jsonpath", "kio",
})  # fmt: skip


class _Import(NamedTuple):
    module: str
    is_lazy: bool


def trim_to_edge(packages: Path) -> None:
    """Delete the files that a site does not need from the folder into which Tidegate's wheel was unpacked.

    Call it before compiling bytecode. Other distributions in that folder, and Tidegate's metadata, stay as they are.
    """
    files = {_module_name(file.relative_to(packages)): file for file in packages.glob("tidegate*/**/*.py")}
    files = {name: file for name, file in files.items() if not name.startswith("tidegate_admin.shipped.")}
    for name in sorted(files.keys() - _site_modules(files), reverse=True):
        files[name].unlink()
        if files[name].name == "__init__.py":  # Python would import the folder as a namespace package
            shutil.rmtree(files[name].parent)
    shutil.rmtree(packages / "tidegate_admin/shipped/docs/development")


def _site_modules(files: dict[str, Path]) -> set[str]:
    @cache
    def imports(name: str) -> set[_Import]:
        return set(_imports(name, files)) if name in files and not _is_absent(name) else set()

    @cache
    def is_loadable(name: str) -> bool:
        needed = _reachable([name], lambda module: (one.module for one in imports(module) if not one.is_lazy))
        return name in files and not any(map(_is_absent, needed))

    roots = {*_PROGRAMS, *(name for name in files if name.startswith("tidegate_edge."))}
    if lacking := sorted(name for name in roots if not is_loadable(name)):
        raise ValueError(f"a site needs these modules, but they are missing or import a server's: {lacking}")
    return _reachable(roots, lambda name: (one.module for one in imports(name) if is_loadable(one.module)))


def _is_absent(module: str) -> bool:
    return module.partition(".")[0] in _NOT_AT_A_SITE


def _reachable(starts: Iterable[str], following: Callable[[str], Iterable[str]]) -> set[str]:
    found = set(waiting := list(starts))
    while waiting:
        new = set(following(waiting.pop())) - found
        found |= new
        waiting += new
    return found


def _module_name(path: Path) -> str:
    return ".".join(path.with_suffix("").parts).removesuffix(".__init__")


def _imports(name: str, files: dict[str, Path]) -> Iterator[_Import]:
    """Yield what a module imports. A string that is a module's name counts, because `import_module` may get it."""
    if package := name.rpartition(".")[0]:
        yield _Import(package, is_lazy=False)
    tree = ast.parse(files[name].read_bytes())
    waiting: list[ast.AST] = [tree]
    while waiting:
        match node := waiting.pop():
            case ast.Import(names=names):
                yield from (_Import(alias.name, bool(node.is_lazy) or node not in tree.body) for alias in names)
            case ast.ImportFrom(module=str(source), names=names):
                for whole in (f"{source}.{alias.name}" for alias in names):
                    yield _Import(whole if whole in files else source, bool(node.is_lazy) or node not in tree.body)
            case ast.Constant(value=str(text)) if text.startswith("tidegate_") and text in files:
                yield _Import(text, is_lazy=True)
            case ast.If(test=ast.Name(id="TYPE_CHECKING"), orelse=[]):
                pass
            case _:
                waiting += ast.iter_child_nodes(node)


if __name__ == "__main__":
    trim_to_edge(Path(sys.argv[1]))
