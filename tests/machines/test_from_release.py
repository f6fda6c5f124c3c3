"""A gateway that was set up with a release's packages and manual is upgraded by the steps of today's manual."""

import pytest

from tests.machines.gateway import install_release, install_sink, secure_gateway, three_machines
from tests.machines.lab import PATIENCE_S
from tests.machines.manual import commands_of, follow
from tests.machines.packages import Packages
from tests.machines.readings import assert_table_is_complete
from tests.support.commits import CHECKOUT, V0_3_0, V0_4_0, every_release
from tests.support.waiting import wait_until

PAGE = "operate/upgrade"
RULE = '[[alarm]]\nname = "pump runs backwards"\ntopic = "sensors/pump"\nbelow = -1\n'

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.peer("systemd-nspawn"), pytest.mark.timeout(2400)]


@every_release(since=V0_3_0)
def test_no_reading_is_lost_and_nothing_needs_attention(tmp_path, release):
    tree = release.tree()
    (step,) = commands_of(PAGE, "2. Upgrade the sites")
    described = step.command.partition("upgrade ")[2].split()[0]
    version = f"{described}.1" if described == release.version else described  # the manual names no later version yet
    with Packages(tmp_path / "dist") as packages:
        packages.publish_release(release)
        with three_machines(tmp_path, packages) as lab:
            server, plant = lab["server"], lab["plant-1"]
            install_release(lab, packages, release)
            with secure_gateway(lab, tree=tree) as pump:
                install_sink(lab, tree)
                if release >= V0_4_0:
                    server.path("alarms.toml").write_text(RULE)
                    server.run("sudo tidegate alarms install alarms.toml")
                server.run("sudo tidegate reader add audit --stream '*' --stream tidegate.sites")
                server.run("sudo tidegate monitoring /etc/prometheus")
                server.run("sudo tidegate server backup /mnt/backup")
                assert_table_is_complete(lab, pump)
                packages.build("edge", "server", version=version)

                printed = follow(lab, PAGE, "1. Upgrade the servers", on="server")
                rules_differ = len({(root / "docs/prometheus/alerts.yml").read_text() for root in (tree, CHECKOUT)}) > 1
                assert ("alerts.yml now has this version's alert rules" in printed) == rules_differ
                follow(lab, PAGE, "2. Upgrade the sites", on="server", replacing={described: version})
                if release < V0_4_0:
                    assert "the wildcards of audit now leave out" in printed
                    follow(lab, PAGE, "Repair the values in PostgreSQL", on="server")

                assert_table_is_complete(lab, pump)
                check = f"sudo tidegate version --all | grep 'all run {version}' && sudo tidegate status --check"
                wait_until(lambda: server.attempt(check).returncode == 0, PATIENCE_S, "nothing needs attention")
                for machine in (server, plant):
                    machine.run("sudo tidegate doctor")
