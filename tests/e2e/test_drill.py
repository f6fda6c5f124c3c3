"""A drill beside a running gateway restores everything, and reaches neither that gateway nor its destinations."""

import os
import shutil
import subprocess
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import psutil
import pytest
from paho.mqtt import publish

from tests.support.postgres import Postgres, row_count
from tests.support.server import PATIENCE_S, Machine, file_stamps
from tests.support.tmpfs import small_disk
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.peer("postgres"), pytest.mark.timeout(900)]


def fill_during_the_drill(disk):
    wait_until(lambda: any(disk.path.glob("*/postgres-0")), PATIENCE_S, "the drill has started")
    disk.fill()


@pytest.mark.skipif(os.geteuid() != 0, reason="a drill needs root")
def test_a_drill_on_the_server_itself_changes_nothing(tmp_path):
    with ExitStack() as stack:
        server, plant = (stack.enter_context(Machine(tmp_path / name)) for name in ("server", "plant"))
        dsn, backups = stack.enter_context(Postgres()).new_database(), tmp_path / "backups"
        (scratch := Path(stack.enter_context(tempfile.TemporaryDirectory()))).chmod(0o755)
        server.must(*server.server_install(f"--set=core.data_dir={tmp_path / 'data-disk'}"))
        plant.must(*plant.edge_join(server.token("plant")))
        server.must("sink", "postgres", "install", f"--set=dsn={dsn}")
        wait_until(lambda: row_count(dsn) == 1, PATIENCE_S, "the table has the site's join")
        subprocess.run([server.systemctl, "stop", "tidegate-sink-postgres"], env=os.environ | server.env, check=True)
        publish.multiple([("pumps/1", "7", 1, False)] * 5, hostname="127.0.0.1", port=plant.ports["devices"])
        server.must("tail", "events", "--from=earliest", "--count=6")
        server.must("server", "backup", backups, "--daily")
        before = file_stamps(backups), file_stamps(server.etc)

        server.env["TMPDIR"] = str(scratch)
        (scratch / "tidegate-drill-killed/root").mkdir(parents=True)
        printed = server.must("server", "restore", backups, "--drill").stderr
        assert ("ready for 1 site" in printed, "readings has 6 events" in printed) == (True, True), printed
        assert (row_count(dsn), file_stamps(backups), file_stamps(server.etc)) == (1, *before)

        with small_disk(scratch, 512 * 1024**2) as disk, ThreadPoolExecutor() as threads:
            server.env["TMPDIR"] = str(disk.path)
            threads.submit(fill_during_the_drill, disk)
            stopped = server.run("server", "restore", backups, "--drill")
            assert (stopped.returncode, "is nearly full" in stopped.stderr) == (4, True), stopped.stderr
            assert [one.name for one in disk.path.iterdir()] == ["ballast"]
        disk.path.rmdir()

        server.env["TMPDIR"] = str(scratch)
        next(backups.glob("*/*/database.dump")).write_text("damaged")
        assert server.run("server", "restore", backups, "--drill").returncode == 5
        assert list(scratch.iterdir()) == []
        assert [one for one in psutil.process_iter(["cwd"]) if str(scratch) in (one.info["cwd"] or "")] == []


@pytest.mark.skipif(os.geteuid() != 0, reason="a drill needs root")
def test_a_drill_of_an_encrypted_backup_needs_the_cas_key_and_changes_nothing_beside_it(tmp_path):
    with Machine(tmp_path / "server") as server, Machine(tmp_path / "spare") as spare:
        server.must(*server.server_install())
        server.token("plant")
        server.must("pki", "rotate")
        server.must("server", "backup", backups := tmp_path / "backups", "--without-ca-key")
        drill = ("server", "restore", backups, "--drill")
        printed = server.must(*drill).stderr
        assert ("ready for 1 site" in printed, "to test your copy" in printed) == (True, True), printed

        refused = spare.run(*drill)
        assert (refused.returncode, "--ca-key FILE" in refused.stderr) == (4, True), refused.stderr
        (usb := tmp_path / "usb").mkdir()
        key, before = shutil.copy(server.etc / "pki/authority.key", usb), file_stamps(usb)
        assert "ready for 1 site" in spare.must(*drill, "--ca-key", key).stderr
        assert file_stamps(usb) == before
