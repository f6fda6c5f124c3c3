"""Builds Tidegate's Debian packages and a signed apt repository. `make packages` runs it.

A package is a virtual environment in /usr/lib/tidegate. Its interpreter and its libraries are two further packages
(dependencies.py). Nothing is compiled, so any machine can build for every architecture.
"""

import argparse
import itertools
import os
import re
import shutil
import sys
import tempfile
import zipfile
from importlib.metadata import Distribution
from pathlib import Path
from typing import Final

from deb import CHECKOUT, EXTRAS, MACHINES, BuildError, Target, add_script, pack, revised, uv, write
from dependencies import Dependencies, build_interpreter, build_libraries, licence_of
from repository import build_repository_package, publish
from signing import signing_key
lazy import interpreter
lazy from edge_files import trim_to_edge

_HOME: Final = "usr/lib/tidegate"
_PROGRAM: Final = f"""#!/{_HOME}/bin/python -I
import os
import sys

from tidegate_cli.commands import main

# These variables belong to the system's Python. -I ignores them, but not in the processes that this one starts.
for name in ("PYTHONHOME", "PYTHONPATH"):
    os.environ.pop(name, None)
sys.exit(main())
"""
_SYSTEM_PYTHON: Final = "python3 | python3.13 | python3.11"
"""The installer needs it. A site that began before 0.7.0 may have only one of the last two, and can't fetch python3."""
_DESCRIPTIONS: Final = {
    "edge": "store-and-forward MQTT broker for a site\n"
    " The edge receives MQTT messages from devices, stores them on disk, and\n"
    " forwards them to a Tidegate server.",
    "server": "gateway from MQTT to Kafka: core node, bridge, sinks, alarms and monitor\n"
    " The server receives the events of Tidegate edges, and serves them over the\n"
    " Kafka protocol. This package also contains the edge.",
}


def _unpack(target: Target, wheel: Path, folder: Path) -> Path:
    """Write the files of the wheel that this package ships to a folder, and return it."""
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(folder)
    if target.role == "edge":
        trim_to_edge(folder)
    return folder


def build_package(
    target: Target, unpacked: Path, python: Dependencies, libraries: Dependencies, output: Path, *, is_fast: bool
) -> Path:
    """Build the package with Tidegate's own code from the unpacked wheel, and return its file."""
    with tempfile.TemporaryDirectory() as directory:
        tree = Path(directory, "tree")
        home = tree / _HOME
        code = shutil.copytree(unpacked, home / interpreter.LIBRARY / "site-packages")
        for shared in list(code.glob("tidegate-*.data")):  # the alert rules and the dashboards
            if target.role == "server":
                shutil.copytree(shared / "data", tree / "usr", dirs_exist_ok=True)
            shutil.rmtree(shared)
        (about,) = code.glob("tidegate-*.dist-info")
        tidegate = Distribution.at(about)
        write(tree / "usr/share/doc" / target.package / "copyright", licence_of(tidegate))
        write(tree / "usr/share/doc" / target.package / "README", "To read the manual, run `tidegate manual`.\n")
        # Without a RECORD, pip refuses to remove these files. Tidegate reads INSTALLER to word its hints.
        (about / "RECORD").unlink()
        write(about / "INSTALLER", f"{target.package}\n")
        write(code / "dependencies.pth", f"{libraries.folder}\n")
        write(home / "pyvenv.cfg", f"home = {python.folder}/bin\ninclude-system-site-packages = false\n")
        write(home / "bin/tidegate", _PROGRAM, 0o755)
        (home / "bin/python").symlink_to(f"../../{python.package}/{interpreter.PROGRAM}")
        (tree / "usr/bin").mkdir()
        (tree / "usr/bin/tidegate").symlink_to("../lib/tidegate/bin/tidegate")
        # This unit does nothing without a token file, so it is always enabled.
        join = "tidegate-join.service"
        write(tree / "usr/lib/systemd/system" / join, (CHECKOUT / "packaging/systemd" / join).read_text())
        (wants := tree / "usr/lib/systemd/system/multi-user.target.wants").mkdir()
        (wants / join).symlink_to(f"../{join}")
        for script in ("postinst", "prerm", "postrm"):
            add_script(tree, f"DEBIAN/{script}", script, dependencies=f"{python.folder} {libraries.folder}")
        depends = [python.package, libraries.package]
        if target.role == "edge":
            add_script(tree, f"{_HOME}/bin/pin", "pin")
            depends.append(_SYSTEM_PYTHON)
        others = ", ".join(f"tidegate-{role}" for role in EXTRAS if role != target.role)
        fields = {
            "Package": target.package,
            "Version": revised(tidegate.version),
            "Architecture": target.architecture,
            "Depends": ", ".join(depends),
            "Recommends": "sqlite3" if target.role == "edge" else "sqlite3, iproute2",
            "Conflicts": others,
            "Replaces": others,
            "Description": _DESCRIPTIONS[target.role],
        }
        file = output / target.file_name(target.package, tidegate.version)
        pack(tree, fields, file, is_fast=is_fast)
    return file


