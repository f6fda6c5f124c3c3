"""`site add --device` on a real gateway, with its whole output as the site's token file."""

import re

import pytest

from tests.support.server import PATIENCE_S, Machine
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def test_the_printed_passwords_are_the_only_way_in(tmp_path):
    with Machine(tmp_path / "server") as server, Machine(tmp_path / "plant") as plant:
        server.must(*server.server_install())
        for site, device in (*(("plant-1", one) for one in ("a+b", "", "a,b", "mill/a")), ("plant-1/pump", "pump")):
            assert server.run("site", "add", site, f"--device={device}").returncode == 2
        assert "plant-1" not in server.must("site", "list").stdout

        first = server.must("site", "add", "plant-1", "--device=pump", "--device=pump")
        assert first.stderr == ""
        assert re.match(r"sudo tidegate edge join \S+ --set listen=0.0.0.0:1883\n", first.stdout)
        assert server.must("site", "add", "plant-1", "--device=pump").stdout.count("\n") == 1
        last = server.must("site", "add", "plant-1", "--device=pump", "--device=boiler")
        logins = re.findall(r"# password of (\w+): (\w+)", first.stdout + last.stdout)
        assert [name for name, _ in logins] == ["pump", "boiler"]

        (plant.home / "token").write_text(last.stdout)
        plant.must(*plant.edge_join("--token-file=token"))
        assert not plant.admits()
        wait_until(lambda: all(plant.admits(*one) for one in logins), PATIENCE_S, "the devices log in")
