"""A Compose gateway of 0.6.0 gets today's files and image, while a device keeps publishing."""

import shutil
from contextlib import ExitStack

import pytest
import zstandard

from tests.containers.engine import ADDRESS
from tests.containers.images import ROOT
from tests.containers.user import OUTER_PORTS, User, admit_site, commands
from tests.support.commits import V0_6_0

pytestmark = pytest.mark.timeout(1800)


def test_it_keeps_its_ports_data_and_backups_and_the_bridge_loses_the_operators_key(engine, tmp_path):
    def backups():
        return {name for name in user.admin("ls /backups").split() if name.startswith("gw.example.com-")}

    with ExitStack() as stack:
        user = User(engine, tmp_path, stack)
        shutil.copy(V0_6_0.tree() / "deploy/compose/compose.yaml", user.folder)
        engine.use_source(V0_6_0.tree())
        library = f"cp -r {zstandard.__path__[0]} opt/tidegate/lib/python3.*/site-packages"  # 0.6.0 needs it
        engine.change_image("tidegate-server", "tidegate-server", library)
        (user.folder / ".env").write_text("COMPOSE_PROJECT_NAME=tidegate-1\nTIDEGATE_HOST=gw.example.com\n")
        _, *on_server, at_site = commands("Start the gateway")
        admit_site(user, user.type(*on_server), at_site)
        with user.publishing():
            user.admin("tidegate server restore /backups --replace --wait 0")  # that sets a copy of the key aside
            user.type("docker compose exec bridge cat /var/lib/tidegate/etc/tidegate.replaced.1/tls/admin.key")
            before = backups()

            shutil.copy(ROOT / "deploy/compose/compose.yaml", user.folder)
            engine.make_images("bookworm", ["server"])
            engine.newer_image("tidegate-server", "9.0.0")
            user.type(*commands("Upgrade"))
            user.check_readings()
            user.check_bridge_lacks_keys()
            assert user.published_ports() == user.open_ports(ADDRESS) == {*OUTER_PORTS.values()}
            assert "events" in user.admin("tidegate stream list")

            user.type("docker compose kill", "docker compose down --volumes")
            assert "gw.example.com is restored" in user.type(*commands("Restore"))
            assert backups() >= before != set()
            user.check_readings()
            user.check_bridge_lacks_keys()
