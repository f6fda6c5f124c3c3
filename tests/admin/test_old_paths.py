"""Tests that the modules of 0.5.0's management layer can still be imported, and run, by their paths."""

import importlib
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

from tidegate_edge.upgrade import installer


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("ca.authority", "trust.ca.authority"),
        ("state.model.sites", "observe.state.model.sites"),
        ("machine.systemd", "install.systemd"),
        ("machine.backup.database.room", "recovery.backup.database.room"),
        ("machine.server.rotation", "trust.server.rotation"),
        ("sites.enrolment", "trust.enrolment"),
        ("cluster.backup", "recovery.node_backup"),
    ],
)
def test_an_old_path_gives_the_very_module(old, new):
    package, _, name = old.rpartition(".")
    script = (
        f"from tidegate_admin.{package} import {name} as first\n"
        f"import tidegate_admin.{old} as second, tidegate_admin.{new} as moved\n"
        f"assert first is second is moved and moved.__name__ == 'tidegate_admin.{new}'"
    )
    subprocess.run([sys.executable, "-c", script], check=True)


def test_a_path_that_never_existed_is_not_found():
    with pytest.raises(ModuleNotFoundError, match=r"machine\.nothing"):
        importlib.import_module("tidegate_admin.machine.nothing")


def test_the_module_that_every_released_installer_runs_is_there():
    name = "tidegate_admin.machine.remote_upgrades"
    assert f'"-m", "{name}"' in Path(installer.__file__).read_text(encoding="utf-8")
    assert callable(runpy.run_module(name)["set_up"])
