"""Imports every module of Tidegate, which fails if an installed dependency lacks a name that the code uses."""

import importlib
import pkgutil
from pathlib import Path

if __name__ == "__main__":
    for marker in Path(__file__).parents[2].glob("*/tidegate*/__init__.py"):
        package = importlib.import_module(marker.parent.name)
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            if not module.name.endswith(".__main__"):
                importlib.import_module(module.name)
