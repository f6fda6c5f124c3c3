"""A pytest plugin for a release's tests. It fails the run unless the code under test is this checkout's."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tidegate_admin.install import installation

_CHECKOUT = Path(__file__).resolve().parents[2]
_PACKAGES = {file.parent.name: file.parent for file in _CHECKOUT.glob("*/tidegate*/__init__.py")}
_LOCATE = "import sys, importlib.util\nfor name in sys.argv[1:]: print(importlib.util.find_spec(name).origin)"


def pytest_sessionstart():
    """Start each process anew, because a release's fork server imports the packages beside it, which are deleted."""
    os.environ.pop("FORK_SERVER", None)


def pytest_collection():
    """Give the tests the release's own dashboards, because users have imported those into Grafana."""
    shipped = installation.shipped
    installation.shipped = lambda name: Path("docs/grafana").resolve() if name == "grafana" else shipped(name)


@pytest.fixture(scope="session", autouse=True)
def _runs_the_new_code():
    """Check what a child process would import, and all that the tests have imported."""
    yield
    files = subprocess.check_output([sys.executable, "-c", _LOCATE, *_PACKAGES], text=True).splitlines()
    files += [module.__file__ for name, module in list(sys.modules.items()) if name.partition(".")[0] in _PACKAGES]
    foreign = [file for file in files if not any(map(Path(file).resolve().is_relative_to, _PACKAGES.values()))]
    assert not foreign, f"this is not the code of {_CHECKOUT}: {foreign}"
