"""The hint for a missing extra names a command that works on the installation that prints it."""

import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tidegate_wire.extras import install_command


def describe(site: Path, name: str, *lines: str, installer: str = "pip") -> None:
    about = site / f"{name}-1.dev1.dist-info"
    about.mkdir()
    (about / "METADATA").write_text("\n".join(["Metadata-Version: 2.1", f"Name: {name}", "Version: 1.dev1", *lines]))
    (about / "INSTALLER").write_text(f"{installer}\n")


@pytest.mark.parametrize(
    ("installer", "extra", "expected"),
    [
        ("tidegate-edge", "sink-postgres", "tidegate-server"),
        ("tidegate-server", "amqtt", ".venv/bin/pip install '.[amqtt]'"),
        ("container", "core", "docker build --target server ."),
        ("container", "tui", "docker build --target server ."),
        ("container", "frames", ".venv/bin/pip install '.[frames]'"),
    ],
)
def test_an_installation_without_pip_names_what_has_the_extra(tmp_path, monkeypatch, installer, extra, expected):
    describe(tmp_path, "tidegate", installer=installer)
    monkeypatch.syspath_prepend(tmp_path)
    assert expected in install_command(extra)


@pytest.mark.slow
def test_the_command_asks_for_the_extras_packages_and_never_for_tidegate(tmp_path, monkeypatch):
    describe(tmp_path, "tidegate", "Provides-Extra: sdk", "Requires-Dist: library-of-the-sdk; extra == 'sdk'")
    command = shlex.split(install_command("sdk").removeprefix("sudo "))
    assert sys.executable in command
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    done = subprocess.run([*command, "--no-index", "--dry-run"], capture_output=True, text=True, check=False)
    assert "No matching distribution found for library-of-the-sdk" in done.stderr
