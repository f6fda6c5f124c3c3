"""The released import paths of modules that have moved into subpackages still work."""

import subprocess
import sys
from importlib import import_module
from pathlib import Path, PurePosixPath

import pytest

from tests.support.commits import CHECKOUT, RELEASES, V0_4_0, V0_5_0
from tidegate_edge.upgrade import installer

REPLACED = {
    "sdk/tidegate/sources.py",
    "sdk/tidegate/sensors/history.py",
    "sdk/tidegate/sensors/turns.py",
    "sinks/tidegate_sinks/postgres/values/histories.py",
    "sinks/tidegate_sinks/postgres/values/separation.py",
    "sinks/tidegate_sinks/postgres/doubts.py",
    "sinks/tidegate_sinks/postgres/client_ids.py",
}
"""Undocumented modules whose work `tidegate.sensors` has taken over."""

RENAMED = {
    "admin/tidegate_admin/cluster/backup.py": "node_backup.py",
    "admin/tidegate_admin/state/failed_probes.py": "alarm_notes.py",
}

FIRST_RELEASES = {
    **dict.fromkeys(["sdk/tidegate", "sinks/tidegate_sinks/postgres", "edge/tidegate_edge/event_log"], V0_4_0),
    "admin/tidegate_admin": V0_5_0,
}


@pytest.mark.peer("git")
@pytest.mark.parametrize(
    ("release", "folder"),
    [
        pytest.param(release, folder, id=f"{folder}-{release.name}")
        for folder, first in FIRST_RELEASES.items()
        for release in RELEASES
        if release >= first
    ],
)
def test_every_released_path_gives_the_module_itself(release, folder):
    command = ["git", "-C", CHECKOUT, "ls-tree", "-r", "--name-only", release.commit, folder]
    files = [
        PurePosixPath(line) for line in subprocess.check_output(command, text=True).splitlines() if line not in REPLACED
    ]
    sources = [file for file in files if file.suffix == ".py" and file.stem != "__main__"]
    assert sources
    for file in sources:
        module = import_module(".".join(file.with_suffix("").parts[1:]).removesuffix(".__init__"))
        source = CHECKOUT.joinpath(module.__file__).relative_to(CHECKOUT / file.parts[0])
        assert module is import_module(".".join(source.with_suffix("").parts).removesuffix(".__init__"))
        assert source.name == RENAMED.get(str(file), file.name), "a new package hides the released module"


def test_each_form_of_import_works_before_the_new_path_is_loaded():
    program = """
import tidegate.next_offsets
from tidegate import sigterm
from tidegate_admin.machine import backup
from tidegate_admin.sites import enrolment
from tidegate_admin.state.failed_probes import failed_probe_notes
from tidegate.batching import BatchLimits
from tidegate.reading import batching, next_offsets
assert tidegate.next_offsets is next_offsets and BatchLimits is batching.BatchLimits
assert sigterm.__spec__.name == "tidegate.reading.sigterm"
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize("name", ["tidegate.no_such_module", "tidegate.values.batching"])
def test_a_path_that_never_existed_is_not_found(name):
    with pytest.raises(ModuleNotFoundError, match=name):
        import_module(name)


def test_the_module_that_every_released_installer_runs_is_there():
    name = "tidegate_admin.machine.remote_upgrades"
    assert f'"-m", "{name}"' in Path(installer.__file__).read_text(encoding="utf-8")
    subprocess.run([sys.executable, "-c", f"import runpy; runpy.run_module('{name}')['set_up']"], check=True)
