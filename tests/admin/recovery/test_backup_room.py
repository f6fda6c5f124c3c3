"""A backup on the server's own disk leaves room for the core, and records what the forecast needs."""

import pytest

from tests.support.server import Machine
from tests.support.tmpfs import small_disk
from tidegate_admin.install.server import install
from tidegate_admin.observe.state.disks.backups import read_backups
from tidegate_admin.recovery.backup.last import LastBackup
from tidegate_admin.recovery.backup.report import backup_report
from tidegate_admin.trust.contexts.store import ContextFile

pytestmark = pytest.mark.slow


def test_backups_pause_while_less_than_a_fifth_of_a_small_disk_is_free(tmp_path, monkeypatch):
    def alerts():
        report = backup_report(ContextFile.of_machine().read().contexts["localhost"])
        return [one.text.partition(":")[0] for one in report.alerts(LastBackup.read(server.etc).time_ms)]

    monkeypatch.setattr(install, "check_kafka", lambda _: None)
    with small_disk(tmp_path, 20_000_000) as disk:
        server, folder = Machine(disk.path / "server", systemd=False), disk.path / "backups"
        monkeypatch.setenv("TIDEGATE_ROOT", str(server.root))
        (server.home / "kafka.properties").write_text("bootstrap.servers=127.0.0.1:1\n")
        server.must(*server.server_install("--client-properties", "kafka.properties", core=False))
        server.must("server", "backup", folder, "--daily", "--keep=3")
        (disk.path / "ballast").write_bytes(bytes(disk.free_bytes - 3_500_000))
        assert "must stay free for the core" in server.run("server", "backup", folder, "--keep=3").stderr
        assert alerts() == ["Backups are paused"]
        disk.make_room()
        server.must("server", "backup", folder, "--keep=3")
        assert alerts() == []
        usage = read_backups().usage
        assert (usage.keep, len(usage.sizes_bytes), usage.shares_disk) == (3, 2, True)
