"""Tests the upgrade installer with real apt and dpkg. Their database, repository and files are in a temporary folder.

A script takes the place of systemctl, and reports that the edge has crashed. tests/machines has real systemd.
"""

import os
import shutil
import subprocess
import tempfile
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.peers import require_peer
from tidegate_edge.upgrade import installer
from tidegate_edge.upgrade.installer import PACKAGE, Installer, Phase, Request, State

PROGRAMS = ("apt-get", "apt-ftparchive", "dpkg", "gpg")
LIBRARIES = f"{PACKAGE}-deps-a"

pytestmark = [pytest.mark.slow, pytest.mark.peer(*PROGRAMS)]


def run(*command, cwd=None):
    return subprocess.check_output(command, cwd=cwd, text=True)


def write(file, text):
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)
    return file


def build(repository, name, version, files):
    tree = repository.with_name(f"{name}-{version}")
    control = f"Package: {name}\nVersion: {version}-1\nArchitecture: all\nInstalled-Size: 1\nMaintainer: test\n"
    depends = f"Depends: {LIBRARIES}\n" if name == PACKAGE else ""
    write(tree / "DEBIAN/control", f"{control}{depends}Description: test\n")
    for file in files:
        write(tree / installer.CODE.relative_to("/") / file, version)
    run("dpkg-deb", "-Znone", "--build", tree, deb := repository / f"{tree.name}.deb")
    return deb


@pytest.fixture(scope="module")
def gpg():
    """The command, with a keyring that has one key. The folder's path is short enough for the agent's socket."""
    for program in PROGRAMS:
        require_peer(program)
    with tempfile.TemporaryDirectory() as home:
        command = ("gpg", "--homedir", home, "--batch", "--quiet")
        try:
            run(*command, "--passphrase", "", "--quick-generate-key", "test", "ed25519", "sign")
            yield command
        finally:
            run("gpgconf", "--homedir", home, "--kill", "gpg-agent")


@pytest.fixture
def root(tmp_path, monkeypatch):
    """The folder that stands for `/`. Its apt accepts unsigned repositories, which the installer must overrule."""

    def moved(values):
        return {name: tmp_path / path.relative_to("/") for name, path in values.items() if isinstance(path, Path)}

    for name, path in moved(vars(installer)).items():
        monkeypatch.setattr(installer, name, path)
    monkeypatch.setattr(installer, "_APT_OPTIONS", installer._APT_OPTIONS | moved(installer._APT_OPTIONS))
    monkeypatch.setattr(installer, "_dpkg_lock", nullcontext)
    outside_run = SimpleNamespace(TemporaryFile=lambda mode, **_: tempfile.TemporaryFile(mode))  # noqa: SIM115
    monkeypatch.setattr(installer, "tempfile", outside_run)
    for folder in (installer.HOME, "var/lib/apt", "var/log/apt", "etc/apt/apt.conf.d", "etc/apt/preferences.d"):
        (tmp_path / folder).mkdir(parents=True)
    database = write(tmp_path / "var/lib/dpkg/status", "").parent
    write(tmp_path / ".dpkg.cfg", f"admindir {database}\nlog {tmp_path}/dpkg.log\nforce-not-root\nforce-bad-path\n")
    apt = f'Dir "{tmp_path}"; Dir::State::status "{database}/status"; DPkg::Inhibit-Shutdown "false";\n'
    apt += 'APT::Sandbox::User ""; Acquire::AllowInsecureRepositories "true"; APT::Get::AllowUnauthenticated "true";\n'
    unit = r"SubState=failed\nNRestarts=0\nResult=exit-code\nInvocationID=0\n"
    for name, script in {"systemctl": f"printf '{unit}'", "journalctl": "", "sync": ""}.items():
        write(tmp_path / "bin" / name, f"#!/bin/sh\n{script}\n").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=os.pathsep)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("DPKG_ADMINDIR", str(database))
    monkeypatch.setenv("APT_CONFIG", str(write(tmp_path / "apt.conf", apt)))
    monkeypatch.delenv("NOTIFY_SOCKET", raising=False)
    return tmp_path


@pytest.fixture
def repository(gpg, root):
    """A signed repository with the versions 1 to 3. Version 2 is installed."""
    (folder := root / "repository").mkdir()
    debs = {version: build(folder, PACKAGE, version, ["edge.py", f"only_in_{version}.py"]) for version in "123"}
    run("dpkg", "--install", build(folder, LIBRARIES, "1", []), debs["2"])
    write(folder / "Packages", run("apt-ftparchive", "packages", ".", cwd=folder))
    write(folder / "Release", run("apt-ftparchive", "release", ".", cwd=folder))
    run(*gpg, "--output", folder / "InRelease", "--clearsign", folder / "Release")
    run(*gpg, "--output", root / "key.gpg", "--export")
    write(installer.SOURCES, f"deb [signed-by={root}/key.gpg] copy:{folder} ./\n")
    return folder


def request(step, version):
    write(installer.REQUEST, Request(step, version).encode().decode())
    Installer().run()
    return State.read()


def downloads():
    return [deb.name for deb in installer.HOME.rglob("*.deb")]


def test_a_version_that_crashes_is_replaced_by_the_previous_files(repository):
    assert request("download", "3").phase == Phase.DOWNLOADED
    shutil.rmtree(repository)
    state = request("install", "3")
    assert (state.phase, state.reason) == (Phase.ROLLED_BACK, "it crashed")
    assert {file.name: file.read_text() for file in installer.CODE.iterdir()} == {"edge.py": "2", "only_in_2.py": "2"}
    assert run("dpkg-query", "--show", "--showformat=${Version} ${Status}", PACKAGE) == "2-1 install ok installed"


def test_an_unsigned_repository_is_refused(repository):
    (repository / "InRelease").unlink()
    state = request("download", "3")
    assert (state.phase, downloads()) == (Phase.FAILED, [])
    assert "not signed" in state.reason


def test_a_version_below_the_minimum_is_refused(repository):
    assert "minimum version 2" in request("download", "1").reason
    write(installer.SETTINGS, 'version_min = "4"')
    assert "minimum version 4" in request("download", "3").reason
    assert (State.read().phase, downloads()) == (Phase.FAILED, [])

    write(installer.SETTINGS, 'version_min = "1"')
    assert (request("download", "1").phase, downloads()) == (Phase.DOWNLOADED, [f"{PACKAGE}_1-1_all.deb"])
