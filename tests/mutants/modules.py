"""Reads the lists of the modules that decide to delete, acknowledge or restore.

Each TOML file in this folder lists one subject's modules. A module names the test files that must kill its mutants.
A mutant that can't change a result has a reason instead, under the name that `make mutants` prints for it:

    ["admin/tidegate_admin/recovery/example.py"]
    tests = ["tests/admin/recovery/test_example.py"]
    survivors.'higher: return old if old >= new else new' = "Both are equal in the only case that differs."
"""

import tomllib
from pathlib import Path
from typing import NamedTuple

CHECKOUT = Path(__file__).parents[2]


class Module(NamedTuple):
    subject: str
    file: str
    tests: list[str]
    reasons: dict[str, str]


def read_modules():
    return [
        Module(listing.stem, file, fields["tests"], fields.get("survivors", {}))
        for listing in sorted(Path(__file__).parent.glob("*.toml"))
        for file, fields in tomllib.loads(listing.read_text(encoding="utf-8")).items()
    ]
