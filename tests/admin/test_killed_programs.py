"""No program that a signal has killed counts as a success.

A program that would change this machine is killed before it runs. Each other one is killed after its last output.
"""

import asyncio
import os
import re
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from tests.admin.install.server_files import folder, server  # noqa: F401 # fixtures
from tests.planted.tree import CHECKOUT
from tests.support.killing import killed_at_end
from tests.support.waiting import until
from tidegate_admin.cluster import nodes
from tidegate_admin.install import file_groups, remote_upgrades, systemd, upgrade
from tidegate_admin.install.containers import jobs
from tidegate_admin.install.containers.failure import SetupFailure
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.killed import ProgramKilledError
from tidegate_admin.recovery.backup.drill import postgres, rehearsal, sandbox
from tidegate_admin.recovery.backup.drill.running import run_drill
from tidegate_admin.recovery.backup.folder import find_backup
from tidegate_admin.recovery.backup.share import Share, ShareHangsError
from tidegate_admin.trust.server.signer import start_in_background
from tidegate_core.front.watchdog import Watchdog
from tidegate_devtools.demo.counts import prove
from tidegate_devtools.dev import environment, faults
from tidegate_edge.upgrade import installer
from tidegate_runtime.address import Address
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError

TESTED_HERE = {
    "admin/tidegate_admin/cluster/nodes.py",
    "admin/tidegate_admin/install/containers/jobs.py",
    "admin/tidegate_admin/install/file_groups.py",
    "admin/tidegate_admin/install/remote_upgrades.py",
    "admin/tidegate_admin/install/systemd.py",
    "admin/tidegate_admin/install/upgrade.py",
    "admin/tidegate_admin/recovery/backup/drill/postgres.py",
    "admin/tidegate_admin/recovery/backup/drill/rehearsal.py",
    "admin/tidegate_admin/recovery/backup/drill/running.py",
    "admin/tidegate_admin/recovery/backup/drill/sandbox.py",
    "admin/tidegate_admin/recovery/backup/share.py",
    "admin/tidegate_admin/trust/server/signer.py",
    "core/tidegate_core/front/watchdog.py",
    "devtools/tidegate_devtools/demo/counts.py",
    "devtools/tidegate_devtools/dev/environment.py",
    "devtools/tidegate_devtools/dev/faults.py",
    "edge/tidegate_edge/upgrade/installer.py",
}
OTHERS = {
    "admin/tidegate_admin/recovery/backup/database/programs.py",  # tests/admin/recovery/test_database_backup.py
    "admin/tidegate_admin/install/bridges/process.py",  # tests/e2e/test_server_bridges.py
    "devtools/tidegate_devtools/local/processes.py",  # each test that kills a component
    "devtools/tidegate_devtools/demo/nodes.py",  # `java -version` only improves an error message
}

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root runs this code")


def test_each_module_that_starts_a_program_has_a_test_that_kills_it():
    starts = re.compile(r"subprocess\.(run|call|check_\w+|Popen)\(|create_subprocess_|os\.(system|popen|posix_spawn)")
    sources = (file for file in CHECKOUT.glob("[!.]*/tidegate*/**/*.py") if file.parts[len(CHECKOUT.parts)] != "build")
    found = {str(file.relative_to(CHECKOUT)) for file in sources if starts.search(file.read_text(encoding="utf-8"))}
    assert found == TESTED_HERE | OTHERS


def test_systemctl():
    with killed_at_end(runs=False), pytest.raises(RefusedError):
        systemd.service_state("tidegate-core.service")


def test_an_upgrade_does_not_take_a_killed_systemctl_for_a_stopped_service(monkeypatch):
    monkeypatch.setattr(upgrade, "Path", lambda _: Path("/"))  # systemd seems to be running
    with killed_at_end(runs=False), pytest.raises(ProgramKilledError, match="systemctl was killed by signal 9"):
        upgrade._systemctl("is-active", "tidegate-core")


def test_the_restart_of_an_upgrade():
    with killed_at_end(runs=False), pytest.raises(ProgramKilledError):
        upgrade._restart("tidegate-core")


