"""Adds packages to a signed apt repository, which is a folder of static files."""

import filecmp
import gzip
import shutil
import tempfile
import time
from pathlib import Path
from typing import Final

from deb import EXTRAS, MACHINES, BuildError, Target, pack, revised, run, write

KEY_NAME: Final = "tidegate.asc"
SUITES: Final = ("bookworm", "trixie")
"""The machines' apt sources name their Debian release. Each build adds the same files to both suites."""


def export_key(key: str) -> str:
    """Return the public half of a signing key. Raises `BuildError` if GnuPG does not have the private half."""
    try:
        run("gpg", "--batch", "--list-secret-keys", "--", key)
    except BuildError as error:
        raise BuildError(f"{error}\n`gpg --list-secret-keys` shows the keys that can sign") from error
    return run("gpg", "--batch", "--armor", "--export", "--", key)


def publish(repository: Path, packages: list[Path], key: str) -> None:
    """Add the packages to each suite, and sign its index. Earlier versions stay, so that a machine can go back."""
    for suite in SUITES:
        pool = repository / "pool" / suite
        pool.mkdir(parents=True, exist_ok=True)
        for package in packages:
            _add(package, pool / package.name)
        _index(repository, suite, key)
    write(repository / KEY_NAME, export_key(key))


def build_repository_package(target: Target, url: str, key: str, output: Path) -> Path:
    """Build the package that gives a machine the repository's address and key, and return its file.

    It is not published, so neither changes with an upgrade or a rollback. Both are conffiles, so that dpkg respects an
    operator who edits or renames them.
    """
    keyring, name = f"/etc/apt/keyrings/{KEY_NAME}", f"{target.package}-repository"
    files = {
        keyring: export_key(key),
        "/etc/apt/sources.list.d/tidegate.list": f"deb [signed-by={keyring}] {url} {SUITES[0]} main\n",
    }
    version = time.strftime("%Y%m%d.%H%M%S", time.gmtime())  # the address may change without a commit
    others = ", ".join(f"tidegate-{role}-repository" for role in EXTRAS if role != target.role)
    fields = {
        "Package": name,
        "Version": revised(version),
        "Architecture": target.architecture,
        "Conflicts": others,
        "Replaces": others,
        "Description": "address and key of your apt repository for Tidegate",
    }
    with tempfile.TemporaryDirectory() as directory:
        tree, file = Path(directory, "tree"), output / target.file_name(name, version)
        for path, text in {**files, "/DEBIAN/conffiles": "".join(f"{path}\n" for path in files)}.items():
            write(tree / path.lstrip("/"), text)
        pack(tree, fields, file, is_fast=False)
    return file


def _add(package: Path, published: Path) -> None:
    """A published file never changes, because machines and proxies may have cached it."""
    if not published.exists():
        shutil.copyfile(package, published.with_suffix(".part")).replace(published)
    elif "-deps-" not in package.name and not filecmp.cmp(package, published, shallow=False):
        raise BuildError(f"{published} exists with other contents; commit your changes to get a new version")


def _index(repository: Path, suite: str, key: str) -> None:
    folder = repository / "dists" / suite
    stanzas = run("apt-ftparchive", "packages", f"pool/{suite}", cwd=repository).split("\n\n")
    for architecture in MACHINES:
        index = folder / f"main/binary-{architecture}/Packages"
        write(index, "".join(f"{one}\n\n" for one in sorted(stanzas) if f"\nArchitecture: {architecture}\n" in one))
        index.with_suffix(".gz").write_bytes(gzip.compress(index.read_bytes(), mtime=0))
    fields = {
        "Origin": "Tidegate",
        "Label": "Tidegate",
        "Suite": suite,
        "Codename": suite,
        "Components": "main",
        "Architectures": " ".join([*MACHINES, "armhf"]),  # apt on a 64-bit Raspberry Pi OS would note its absence
    }
    options = [f"-oAPT::FTPArchive::Release::{name}={value}" for name, value in fields.items()]
    release = run("apt-ftparchive", *options, "release", folder)
    signed = run("gpg", "--local-user", key, "--digest-algo=SHA512", "--clearsign", stdin=release)
    write(folder / "InRelease", signed)
