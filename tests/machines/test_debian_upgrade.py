"""A site with a backlog, and then its server, are upgraded from Debian 12 to 13 while a device publishes."""

import pytest

from tests.machines import lab as lab_module
from tests.machines.gateway import (
    install_from_files,
    install_from_repository,
    install_sink,
    secure_gateway,
    three_machines,
)
from tests.machines.manual import follow
from tests.machines.readings import assert_table_is_complete
from tests.machines.roots import upgrade_repository

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.peer("systemd-nspawn"), pytest.mark.timeout(3600)]

NAMED_SINK = "tidegate-sink-postgres_archive"


def prepare(machine):
    """Give the machine a source of Debian 13, and answer the questions of the upgrade."""
    machine.run("""set -e
        echo 'deb [trusted=yes] http://apt.example.com/debian ./' | sudo tee /etc/apt/sources.list
        echo 'debconf debconf/frontend select Noninteractive' | sudo debconf-set-selections
        echo 'DPkg::Options { "--force-confold"; "--force-unsafe-io"; };' | sudo tee /etc/apt/apt.conf.d/upgrade
        sudo apt-get purge --autoremove 'postgresql*' locales""")


def python_of(machine, unit):
    return machine.run(f"sudo readlink /proc/$(systemctl show --value --property=MainPID {unit})/exe")


def test_a_site_and_a_server_keep_their_services_and_every_reading(tmp_path, packages, monkeypatch):
    monkeypatch.setattr(lab_module, "DEBIAN", 12)
    packages.build("edge", "server", version="90.0", releases=(12, 13))
    (packages.repository / "debian").symlink_to(upgrade_repository(12))
    with three_machines(tmp_path, packages) as lab:
        server, site = lab["server"], lab["plant-1"]
        install_from_files(lab, "server", packages, 12)
        install_from_repository(lab, "plant-1", packages)
        with secure_gateway(lab) as pump:
            install_sink(lab)
            server.run(
                "sudo tidegate sink postgres install --name archive --set table=archive "
                "--set dsn=postgresql://tidegate@db/sensors --set dsn_password_file=/etc/tidegate/postgres.password"
            )
            server.run("sudo systemctl stop tidegate-bridge")
            pump.wait_for_more()  # only the edge has these

            prepare(site)
            follow(lab, "operate/upgrade-debian", "Upgrade Debian", on="plant-1")
            assert python_of(site, "tidegate-edge") == "/usr/bin/python3.13"
            site.run("sudo apt purge '?obsolete' && test ! -e /usr/bin/python3.11 && sync")
            lab.power_cycle("plant-1")
            site.run("sudo systemctl start tidegate-upgrade.service")
            server.run("sudo systemctl start tidegate-bridge")
            assert_table_is_complete(lab, pump)

            # The server has no repository, so it stays on the package for Debian 12 at first.
            prepare(server)
            server.run("sudo apt update && sudo apt full-upgrade && sync")
            assert "would remove tidegate-server" in server.attempt("sudo apt purge '?obsolete'").stdout
            lab.power_cycle("server")
            assert_table_is_complete(lab, pump)
            assert python_of(server, "tidegate-core") == "/usr/bin/python3.11"
            install_from_files(lab, "server", packages, 13)
            server.run("sudo apt purge python3.11-minimal")
            for unit in ("tidegate-core", "tidegate-bridge", "tidegate-sink-postgres", NAMED_SINK):
                assert python_of(server, unit) == "/usr/bin/python3.13"
            assert_table_is_complete(lab, pump)
            assert_table_is_complete(lab, pump, "archive")
        assert "TidegateEdgeOffline" in server.run("cat /usr/share/tidegate/prometheus/alerts.yml")
        assert site.run("sudo rm -r /usr/share/doc; tidegate manual install/software").startswith("# Install")
        follow(lab, "install/software", "Uninstall", on="server")
        assert server.run("sudo find /usr /etc/systemd /etc/apt -name '*tidegate*'") == ""
