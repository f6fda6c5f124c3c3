"""Copies changed modules into a mounted image. The arguments are its site-packages and the packages' source folders."""

import py_compile
import sys
from pathlib import Path

if __name__ == "__main__":
    installed, *packages = map(Path, sys.argv[1:])
    for package in packages:
        for source in package.rglob("*.*"):
            target = installed / source.relative_to(package.parent)
            if source.suffix != ".pyc" and not (target.exists() and target.read_bytes() == source.read_bytes()):
                target.parent.mkdir(parents=True, exist_ok=True)
                target.write_bytes(source.read_bytes())
                if target.suffix == ".py":
                    py_compile.compile(target)
        for target in (installed / package.name).rglob("*.py"):
            if not (package.parent / target.relative_to(installed)).exists():
                target.unlink()
