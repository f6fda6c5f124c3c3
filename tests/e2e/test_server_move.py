"""A server moves to a new machine by a last backup and a restore."""

import pytest

from tests.e2e.servers import TWO_STREAMS, lose
from tests.support.gateway import Gateway

pytestmark = pytest.mark.slow


def test_all_services_return_although_the_old_server_was_uninstalled_after_its_backup(tmp_path):
    with Gateway(tmp_path) as gateway:
        server = gateway.install(TWO_STREAMS).server
        server.must(
            "sink", "parquet", "install", f"--set=to={tmp_path / 'archive'}", "--set=metrics_listen=127.0.0.1:0"
        )
        server.must("server", "backup", tmp_path / "usb", "--daily")
        services = server.services()
        server.must("server", "uninstall")
        lose(server)
        assert "not repeated" not in server.must("server", "restore", tmp_path / "usb").stderr
        assert server.services() == services
        assert (server.root / "etc/systemd/system/tidegate-backup.timer").exists()
