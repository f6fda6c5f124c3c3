"""Every commit has its own version, and later commits sort higher, wherever the source comes from."""

import os
import shutil
import subprocess
import sys
from itertools import pairwise
from pathlib import Path

import pytest
from packaging.version import Version

from tests.support.peers import require_peer

ROOT = Path(__file__).parents[1]
SCRIPT = "packaging/commit_version.py"
NOON = "2026-03-14T12:00:00Z"

pytestmark = pytest.mark.peer("git")


def run(directory, *command, **environment):
    return subprocess.check_output(command, cwd=directory, env=os.environ | environment, text=True).strip()


def version_in(directory):
    return run(directory, sys.executable, SCRIPT)


def commit(checkout, date=NOON, release=None, subject=None):
    if release:
        (checkout / "packaging/release").write_text(f"{release}\n")
    run(checkout, "git", "add", ".")
    subject = subject or (f"Release {release}" if release else 'Change "it" \\')
    author = ("-c", "user.name=A", "-c", "user.email=a@example.com")
    run(checkout, "git", *author, "commit", "--allow-empty", "-m", subject, GIT_COMMITTER_DATE=date)
    return version_in(checkout)


@pytest.fixture
def checkout(tmp_path):
    checkout = tmp_path / "checkout"
    (checkout / "packaging").mkdir(parents=True)
    for name in (SCRIPT, ".gitattributes"):
        shutil.copy(ROOT / name, checkout / name)
    run(checkout, require_peer("git"), "init", "--quiet")
    commit(checkout, "2026-01-01T00:00:00Z", release="0.2.0.dev")
    return checkout


def test_later_commits_sort_higher_for_pip_and_apt_in_one_second_with_a_wrong_clock_and_across_releases(checkout):
    versions = ["0.2.0.dev0", *(commit(checkout) for _ in range(4)), commit(checkout, "2001-01-01T00:00:00Z")]
    versions += [commit(checkout, release="0.2.0"), commit(checkout), commit(checkout, release="0.2.1.dev")]
    assert versions[1].startswith("0.2.0.dev20260314120000+g")
    assert versions[-3] == "0.2.0"
    script = "import deb, sys; print(*map(deb.revised, sys.argv[1:]))"
    of_debian = run(ROOT / "packaging/debian", sys.executable, "-c", script, *versions).split()
    assert all(Version(earlier) < Version(later) for earlier, later in pairwise(versions))
    for earlier, later in pairwise(of_debian):
        run(ROOT, require_peer("dpkg"), "--compare-versions", earlier, "lt", later)


@pytest.mark.parametrize(
    ("release", "subject", "public"),
    [
        (None, None, "0.2.0.dev20260314120000"),
        (None, "Release 0.2.0", "0.2.0.dev20260314120000"),
        ("0.2.0", "Release 0.2.0", "0.2.0"),
        ("0.2.0", "Release 0.2.0 needs a fix", "0.2.0.post20260314120000"),
    ],
)
def test_a_shallow_clone_and_an_archive_have_the_commits_version(checkout, tmp_path, release, subject, public):
    expected = commit(checkout, release=release, subject=subject)
    assert Version(expected).public == public
    run(tmp_path, "git", "clone", "--quiet", "--depth=1", "--no-tags", checkout.as_uri(), "clone")
    run(checkout, "sh", "-c", "git archive --prefix=archive/ HEAD | tar -x")  # inside another checkout
    commit(checkout)
    assert version_in(tmp_path / "clone") == version_in(checkout / "archive") == expected


def test_a_changed_tree_does_not_pass_as_its_commit(checkout):
    released = commit(checkout, release="0.2.0")
    (checkout / ".gitattributes").write_text("")
    assert version_in(checkout).endswith(".modified")
    assert Version(version_in(checkout)) > Version(released)
    shutil.rmtree(checkout / ".git")
    assert version_in(checkout) == "0.2.0.post0+unknown"


@pytest.mark.slow
def test_the_wheel_of_an_sdist_has_the_checkouts_version(tmp_path):
    run(
        ROOT, sys.executable, "-m", "uv", "build", "--quiet", f"--out-dir={tmp_path}"
    )  # the wheel is built from the sdist
    name = f"tidegate-{version_in(ROOT)}"
    assert {path.name for path in tmp_path.glob("tidegate*")} == {f"{name}.tar.gz", f"{name}-py3-none-any.whl"}


def test_the_python_of_debian_prints_the_same_version():
    assert run(ROOT, require_peer("/usr/bin/python3"), SCRIPT) == version_in(ROOT)
