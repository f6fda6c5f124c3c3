"""Describes the packages to build, and turns a folder into a .deb with dpkg-deb."""

import hashlib
import os
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

CHECKOUT: Final = Path(__file__).resolve().parents[2]
SCRIPTS: Final = Path(__file__).with_name("scripts")

# The modules that the container images use too are one folder up. They are imported lazily, and so after this line.
sys.path.append(str(CHECKOUT / "packaging"))

EXTRAS: Final = {"edge": "edge", "server": "all"}
"""The extra that each package contains."""
MACHINES: Final = {"amd64": "x86_64", "arm64": "aarch64"}


class BuildError(Exception):
    """The packages can't be built. The message says why."""


@dataclass(frozen=True, slots=True)
class Target:
    """A package for one architecture. It serves Debian 12 and 13."""

    role: str
    architecture: str

    @property
    def package(self) -> str:
        """The package's name."""
        return f"tidegate-{self.role}"

    @property
    def folder(self) -> str:
        """The name of the folder with the files for this architecture."""
        return f"debian-{self.architecture}"

    def file_name(self, package: str, version: str) -> str:
        """The name of a package's file, by Debian's convention."""
        return f"{package}_{revised(version)}_{self.architecture}.deb"


def revised(version: str) -> str:
    """A Python version as a Debian version that sorts the same way."""
    return f"{version.replace('.dev', '~dev').replace('.post', '+post')}-1"


def run(*command: object, stdin: str = "", cwd: Path = CHECKOUT, **environment: str) -> str:
    """Run a program, and return its output. Raises `BuildError` if it is missing or fails."""
    words = list(map(str, command))
    try:
        done = subprocess.run(
            words, input=stdin, cwd=cwd, env=os.environ | environment, capture_output=True, text=True, check=False
        )
    except FileNotFoundError as error:
        raise BuildError(f"{words[0]} is not installed; on Debian: sudo apt install dpkg apt-utils gnupg") from error
    if done.returncode:
        raise BuildError(f"`{' '.join(words)}` failed:\n{done.stderr.strip()}")
    return done.stdout


def uv(*words: object, stdin: str = "") -> str:
    """Run uv, which `make packages` installs."""
    return run(sys.executable, "-m", "uv", "--quiet", *words, stdin=stdin)


def write(path: Path, text: str, mode: int = 0o644) -> None:
    """Write a file of a package, and the folders above it."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, encoding="utf-8")
    path.chmod(mode)


def add_script(tree: Path, path: str, source: str, **values: str) -> None:
    """Add a file from scripts/ to a package, with each @NAME@ replaced by its value."""
    text = (SCRIPTS / source).read_text(encoding="utf-8")
    for key, value in values.items():
        text = text.replace(f"@{key.upper()}@", value)
    write(tree / path, text, 0o755)


def pack(tree: Path, fields: Mapping[str, str], file: Path, *, is_fast: bool) -> None:
    """Write the control files, and build `file` from `tree`. The same tree always gives the same bytes."""
    sums, size_kib = [], 0
    for path in sorted(tree.rglob("*")):
        if path.is_symlink() or path.is_relative_to(tree / "DEBIAN"):
            continue
        path.chmod(0o755 if path.is_dir() or path.stat().st_mode & 0o100 else 0o644)
        if path.is_file():
            sums.append(f"{hashlib.md5(path.read_bytes()).hexdigest()}  {path.relative_to(tree)}\n")
            size_kib += -(-path.stat().st_size // 1024)
    common = {
        "Maintainer": "Tidegate developers <root@localhost>",
        "Section": "net",
        "Priority": "optional",
        "Installed-Size": str(size_kib),
    }
    write(tree / "DEBIAN/md5sums", "".join(sums))
    write(tree / "DEBIAN/control", "".join(f"{name}: {value}\n" for name, value in {**fields, **common}.items()))
    file.parent.mkdir(parents=True, exist_ok=True)
    draft = file.with_suffix(f".{os.getpid()}.part")
    # A site's link may be slow, so xz is worth its time, except for the server's large libraries.
    compression = ("-Zzstd", "-z1") if is_fast else ("-Zzstd", "-z9") if size_kib > 200_000 else ("-Zxz",)
    # The files' date is that of a reproducible wheel.
    run("dpkg-deb", "--root-owner-group", *compression, "--build", tree, draft, SOURCE_DATE_EPOCH="1580601600")
    draft.replace(file)
