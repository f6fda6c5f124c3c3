"""Builds the two packages that Tidegate's own package depends on: its interpreter, and its Python libraries.

Each name ends in a hash of the contents, as a kernel package's ends in its version. So apt downloads such a package
only when it changes, and can install any version of Tidegate, while the running one keeps its own dependencies.

The installers that the sites already have set three rules (edge/tidegate_edge/upgrade/installer.py):

- They keep a package for a rollback, and remove it later, only if it is named tidegate-edge-deps-WORD. Its files must
  be in the folder of that name in /usr/lib.
- They remove these packages in any order, so neither may depend on the other.
- They reach only Tidegate's repository, so a site must already have each Debian package that is needed.
"""

import hashlib
import shutil
import sys
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from importlib.metadata import Distribution, distributions
from pathlib import Path
from typing import Final

from deb import CHECKOUT, EXTRAS, MACHINES, SCRIPTS, BuildError, Target, add_script, pack, revised, uv, write
lazy import interpreter
lazy from edge_files import UNUSED_LIBRARIES

_PINS: Final = CHECKOUT / ".ci/constraints.txt"
_CACHE: Final = CHECKOUT / "build/packages"
_LAYOUT: Final = 2
"""Raise this when a change to this file changes what the packages contain."""
_GLIBC: Final = "2_36"
"""The version of Debian 12's C library, as in a manylinux tag."""
_UNUSED: Final = ("bin", ".lock", "pyarrow/tests", "pyarrow/include", "pyarrow/src")
_LICENCE_NAMES: Final = ("licen", "copying", "notice", "edl-", "epl-")


@dataclass(frozen=True, slots=True)
class Dependencies:
    """A package of dependencies that has been built."""

    package: str
    file: Path

    @property
    def folder(self) -> str:
        """Where the package puts the dependencies."""
        return f"/usr/lib/{self.package}"


def build_interpreter(target: Target, *, is_fast: bool) -> Dependencies:
    """Return the package of the pinned Python."""
    contents = (interpreter.fingerprint(target.architecture), interpreter.DEBIAN_PACKAGES)
    return _cached(target, f"py{_digest(contents)}", partial(_lay_out_interpreter, target), is_fast=is_fast)


def build_libraries(target: Target, wheel: Path, *, is_fast: bool) -> Dependencies:
    """Return the package of the pinned dependencies of Tidegate's wheel."""
    pins = _resolve(target, wheel)
    contents = (interpreter.VERSION, pins, _UNUSED)
    return _cached(target, _digest(contents), partial(_lay_out_libraries, target, pins), is_fast=is_fast)


def _digest(contents: object) -> str:
    script = (SCRIPTS / "dependencies.prerm").read_text(encoding="utf-8")
    return hashlib.sha256(repr((_LAYOUT, script, contents)).encode()).hexdigest()[:8]


def _cached(
    target: Target, suffix: str, lay_out: Callable[[Dependencies, Path], dict[str, str]], *, is_fast: bool
) -> Dependencies:
    """Build a package, unless build/ has it. `lay_out` writes its files to a tree, and returns its own fields."""
    package = f"{target.package}-deps-{suffix}"
    built = Dependencies(package, _CACHE / ("fast" if is_fast else "small") / target.file_name(package, "1"))
    if not built.file.exists():
        with tempfile.TemporaryDirectory() as directory:
            tree = Path(directory, "tree")
            fields = {"Package": package, "Version": revised("1"), "Architecture": target.architecture}
            fields |= lay_out(built, tree)
            add_script(tree, "DEBIAN/prerm", "dependencies.prerm", folder=built.folder)
            pack(tree, fields, built.file, is_fast=is_fast)
    return built


def _lay_out_interpreter(target: Target, built: Dependencies, tree: Path) -> dict[str, str]:
    try:
        interpreter.lay_out(target.architecture, tree, built.folder)
        write(tree / "usr/share/doc" / built.package / "copyright", interpreter.licences(target.architecture))
    except interpreter.InterpreterError as error:
        raise BuildError(str(error)) from error
    pins = (f"{pin.name}=={pin.version}" for pin in interpreter.pins(target.architecture))
    return {
        # A minimal Debian 12 may lack tzdata, and only a setting that names a time zone needs it.
        "Depends": ", ".join(name for name in interpreter.DEBIAN_PACKAGES if name != "tzdata"),
        "Recommends": "tzdata",
        "Description": "\n ".join([f"Python interpreter for {target.package}", *pins]),
    }


def _lay_out_libraries(target: Target, pins: list[str], built: Dependencies, tree: Path) -> dict[str, str]:
    folder = tree / built.folder.lstrip("/")
    uv("pip", "install", "--no-deps", "--link-mode=copy", f"--target={folder}", *_choice_of_wheels(target), *pins)
    for path in [path for pattern in _UNUSED for path in folder.glob(pattern)]:
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    installed = sorted(distributions(path=[str(folder)]), key=lambda one: one.name.lower())
    write(tree / "usr/share/doc" / built.package / "copyright", "\n".join(map(licence_of, installed)))
    for record in folder.glob("*.dist-info/RECORD"):  # it lists scripts that hold a path of the building machine
        record.unlink()
    return {
        "Depends": f"libc6 (>= {_GLIBC.replace('_', '.')}), libgcc-s1, libstdc++6, zlib1g",
        "Description": "\n ".join([f"Python libraries for {target.package}", *pins]),
    }


def _resolve(target: Target, wheel: Path) -> list[str]:
    options = ("--no-header", "--no-annotate", "--no-emit-package=tidegate", *_choice_of_wheels(target))
    wanted = f"tidegate[{EXTRAS[target.role]}] @ {wheel.as_uri()}"
    pins = uv("--no-progress", "pip", "compile", "-", "-c", _PINS, *options, stdin=wanted).split()
    if loose := sorted(set(pins) - set(_PINS.read_text(encoding="utf-8").split())):
        raise BuildError(f"these dependencies are not pinned: {', '.join(loose)}; add them to {_PINS}")
    return [pin for pin in pins if target.role != "edge" or pin.partition("==")[0] not in UNUSED_LIBRARIES]


def _choice_of_wheels(target: Target) -> list[str]:
    """The options with which uv chooses wheels for the target, whatever machine it runs on."""
    return [
        "--only-binary=:all:",
        f"--python-version={interpreter.VERSION}",
        f"--python-platform={MACHINES[target.architecture]}-manylinux_{_GLIBC}",
        f"--python={sys.executable}",
    ]


def licence_of(library: Distribution) -> str:
    """A library's section in a copyright file: its name, its licence, and the licence texts that its wheel has."""
    about = library.metadata
    classifiers = [line for line in about.get_all("Classifier", []) if line.startswith("License ::")]
    names = about.get_all("License-Expression") or about.get_all("License") or classifiers
    files = [
        file
        for file in library.files or ()
        if "licenses" in file.parts or (file.name.lower().startswith(_LICENCE_NAMES) and file.suffix != ".py")
    ]
    if not names and not files:
        raise BuildError(f"{library.name} does not state its licence, so it can't be distributed")
    texts = (Path(str(file.locate())).read_text(encoding="utf-8", errors="replace") for file in sorted(files))
    return "\n\n".join([f"==== {library.name} {library.version} ====", *names, *texts]) + "\n"
