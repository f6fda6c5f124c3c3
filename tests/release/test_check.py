"""Runs the release check, with real make and pytest, on a project of two test files."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.release.__main__ import main
from tests.release.check import STEPS
from tests.release.due import read_toml

ROOT = Path(__file__).parents[2]
TEST = """
import os, pytest
def test_{0}():
    with open("build/ran", "a") as file:
        file.write("{0} ")
    {1}
"""


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("TIDEGATE_REQUIRE_PEERS", "1")
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True)
    pytest_command = f"{sys.executable} -B -m pytest --assert=plain -p tests.conftest $(OPTIONS)"
    (tmp_path / "Makefile").write_text(f"test:\n\t{pytest_command}\nlint:\n\ttrue\ndocs:\n\ttouch page\n")
    (tmp_path / ".gitignore").write_text("build\n.hypothesis\n")
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "test_a.py").write_text(TEST.format("a", ""))
    return tmp_path


@pytest.mark.slow
def test_a_killed_check_continues_and_a_skip_fails_until_it_is_repaired(project, capsys):
    ran = project / "build/ran"
    for body, code, row in (
        ("os.kill(os.getpid(), 9)", 1, "test +FAILED +1 +0 "),
        ("pytest.skip('no disk')", 1, "test +FAILED +1 +1 .*\nlint +passed .*\nfailed: test_b.py::test_b"),
        ("", 0, "test +passed +2 +0 "),
        ("", 0, "test +passed +2 +0 "),
    ):
        (project / "test_b.py").write_text(TEST.format("b", body))
        assert main(project, ["test", "lint"]) == code
        assert re.search(row, capsys.readouterr().out)
    assert ran.read_text() == "a b b b "

    (project / "test_b.py").unlink()
    assert (main(project, ["test"]), ran.read_text()) == (0, "a b b b ")
    (project / "product.py").touch()
    assert (main(project, ["test"]), ran.read_text()) == (0, "a b b b a ")


@pytest.mark.slow
def test_a_file_that_skips_as_a_whole_fails(project):
    (project / "test_b.py").write_text("import pytest\npytest.importorskip('no_such_module')\n")
    assert main(project, ["test"]) == 1


@pytest.mark.slow
def test_it_does_not_pass_with_a_step_left_out_or_with_files_that_change(project, capsys):
    assert main(project, ["lint", "docs"], only=["lint"]) == 1
    assert re.search("lint +passed .*\ndocs +not run", capsys.readouterr().out)
    assert main(project, ["lint", "docs"]) == 1
    assert re.search("docs +FILES CHANGED", capsys.readouterr().out)
    assert "Choose from: lint" in main(project, ["lint"], only=["lnt"])


def test_each_step_is_a_target_of_the_makefile_and_none_of_ci_is_missing():
    targets = set(re.findall(r"(?m)^([\w-]+):", (ROOT / "Makefile").read_text(encoding="utf-8")))
    in_ci = targets & {*" ".join(re.findall(r"(?m)^step (.+)", (ROOT / ".ci/run").read_text("utf-8"))).split()}
    in_ci |= {target for subject in read_toml(ROOT, "subjects.toml").values() for target in subject.get("make", ())}
    choices, all_that_they_choose_from = {"test-promises", "test-due"}, {"test-rest", "test-long", "test-machines"}
    assert {"lint", "test", "test-containers", *choices} <= in_ci
    assert in_ci - choices | all_that_they_choose_from | {"mutants"} <= {step.split()[0] for step in STEPS} <= targets
