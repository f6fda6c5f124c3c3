"""From a checkout and from a git URL, the README's commands install an edge that runs outside the checkout."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.markdown import programs_of
from tests.support.ports import free_port
from tests.support.processes import Process
from tests.support.waiting import wait_until
from tidegate_devtools.local import topology

ROOT = Path(__file__).parents[2]
(COMMANDS,) = programs_of((ROOT / "README.md").read_text(encoding="utf-8"), "sh")

pytestmark = [pytest.mark.packages, pytest.mark.timeout(600)]


def typed(command, directory):
    done = subprocess.run(["bash", "-ec", command], cwd=directory, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command}\n{done.stdout}\n{done.stderr}"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """A clone and an empty virtual environment; the ways share it, and so the packages that the first one brings."""
    site = tmp_path_factory.mktemp("site")
    typed(f"git clone -q '{ROOT}' checkout; '{sys.executable}' -m venv venv", site)
    return site


@pytest.mark.parametrize("source", [".", "git+file://$PWD"])
def test_an_edge_installed_this_way_starts_elsewhere(site, source, tmp_path):
    command = COMMANDS.replace("SOURCE", source).replace("[all]", "[edge]").removesuffix("tidegate demo\n")
    typed(f". ../venv/bin/activate; export PIP_COMPILE=0; pip uninstall -qy tidegate; {command}", site / "checkout")
    ready = tmp_path / "ready.json"
    arguments = topology.edge("e", "127.0.0.1:0", f"127.0.0.1:{free_port()}", tmp_path / "data")
    arguments += ["--metrics-listen", "127.0.0.1:0", "--ready-file", str(ready)]
    with Process(["env", "-C", str(tmp_path), f"{site}/venv/bin/tidegate", *arguments], tmp_path / "edge.log") as edge:
        wait_until(lambda: ready.exists() or not edge.running(), 60, "the edge is ready")
        assert edge.terminate() == 0
    assert list(site.glob("venv/lib/*/site-packages/**/tidegate-edge.service"))
    version = subprocess.check_output([sys.executable, site / "checkout/packaging/commit_version.py"], text=True)
    assert subprocess.check_output([site / "venv/bin/tidegate", "--version"], text=True) == f"tidegate {version}"