def build(targets: list[Target], dist: Path, chosen_key: str | None, url: str | None, *, is_fast: bool) -> None:
    """Build the packages and the repository. Unless a key or a URL asks for it, the repository is optional."""
    repository, is_required = dist / "apt", bool(chosen_key or url)
    if is_required:
        with signing_key(chosen_key, repository):  # a wrong key fails before the long part
            pass
    files = build_files(targets, dist, is_fast=is_fast)
    try:
        with signing_key(chosen_key, repository) as key:
            publish(repository, files, key)
            if url:
                for target in targets:
                    print(os.path.relpath(build_repository_package(target, url, key, dist / target.folder)))
    except (BuildError, OSError) as error:
        if is_required:
            raise
        print(f"warning: the packages are built, but they are not in an apt repository: {error}", file=sys.stderr)
    else:
        print(_instructions(os.path.relpath(dist), url))


def _instructions(dist: str, url: str | None) -> str:
    steps = [
        f"Copy it to the web server at {url}, pool/ before dists/." if url else "Copy it to any static web server.",
        *([] if url else ["Build again with its address: make packages APT_URL=http://apt.example.com"]),
        f"Copy tidegate-edge*.deb to a site, from the folder {dist}/debian-* for its architecture.",
        "Run this there: sudo apt install ./tidegate-edge*.deb",
    ]
    title = f"\n{dist}/apt is a signed apt repository. To install sites that `tidegate site upgrade` can upgrade:"
    return "\n".join([title, *(f"  {number}. {step}" for number, step in enumerate(steps, 1))])


def build_files(targets: list[Target], dist: Path, *, is_fast: bool) -> list[Path]:
    """Build each target into a folder, which then holds only the files to install. Return all the files."""
    files = []
    with tempfile.TemporaryDirectory() as directory:
        uv("build", "--wheel", f"--build-constraints={CHECKOUT}/.ci/constraints.txt", f"--out-dir={directory}")
        (wheel,) = Path(directory).glob("*.whl")
        for target in targets:
            python = build_interpreter(target, is_fast=is_fast)
            libraries = build_libraries(target, wheel, is_fast=is_fast)
            output = dist / target.folder
            for earlier in output.glob(f"{target.package}*.deb"):
                earlier.unlink()
            unpacked = _unpack(target, wheel, Path(directory, target.folder, target.role))
            package = build_package(target, unpacked, python, libraries, output, is_fast=is_fast)
            for file in (package, python.file.copy_into(output), libraries.file.copy_into(output)):
                print(f"{os.path.relpath(file)} ({file.stat().st_size / 1e6:.1f} MB)", flush=True)
                files.append(file)
    return files


def main() -> None:
    """Parse the options and build."""
    known = {":".join(words): Target(*words) for words in itertools.product(EXTRAS, MACHINES)}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("targets", nargs="*", help=f"the packages to build, by default all: {' '.join(known)}")
    parser.add_argument("--dist", type=Path, default=CHECKOUT / "dist", help="the folder to write to")
    parser.add_argument("--signing-key", help="a GnuPG key that signs DIST/apt, instead of a generated one")
    parser.add_argument("--apt-url", help="the address at which your machines will reach DIST/apt")
    parser.add_argument("--fast", action="store_true", help="compress quickly, for tests")
    options = parser.parse_args()
    if unknown := set(options.targets) - known.keys():
        parser.error(f"there is no package {', '.join(sorted(unknown))}; choose from {' '.join(known)}")
    if options.apt_url and not re.fullmatch(r"https?://[\w.:\[\]-]+(/[\w.~%+/-]*)?", options.apt_url, re.ASCII):
        parser.error("APT_URL must be http://HOST[:PORT][/PATH] or https://..., without a password")
    os.umask(0o022)
    targets = [known[name] for name in options.targets or known]
    try:
        build(targets, options.dist.resolve(), options.signing_key, options.apt_url, is_fast=options.fast)
    except (BuildError, OSError) as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()
