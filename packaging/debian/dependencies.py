"""Builds the package that holds a target's Python dependencies.

Its name ends in a hash of its contents, as a kernel package's ends in its version. So apt downloads it only when a
dependency changes, and can install any version of Tidegate, while the running one keeps its own dependencies.
"""

import hashlib
import shutil
import tempfile
from dataclasses import dataclass
from importlib.metadata import Distribution, distributions
from pathlib import Path
from typing import Final

from deb import CHECKOUT, EXTRAS, SCRIPTS, BuildError, Target, add_script, pack, uv, write

_PINS: Final = CHECKOUT / ".ci/constraints.txt"
_CACHE: Final = CHECKOUT / "build/packages"
_LAYOUT: Final = 1
"""Raise this when a change to this file changes what the package contains."""
_UNUSED: Final = ("bin", ".lock", "zstandard/_cffi*.so", "pyarrow/tests", "pyarrow/include", "pyarrow/src")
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


def build_dependencies(target: Target, wheel: Path, *, is_fast: bool) -> Dependencies:
    """Return the package of the pinned dependencies of Tidegate's wheel. It is kept in build/ for the next time."""
    pins = _resolve(target, wheel)
    scripts = [path.read_text(encoding="utf-8") for path in sorted(SCRIPTS.glob("dependencies.*"))]
    digest = hashlib.sha256(repr((_LAYOUT, target.python, pins, scripts)).encode()).hexdigest()[:8]
    package = f"{target.package}-deps-{digest}"
    built = Dependencies(package, _CACHE / ("fast" if is_fast else "small") / target.file_name(package, "1"))
    if not built.file.exists():
        with tempfile.TemporaryDirectory() as directory:
            _build(target, pins, built, Path(directory, "tree"), is_fast=is_fast)
    return built


def _resolve(target: Target, wheel: Path) -> list[str]:
    options = ("--no-header", "--no-annotate", "--no-emit-package=tidegate", "--only-binary=:all:")
    wanted = f"tidegate[{EXTRAS[target.role]}] @ {wheel.as_uri()}"
    pins = uv("--no-progress", "pip", "compile", "-", "-c", _PINS, *options, *target.uv_options, stdin=wanted).split()
    if loose := sorted(set(pins) - set(_PINS.read_text(encoding="utf-8").split())):
        raise BuildError(f"these dependencies are not pinned: {', '.join(loose)}; add them to {_PINS}")
    return pins


def _build(target: Target, pins: list[str], built: Dependencies, tree: Path, *, is_fast: bool) -> None:
    folder = tree / built.folder.lstrip("/")
    options = ("--no-deps", "--only-binary=:all:", "--link-mode=copy", f"--target={folder}")
    uv("pip", "install", *options, *target.uv_options, *pins)
    for path in [path for pattern in _UNUSED for path in folder.glob(pattern)]:
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    installed = sorted(distributions(path=[str(folder)]), key=lambda one: one.name.lower())
    write(tree / "usr/share/doc" / built.package / "copyright", "\n".join(map(licence_of, installed)))
    for record in folder.glob("*.dist-info/RECORD"):  # it lists scripts that hold a path of the building machine
        record.unlink()
    for script in ("postinst", "prerm"):
        add_script(tree, script, f"dependencies.{script}", folder=built.folder, python=target.python)
    fields = {
        "Package": built.package,
        "Version": target.revised("1"),
        "Architecture": target.architecture,
        "Depends": f"python{target.python}, libc6, libgcc-s1, libstdc++6, zlib1g",
        "Description": f"Python libraries for {target.package}\n " + "\n ".join(pins),
    }
    pack(tree, fields, built.file, is_fast=is_fast)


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