def test_groupadd(tmp_path):
    with killed_at_end(runs=False), pytest.raises(RefusedError, match="can't be created"):
        file_groups._service_group(tmp_path)


def test_the_check_of_a_new_installer(tmp_path, monkeypatch):
    monkeypatch.setattr(installer, "HOME", tmp_path / "missing/home")  # a further step would fail here
    with killed_at_end(runs=False), pytest.raises(subprocess.CalledProcessError):
        remote_upgrades.set_up()


@needs_root
def test_the_programs_of_the_installer():
    with killed_at_end(), pytest.raises(installer.StepError):
        installer._run("dpkg", "--version")


async def test_the_command_that_restarts_a_node():
    gone = asyncio.create_task(asyncio.sleep(0))
    with pytest.raises(RefusedError, match="exited with code -9"):
        await nodes._restart_by("kill -KILL $$", 1, Address("127.0.0.1", 1), gone)


def test_the_setup_of_a_container(tmp_path, monkeypatch):
    def stop(*_):
        raise KeyboardInterrupt

    SetupFailure(tmp_path).file.parent.mkdir(parents=True)
    monkeypatch.setattr(jobs.signal, "signal", lambda *_: None)
    monkeypatch.setattr(jobs.DatabaseWatch, "finds_loss_within", stop)
    with killed_at_end(runs=False), pytest.raises(KeyboardInterrupt):
        jobs.run_jobs(ServerLayout(tmp_path), tmp_path / "ready")
    assert ((tmp_path / "ready").exists(), SetupFailure(tmp_path).file.exists()) == (False, True)


def test_the_process_that_writes_a_change_set(tmp_path):
    with killed_at_end(runs=False), pytest.raises(ShareHangsError):
        Share(tmp_path, root=tmp_path, timeout_s=60).write(1, b"changes")


def test_the_signer(tmp_path):
    token = SimpleNamespace(text="", statement=SimpleNamespace(name="server-2"))
    with killed_at_end(runs=False), pytest.raises(ConfigError, match="did not start"):
        start_in_background(tmp_path, token)


@needs_root
@pytest.mark.slow
def test_a_drill(server, folder):  # noqa: F811 # the fixtures are imported
    server.must("server", "backup", folder)
    with killed_at_end(runs=False), pytest.raises(RefusedError, match="the drill could not run"):
        run_drill(find_backup(folder), ca_key=None, other_keys=(), with_database=False, on_progress=lambda _: None)


def test_the_programs_in_a_drill(tmp_path):
    with killed_at_end(), pytest.raises(RefusedError):
        sandbox.run("true")
    with killed_at_end(runs=False), pytest.raises(RefusedError, match="PostgreSQL does not start"):
        postgres._start(Path("postgres"), tmp_path, {}, {})


@pytest.mark.parametrize("until_end", [False, True])
def test_a_service_in_a_drill(tmp_path, until_end):
    service = ServerLayout(tmp_path).installation("sink-postgres")
    with killed_at_end(runs=False), pytest.raises(RefusedError, match="does not work"):
        rehearsal._run(service, tmp_path, until_end=until_end)


async def test_the_watchdog_of_a_node():
    watchdog = Watchdog(600)
    with killed_at_end(runs=False), capture_logs() as logs:
        watchdog.start(lambda: True)
        try:
            await until(lambda: any(line["event"] == "watchdog_gone" for line in logs))
        finally:
            await watchdog.close()


async def test_the_verifier_and_the_monitor_of_the_development_tools(tmp_path, monkeypatch):
    monkeypatch.setattr(environment, "_terminal_kept", nullcontext)
    core = SimpleNamespace(words=list)
    with killed_at_end(runs=False):
        with pytest.raises(TidegateError, match="verify failed"):
            await prove(core, "events", tmp_path / "ledger", missed_by_group=0)
        with pytest.raises(ConfigError, match="exited with code -9"):
            await environment.run_monitor(core)


async def test_the_program_that_runs_during_an_outage():
    outage = SimpleNamespace(_during=[sys.executable, "-c", "pass"], _seconds=60)
    with killed_at_end(), pytest.raises(ConfigError, match="exit code -9"):
        await faults._CutUplink._run_program(outage)
