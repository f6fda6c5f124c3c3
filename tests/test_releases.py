"""Keeps the list of releases, the changelog and the tests in agreement."""

import re
import subprocess

import pytest

from tests.support.commits import CHECKOUT, RELEASES


@pytest.mark.peer("git")
def test_the_changelog_has_each_release_with_the_date_of_its_commit():
    changelog = (CHECKOUT / "CHANGELOG.md").read_text("utf-8")
    for release in RELEASES:
        command = ["git", "-C", CHECKOUT, "log", "-1", "--format=%cs", release.commit]
        assert subprocess.check_output(command, text=True).strip() == release.date
        assert f"{release.name} ({release.date})" in changelog
    _, *earlier = re.findall(r"(?m)^## (\S+)", changelog)  # a release can't list its own commit
    assert set(earlier) <= {release.name for release in RELEASES}


def test_only_the_list_names_a_releases_commit():
    commits = re.compile("|".join(release.commit for release in RELEASES))
    naming = [file.name for file in CHECKOUT.glob("tests/**/*.py") if commits.search(file.read_text("utf-8"))]
    assert naming == ["commits.py"]
