"""Types the README's commands on two bare machines, and checks what they promise."""

import re
from contextlib import ExitStack

import pytest

from tests.alarms.receivers import webhook
from tests.machines.gateway import pump_password
from tests.machines.lab import PATIENCE_S, Lab
from tests.machines.manual import README, commands_of, follow
from tests.machines.readings import Pump, assert_table_is_complete
from tests.machines.upgrades import start_upgrade
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.packages, pytest.mark.peer("systemd-nspawn"), pytest.mark.timeout(2400)]


@pytest.fixture
def lab(tmp_path, packages):
    packages.build("edge", "server", version="1.0.0", url="http://apt.example.com")
    aliases = {"gw.example.com": "server", "apt.example.com": "test"}
    with Lab(tmp_path, ["server", "plant-1"], aliases) as lab, packages.served(lab):
        lab.boot("server", "plant-1")
        lab["server"].receive(*packages.files("server"))
        lab["plant-1"].receive(*packages.files("edge"))
        lab["server"].run("sudo systemctl enable --now postgresql")  # apt would, but the lab has the package already
        yield lab


def test_seven_commands_give_a_reading_in_sql_an_alarm_and_a_site_that_can_be_upgraded(lab, packages):
    server, plant, steps = lab["server"], lab["plant-1"], commands_of(README, "Install")
    assert [one.machine for one in steps] == 5 * ["server"] + 2 * ["plant-1"]
    assert not any(set(one.command) & set("&;|") for one in steps)
    with ExitStack() as stack:
        with lab.network.inside(1):  # on the server's loopback
            hook = stack.enter_context(webhook())
        print(printed := follow(lab, README, "Install", replacing={"https://ops.example/alarms": hook.url}))  # noqa: T201
        assert "Connection Refused" in plant.attempt("mosquitto_pub -q 1 -t anonymous -m 1").stdout
        pump = stack.enter_context(Pump(lab, "plant-1", pump_password(printed)))
        assert_table_is_complete(lab, pump, on="server")
        query = re.search("to see the newest readings, run: (.*)", printed)[1]
        wait_until(lambda: "sensors/pump" in server.run(query), PATIENCE_S, "the printed query shows the reading")

        packages.publish_edge("2.0")
        rollout = start_upgrade(lab, "2.0 plant-1")
        server.run("""echo 'status_after = "1s"' | sudo tidegate alarms install -""")
        assert rollout.result() == {"plant-1": "upgraded"}

        earlier = len(hook.records())
        plant.run("sudo systemctl stop tidegate-edge")

        def is_reported():
            return any(
                re.search("plant-1.*offline", one["text"])
                for one in hook.records()[earlier:]
                if one["state"] == "raised"
            )

        wait_until(is_reported, PATIENCE_S, "the webhook gets the alarm")
