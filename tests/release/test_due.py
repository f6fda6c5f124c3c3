"""Tests which slow tests CI runs, in a small git repository, and that its lists fit this checkout."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.release.due import changed_files, choose, matching, only_tests, present_files, promise_tests, read_toml, run
from tests.support.peers import require_peer

ROOT = Path(__file__).parents[2]
SUBJECTS = """
shared = {source = ["runtime/"], tests = ["tests/"]}
recovery = {source = ["admin/*/recovery/"], tests = ["tests/test_backup", "tests/test_restore"]}
images = {source = ["Dockerfile"], make = ["images"]}
"""
ROOM, FOLDER = "admin/tidegate_admin/recovery/room.py", "admin/tidegate_admin/recovery/folder.py"
BACKUP, RESTORE, PAGES = "tests/test_backup.py", "tests/test_restore.py", "tests/test_pages.py"
FILES = {
    **dict.fromkeys([ROOM, FOLDER, "Dockerfile", "docs/alarms.md", "docs/sites/fleet.md", "pytest.ini"], ""),
    **{f"runtime/tidegate_runtime/module_{number}.py": "" for number in range(9)},
    "tests/release/subjects.toml": SUBJECTS,
    "tests/release/promises.toml": f'"A backup is whole." = ["{BACKUP}::test_promise"]',
    "tests/disks.py": "def fill():\n    from tidegate_admin.recovery import room",
    BACKUP: "from tests.disks import fill",
    RESTORE: "",
    PAGES: 'PAGES = "alarms.md", "sites/fleet"',
}

pytestmark = pytest.mark.peer("git")


def commit(root, hour, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    script = "git init -q; git add .; git -c user.name=a -c user.email=a@example.com commit -qm a"
    environment = os.environ | {"GIT_COMMITTER_DATE": f"2027-01-01T{hour:02}:00:00Z"}
    subprocess.run(["sh", "-ec", script], cwd=root, env=environment, check=True)


@pytest.fixture
def project(tmp_path):
    commit(tmp_path, 0, FILES)
    return tmp_path


@pytest.mark.parametrize(
    ("changed", "due"),
    [
        ([], []),
        ([ROOM], [BACKUP, RESTORE]),
        (["tests/disks.py"], [BACKUP]),
        (["docs/alarms.md"], [PAGES]),
        (["docs/sites/fleet.md"], [PAGES]),
        ([RESTORE, FOLDER], [RESTORE, BACKUP]),
        (["runtime/tidegate_runtime/module_0.py", ROOM], [BACKUP, RESTORE, PAGES]),
        ([RESTORE, "admin/tidegate_admin/recovery/deleted.py", "tests/test_deleted.py"], [RESTORE, BACKUP]),
    ],
)
def test_the_tests_of_the_changed_source_are_due_and_the_closest_is_first(project, changed, due):
    files, targets = choose(project, set(changed))
    assert (list(files), targets) == (due, {})


def test_the_test_that_is_named_after_a_changed_module_is_first(project):
    commit(project, 1, {"admin/tidegate_admin/recovery/restore.py": ""})
    assert list(choose(project, {"admin/tidegate_admin/recovery/restore.py", ROOM}).files) == [RESTORE, BACKUP]


def test_a_helper_program_concerns_the_tests_of_its_folder(project):
    commit(project, 1, {"tests/edge/test_crash.py": "", "tests/edge/programs/child.py": ""})
    assert list(choose(project, {"tests/edge/programs/child.py"}).files) == ["tests/edge/test_crash.py"]


def test_a_target_is_due_with_its_source(project):
    assert choose(project, {"Dockerfile"}) == ({}, {"images": "Dockerfile"})


def test_the_change_includes_recent_unpushed_and_uncommitted_work(project):
    commit(project, 10, {"Dockerfile": "b"})
    commit(project, 11, {"README.md": "a"})
    assert changed_files(project, None) == {"Dockerfile", "README.md"}
    commit(project, 20, {"README.md": "b"})
    assert changed_files(project, None) == {"README.md"}
    assert changed_files(project, "HEAD~3") == {"Dockerfile", "README.md"}
    subprocess.run(["git", "update-ref", "refs/remotes/origin/HEAD", "HEAD~3"], cwd=project, check=True)
    assert changed_files(project, None) == {"Dockerfile", "README.md"}
    assert changed_files(project, "HEAD") == set()
    (project / "new.py").touch()
    (project / ROOM).unlink()
    assert changed_files(project, "HEAD") == {"new.py", ROOM}


@pytest.mark.parametrize("base", [None, "0" * 40])
def test_an_unknown_base_counts_as_a_change_of_all_files(project, base):
    assert changed_files(project, base) == set(FILES)


def source_of_tests(**bodies):
    """Each test's name begins with its marker, or with another word for `slow`."""
    markers = {name: name if name in ("long", "packages") else "slow" for name in bodies}
    tests = (f"@pytest.mark.{markers[name]}\ndef test_{name}(): {body}\n" for name, body in bodies.items())
    return f"import pytest, time\ndef test_quick(): pass\n{''.join(tests)}"


