"""The installer outlives the package that it came from, so it depends on the system's Python and on one module path."""

import subprocess
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.support.commits import CHECKOUT
from tests.support.peers import require_peer
from tidegate_edge.upgrade import installer

DEBIAN_12_PYTHON = "/usr/bin/python3.11"


@pytest.mark.peer(DEBIAN_12_PYTHON)
def test_the_installer_loads_on_the_python_of_debian_12_without_any_library():
    """tests/machines/test_apt.py also runs its upgrades and rollbacks there."""
    subprocess.run([require_peer(DEBIAN_12_PYTHON), "-I", "-S", "-Werror", installer.__file__, "--check"], check=True)


def test_the_module_that_every_released_installer_runs_is_there():
    name = "tidegate_admin.machine.remote_upgrades"
    assert f'"-m", "{name}"' in Path(installer.__file__).read_text(encoding="utf-8")
    assert find_spec(name).origin == str(CHECKOUT / "admin/tidegate_admin/machine/remote_upgrades.py")
