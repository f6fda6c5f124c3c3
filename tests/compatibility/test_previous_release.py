"""The run of a release's tests chooses the public ones, and can't pass on the release's own code."""

import shutil

import pytest

from tests.compatibility.previous_release import run_on_new_code
from tests.compatibility.public_tests import public_tests
from tests.support.commits import CHECKOUT

SDK_TESTS = """
from tidegate import Consumer, recovery
from tidegate.errors import ConfigError
from tidegate.progress import Positions
START = Positions()
def started(): return START
def test_public(): Consumer(ConfigError)
def test_private_module(): recovery.run()
def test_private_fixture(started): Consumer()
"""
MANUAL_TESTS = """
(PROGRAM,) = programs_of(PAGE)
def test_python(): run(PROGRAM)
def test_sql(): run(programs_of(PAGE, "sql"))
def test_file(): run(example("tutorial/plot.py"))
def test_output(): programs_of(PAGE, "text")
"""
COMMAND_TEST = """
import subprocess
from tests.support.forking.client import COMMAND
def test_command(): assert subprocess.check_output([*COMMAND, "--version"]).startswith(b"tidegate ")
"""


def write(file, text):
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


def test_the_rule_follows_fixtures_and_constants(tmp_path):
    write(tmp_path / "tests/sdk/test_a.py", SDK_TESTS)
    write(tmp_path / "tests/sinks/test_b.py", MANUAL_TESTS)
    chosen = [test.partition("::")[2] for test in public_tests(tmp_path)]
    assert chosen == ["test_public", "test_python", "test_sql", "test_file"]


@pytest.mark.slow
@pytest.mark.parametrize(("folder", "is_new"), [("sdk", True), ("hidden/sdk", False)])
def test_old_code_is_removed_or_fails_the_run(tmp_path, monkeypatch, capfd, folder, is_new):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    write(tmp_path / folder / "tidegate/__init__.py", "")
    write(tmp_path / "test_old.py", f"import sys\nsys.path.insert(0, {folder!r})\ndef test_old(): import tidegate\n")
    assert (run_on_new_code(tmp_path, ["test_old.py"]) == 0) == is_new
    assert ("this is not the code of" not in capfd.readouterr().out) == is_new


@pytest.mark.slow
def test_todays_tests_start_commands_without_the_packages_beside_them(tmp_path):
    """This shows a fault before a release, after which its tests can no longer be changed."""
    shutil.copytree(CHECKOUT / "tests", tmp_path / "tests", ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(CHECKOUT / "pyproject.toml", tmp_path)
    write(tmp_path / "tests/test_old.py", COMMAND_TEST)
    assert run_on_new_code(tmp_path, ["tests/test_old.py"]) == 0