@pytest.fixture
def run_due(project, monkeypatch, capfd):
    for name, value in {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "MAKEFLAGS": ""}.items():
        monkeypatch.setenv(name, value)

    def run_due(files, *options):
        commit(project, 1, files | {"Makefile": "images:\n\t@echo images PASSED"})
        command = [sys.executable, "-m", "pytest", "-v", "-p", "tests.conftest", "--import-mode=importlib", *options]
        code = run(project, choose(project, {RESTORE, FOLDER, "Dockerfile"}), command, budget_s=600)
        return code, capfd.readouterr().out

    return run_due


def test_slow_tests_run_before_long_ones_and_the_targets_run_last(run_due):
    code, output = run_due(
        {
            RESTORE: source_of_tests(long="pass", slow="pass", packages="pass"),
            BACKUP: source_of_tests(promise="pass", slow="pass"),
            PAGES: source_of_tests(slow="pass"),
        }
    )
    passed = [f"{RESTORE}::test_slow", f"{BACKUP}::test_slow", f"{RESTORE}::test_long", "images"]
    assert (code, re.findall(r"(\S+) PASSED", output)) == (0, passed)


def test_a_failure_is_the_exit_code(run_due):
    assert run_due({RESTORE: source_of_tests(long="assert 0"), BACKUP: ""})[0] == 1


@pytest.mark.parametrize("options", [[], ["-p", "xdist", "-n", "1", "--dist", "loadfile"]], ids=["alone", "xdist"])
def test_after_the_deadline_no_test_starts_and_the_report_names_what_is_left(run_due, options):
    spend_the_budget = "from tests.release import deadline; deadline.time = type('', (), {'time': lambda: 1e12})"
    files = {RESTORE: source_of_tests(first=spend_the_budget, second="assert 0"), BACKUP: ""}
    code, output = run_due(files, *options)
    assert code == 0
    assert re.search(rf"1 due tests have NOT RUN.*\n +1  {RESTORE}\n(.|\n)*1 passed", output)


def test_each_pattern_matches_and_all_source_and_all_tests_have_a_subject():
    files, subjects = present_files(ROOT), read_toml(ROOT, "subjects.toml")
    source = [pattern for subject in subjects.values() for pattern in subject["source"]]
    del subjects["shared"]  # it has all tests
    tests = [pattern for subject in subjects.values() for pattern in subject.get("tests", ())]
    assert [pattern for pattern in source if not matching(files, [pattern])] == []
    assert [pattern for pattern in tests if not matching(only_tests(files), [pattern])] == []
    product = {file for file in files if re.match(r"[\w-]+/tidegate\w*/", file)}
    assert product - matching(files, source) == set(), "add them to tests/release/subjects.toml"

    whole_gateways = matching(only_tests(files), ["tests/e2e/", "tests/faults/", "tests/interop/", "tests/machines/"])
    promises = {test.partition("::")[0] for test in promise_tests(ROOT)}
    without_subject = whole_gateways - matching(files, tests + source) - promises
    assert without_subject == set(), "add them to tests/release/subjects.toml"


def test_each_promise_names_one_test():
    """The due tests leave these out by the beginning of their names, so no other name may begin the same."""
    for test in promise_tests(ROOT):
        file, _, name = test.partition("[")[0].partition("::")
        assert re.findall(rf"def ({name}\w*)", (ROOT / file).read_text(encoding="utf-8")) == [name]


@pytest.mark.peer("actionlint")
def test_actionlint_accepts_the_workflow():
    subprocess.run([require_peer("actionlint"), ROOT / ".github/workflows/ci.yml"], check=True)
