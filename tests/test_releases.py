"""Keeps the list of releases, the changelog and the tests in agreement."""

import re
import subprocess

import pytest

from tests.support.commits import CHECKOUT, RELEASES, V0_5_0
from tests.support.markdown import manual, programs_of


@pytest.mark.peer("git")
def test_the_changelog_has_each_release_with_the_date_of_its_commit():
    changelog = (CHECKOUT / "CHANGELOG.md").read_text("utf-8")
    for release in RELEASES:
        command = ["git", "-C", CHECKOUT, "log", "-1", "--format=%cs", release.commit]
        assert subprocess.check_output(command, text=True).strip() == release.date
        assert f"{release.name} ({release.date})" in changelog
    _, *earlier = re.findall(r"(?m)^## (\S+)", changelog)  # a release can't list its own commit
    assert set(earlier) <= {release.name for release in RELEASES}


@pytest.mark.peer("git")
def test_the_manuals_commands_lead_from_an_earlier_release_to_the_latest(tmp_path):
    commands = programs_of(manual("install/software", "Build the Debian packages"), "sh")[0]
    subprocess.run(["git", "clone", "--quiet", "--shared", CHECKOUT, tmp_path], check=True)
    latest = re.search(r"(?m)^## (\S+) \(\d{4}-", (tmp_path / "CHANGELOG.md").read_text("utf-8"))[1]
    subprocess.run(["git", "switch", "--quiet", "--detach", V0_5_0.commit], cwd=tmp_path, check=True)
    assert subprocess.check_output(["sh", "-ec", commands], cwd=tmp_path, text=True).strip() == latest


def test_only_the_list_names_a_releases_commit():
    commits = re.compile("|".join(release.commit for release in RELEASES))
    naming = [file.name for file in CHECKOUT.glob("tests/**/*.py") if commits.search(file.read_text("utf-8"))]
    assert naming == ["commits.py"]
