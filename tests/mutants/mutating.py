"""Runs mutmut on one module, in a temporary copy of its package and of the tests."""

import ast
import difflib
import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import NamedTuple

import tomlkit

from tests.support.homes import private_home

# It replaces tests/conftest.py, whose fork server would start once for each mutant.
_CONFTEST = """\
import gc
from hypothesis import HealthCheck, Phase, settings

phases = [Phase.explicit, Phase.generate]  # the first failure is enough
settings.register_profile(
    "mutants", deadline=None, derandomize=True, database=None, phases=phases, suppress_health_check=list(HealthCheck)
)
settings.load_profile("mutants")

def pytest_collection_finish():
    gc.freeze()  # otherwise pytest's last searches for garbage take longer than the tests
"""

_KILLED = ("killed", "timeout", "segfault")
_ALIVE = ("survived", "no tests")


class MutmutError(Exception):
    """mutmut has no verdict, usually because a test fails without any mutant."""


class Outcome(NamedTuple):
    killed: int
    survivors: list[str]
    """Each is named by its function and its changed line, which stay the same when other lines change."""


def mutate(checkout, module):
    """Return what the module's tests make of its mutants."""
    package_folder, package, *inside = Path(module.file).parts
    source = Path("src", package, *inside)  # mutmut derives a module's name from its path below src/
    with tempfile.TemporaryDirectory(prefix="tidegate-mutants-") as temporary:
        folder = Path(temporary)
        shutil.copytree(checkout / package_folder / package, folder / "src" / package)
        shutil.copytree(checkout / "tests", folder / "tests")
        (folder / "tests/conftest.py").write_text(_CONFTEST, encoding="utf-8")
        (folder / "pyproject.toml").write_text(_settings(checkout, source, module.tests), encoding="utf-8")
        _mutmut(folder, "run")
        listing = _mutmut(folder, "results", "--all=true")
        verdicts = dict(line.strip().split(": ") for line in listing.splitlines())
        if not verdicts or not {*verdicts.values()} <= {*_KILLED, *_ALIVE}:
            raise MutmutError(listing or "It has made no mutants.")
        alive = [name.rpartition(".")[2] for name, verdict in verdicts.items() if verdict in _ALIVE]
        return Outcome(len(verdicts) - len(alive), _names(alive, folder / "mutants" / source))


def _settings(checkout, source, tests):
    pytest = tomllib.loads((checkout / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["pytest"]
    mutmut = {
        "source_paths": ["src"],
        "only_mutate": [source.as_posix()],
        "disable_mutation_types": ["string.lower", "string.upper"],  # each string still has the mutant "XX...XX"
        "pytest_add_cli_args_test_selection": tests,
        "pytest_add_cli_args": ["-p", "asyncio", "-p", "timeout", "-p", "no:cacheprovider", "--tb=line"],
        "use_git_change_detection": False,
    }
    return tomlkit.dumps({"tool": {"pytest": pytest, "mutmut": mutmut}})


def _mutmut(folder, *arguments):
    variables = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONDONTWRITEBYTECODE": "", "PYTHONHASHSEED": "0"}
    environment = os.environ | private_home(folder / "home") | variables | {"TIDEGATE_SEED": "0"}
    command = [Path(sys.executable).with_name("mutmut"), *arguments]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        raise MutmutError((done.stdout + done.stderr)[-6000:])
    return done.stdout


def _names(mutants, mutated_file):
    """mutmut writes each mutant as a function `x_NAME__mutmut_NUMBER` beside the original `x_NAME__mutmut_orig`."""
    text = mutated_file.read_text(encoding="utf-8")
    lines = text.split("\n")
    functions = {
        node.name: [line.strip().replace(node.name, "") for line in lines[node.lineno - 1 : node.end_lineno]]
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    }
    names = []
    for mutant in mutants:
        function = mutant.partition("__mutmut_")[0]
        difference = list(difflib.ndiff(functions[f"{function}__mutmut_orig"], functions[mutant]))
        added, removed = (" ".join(line[2:] for line in difference if line[0] == sign) for sign in "+-")
        names.append(f"{function[2:].replace('ǁ', '.')}: {added or f'without {removed}'}")
    return names
