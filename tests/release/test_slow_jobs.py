"""Which slow jobs CI runs, in a small git repository."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.release.slow_jobs import INPUTS, LONG_FILES_MAX, MARKERS, PARTS, choose, make_arguments
from tests.support.peers import require_peer

ROOT = Path(__file__).parents[2]
LONG_FILES = [f"tests/test_{number}.py" for number in range(7)]
FIRST_TURN = {"packages", LONG_FILES[0]}

pytestmark = pytest.mark.peer("git")


def source_of_tests(*markers):
    return "import pytest\n" + "".join(f"@pytest.mark.{one}\ndef test_{one}(): pass\n" for one in markers)


def commit(root, hour, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    script = "git init -q; git add .; git -c user.name=a -c user.email=a@example.com commit -qm a"
    environment = os.environ | {"GIT_COMMITTER_DATE": f"2027-01-01T{hour:02}:00:00Z"}
    subprocess.run(["sh", "-ec", script], cwd=root, env=environment, check=True)


@pytest.fixture
def project(tmp_path):
    commit(tmp_path, 0, dict.fromkeys(LONG_FILES, source_of_tests("long", "slow")) | {"Dockerfile": "a"})
    return tmp_path


def due(project, **environment):
    return set(choose(project, {"CI_TURN": "0"} | environment)[0])


def test_every_job_gets_its_turn_when_nothing_changes(project):
    turns = [due(project, CI_BASE="HEAD", CI_TURN=str(turn)) for turn in range(len(LONG_FILES))]
    assert {len(jobs) for jobs in turns} == {2}
    assert set().union(*turns) == {*INPUTS, *LONG_FILES}


def test_a_changed_input_starts_its_job_also_from_an_earlier_commit_of_the_change(project):
    commit(project, 10, {"Dockerfile": "b"})
    commit(project, 11, {"README.md": "a"})
    assert due(project) == FIRST_TURN | {"arm64", "test-containers"}
    commit(project, 20, {"README.md": "b"})
    assert due(project) == FIRST_TURN
    assert due(project, CI_BASE="HEAD~3") == FIRST_TURN | {"arm64", "test-containers"}
    subprocess.run(["git", "update-ref", "refs/remotes/origin/HEAD", "HEAD~3"], cwd=project, check=True)
    assert due(project) == FIRST_TURN | {"arm64", "test-containers"}


@pytest.mark.parametrize("base", ["", "0" * 40])
def test_an_unknown_base_counts_as_a_change_of_all_inputs(project, base):
    assert due(project, CI_BASE=base) == FIRST_TURN | set(INPUTS)


def test_the_most_changed_long_files_run_and_the_others_are_named(project):
    commit(project, 10, {name: source_of_tests("long", "slow") + "\n" * at for at, name in enumerate(LONG_FILES)})
    jobs, left = choose(project, {"CI_TURN": "0"})
    assert set(jobs) == {"packages", *LONG_FILES[-LONG_FILES_MAX:]}
    assert sorted(left) == LONG_FILES[1:-LONG_FILES_MAX]


def passed_under_make(project, jobs):
    command = f"PYTEST={sys.executable} -m pytest -v -p tests.conftest"
    make = ["make", "-f", ROOT / "Makefile", "VENV=none", "--old-file=none/installed", command]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "MAKEFLAGS": ""}
    arguments = make_arguments(project, jobs)
    output = subprocess.check_output([*make, *arguments], cwd=project, env=environment, text=True)
    return re.findall(r"tests/(\S+) PASSED", output)


def test_make_runs_exactly_the_tests_of_the_jobs(project):
    commit(project, 1, {"tests/test_mixed.py": source_of_tests("long", *MARKERS), "pytest.ini": ""})
    passed = passed_under_make(project, ["arm64", LONG_FILES[1]])
    assert passed == ["test_mixed.py::test_arm64", "test_1.py::test_long"]


@pytest.mark.parametrize(("file", "parts"), PARTS.items())
def test_one_rotation_runs_all_parts_of_a_file_and_so_does_a_change(project, file, parts):
    source = "".join(source_of_tests("long").replace("test_long", f"test_{number}") for number in range(2 * parts))
    commit(project, 10, {file: source, "pytest.ini": ""})
    assert file in due(project)
    turns = [due(project, CI_BASE="HEAD", CI_TURN=str(turn)) for turn in range(len(LONG_FILES) + parts)]
    jobs = [job for turn in turns for job in turn if job.startswith(file)]
    assert len(passed_under_make(project, jobs[:1])) == 2
    assert len(passed_under_make(project, jobs)) == len(passed_under_make(project, [file])) == 2 * parts


def test_the_inputs_exist():
    assert [name for inputs in (*INPUTS.values(), PARTS) for name in inputs if not (ROOT / name).exists()] == []


@pytest.mark.peer("actionlint")
def test_actionlint_accepts_the_workflow():
    subprocess.run([require_peer("actionlint"), ROOT / ".github/workflows/ci.yml"], check=True)
