"""Reads the list of bugs, and plants them in a copy of the checkout."""

import importlib.util
import os
import shutil
import subprocess
import sysconfig
import tomllib
import venv
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

CHECKOUT = Path(__file__).parents[2]


class Bug(NamedTuple):
    name: str
    file: str
    old: str
    new: str
    test: str


def read_bugs() -> list[Bug]:
    tables = tomllib.loads(Path(__file__).with_name("bugs.toml").read_text(encoding="utf-8"))
    return [Bug(name, **fields) for name, fields in tables.items()]


class Tree:
    """A copy of a checkout, with its uncommitted changes and its history.

    It has a virtual environment of its own, so that even a process with another PYTHONPATH imports the copy.
    """

    def __init__(self, root: Path, checkout: Path = CHECKOUT) -> None:
        self.root, self.python = root, root / ".venv/bin/python"
        subprocess.run(["git", "clone", "--quiet", "--shared", "--no-checkout", checkout, root], check=True)
        listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
        for name in subprocess.check_output(listing, cwd=checkout, text=True).split("\0"):
            if (checkout / name).is_file():
                (root / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy2(checkout / name, root / name)
        (systems := checkout / "build/machines").mkdir(parents=True, exist_ok=True)  # Debian takes minutes to install
        (root / "build").mkdir()
        (root / "build/machines").symlink_to(systems)
        folders = sorted(str(file.parents[1]) for file in root.glob("*/tidegate*/__init__.py"))
        venv.create(root / ".venv", symlinks=True)
        (libraries,) = root.glob(".venv/lib/*/site-packages")
        (libraries / "copy.pth").write_text("\n".join([*folders, sysconfig.get_path("purelib")]), encoding="utf-8")
        command = self.python.with_name("tidegate")
        command.write_text(f"#!{self.python}\nfrom tidegate_cli.commands import main\nmain()\n", encoding="utf-8")
        command.chmod(0o755)
        self.environment = os.environ | {
            "PYTHONPATH": os.pathsep.join(folders),
            "PYTHONDONTWRITEBYTECODE": "",
            "TIDEGATE_REQUIRE_PEERS": "1",
        }

    @contextmanager
    def planted(self, bug: Bug) -> Iterator[None]:
        """The copy has the bug until the end of the block. Raises `LookupError` if its place is not clear."""
        file = self.root / bug.file
        text = file.read_text(encoding="utf-8") if file.exists() else ""
        if (count := text.count(bug.old)) != 1:
            raise LookupError(f"its old text occurs {count} times in {bug.file}; update bugs.toml")
        try:
            _write_source(file, text.replace(bug.old, bug.new))
            yield
        finally:
            _write_source(file, text)


def _write_source(file: Path, text: str) -> None:
    """Python would keep the bytecode of a file that has the same size, and was written in the same second."""
    file.write_text(text, encoding="utf-8")
    Path(importlib.util.cache_from_source(str(file))).unlink(missing_ok=True)
