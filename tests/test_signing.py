"""Tests the key that `make packages` generates, with the real gpg and apt, and with an empty package."""

import os
import shutil
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.peers import require_peer

pytestmark = [pytest.mark.slow, pytest.mark.peer("apt-ftparchive")]

BUILD = """
import build, deb
def build_files(targets, dist, is_fast):
    if not (file := dist.parent / "empty.deb").exists():
        fields = {"Package": "empty", "Version": "1", "Architecture": "amd64", "Description": "empty"}
        deb.pack(dist.parent / "tree", fields, file, is_fast=True)
    return [file]
build.build_files = build_files
build.main()
"""


def build(dist, home, *options, **variables):
    variables |= {"XDG_DATA_HOME": str(home), "PYTHONPATH": str(Path(__file__).parents[1] / "packaging/debian")}
    command = [sys.executable, "-c", BUILD, f"--dist={dist}", *options, "edge:amd64"]
    done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=False)
    return done.returncode, done.stdout + done.stderr


def assert_has_no_repository(reason, dist, home, **variables):
    """Only a build that was asked for the repository fails."""
    for expected, options in ((0, ()), (1, ("--apt-url=http://127.0.0.1",))):
        code, printed = build(dist, home, *options, **variables)
        assert (code, reason in printed, "is a signed" in printed) == (expected, True, False), printed


def test_the_first_key_signs_every_build_and_is_never_replaced(tmp_path):
    require_peer("gpg")
    dist, other, key = tmp_path / "dist", tmp_path / "other", tmp_path / "tidegate/apt-signing.key"
    assert "Created the signing key" in build(dist, tmp_path)[1]
    assert stat.S_IMODE(key.stat().st_mode) == 0o600
    trusted = shutil.copy(dist / "apt/tidegate.asc", tmp_path)
    shutil.rmtree(dist)
    assert "is a signed apt repository" in build(dist, tmp_path)[1]
    source = f"deb [arch=arm64,armhf signed-by={trusted}] file:{dist}/apt bookworm main\n"
    (tmp_path / "sources.list").write_text(source)
    folders = "".join(f'Dir::{name} "{tmp_path}";' for name in ("Etc", "State", "Cache"))
    (config := tmp_path / "config").write_text(f'{folders} APT::Sandbox::User "root";')
    update = ["env", f"APT_CONFIG={config}", "apt-get", "update", "--error-on=any", "--quiet=0"]
    assert "armhf" not in subprocess.run(update, capture_output=True, text=True, check=True).stderr

    assert_has_no_repository("is not installed", dist, tmp_path, PATH=str(tmp_path))
    assert_has_no_repository("is missing", dist, other)
    build(other / "dist", other)
    assert_has_no_repository("is another key", dist, other)
    key.unlink()
    shutil.rmtree(dist)
    assert_has_no_repository("is missing", dist, tmp_path)
    assert not key.exists()
