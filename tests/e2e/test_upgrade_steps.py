"""Sets up a server, a site, a sink and alarms with a release, and upgrades them by the manual's steps, with pip.

tests/machines/test_from_release.py does the same with the Debian packages.
"""

import json
from importlib.metadata import version

import pytest
from paho.mqtt.publish import multiple

from tests.alarms.receivers import webhook
from tests.support.commits import V0_3_0, V0_4_0, V0_5_0, every_release
from tests.support.postgres import Postgres, query, row_count
from tests.support.server import PATIENCE_S, Machine
from tests.support.waiting import wait_until
from tidegate_admin.install.installation import shipped

VALUES = "SELECT field, value FROM readings_fields WHERE topic = 'tags' ORDER BY value"
RULE = '[[alarm]]\nname = "hot oven"\ntopic = "tags"\nfield = "values.oven"\nabove = 4\n'


def wait_for_success(machine, *words, printing):
    wait_until(
        lambda: machine.run(*words),
        PATIENCE_S,
        f"{words} prints {printing!r}",
        every_s=1,
        holds=lambda done: done.returncode == 0 and printing in done.stdout,
    )


@pytest.mark.long
@pytest.mark.peer("postgres")
@pytest.mark.timeout(900)
@every_release(since=V0_3_0)
def test_the_manuals_steps_leave_nothing_that_needs_attention(tmp_path, release):
    def publish(*numbers):
        messages = [("tags", json.dumps({"values": [{"id": "oven", "v": one}]}), 1) for one in numbers]
        login = {"username": "pump", "password": password}
        multiple(messages, "127.0.0.1", plant.ports["devices"], "pump", auth=login)
        wait_until(lambda: len(query(dsn, VALUES)) == numbers[-1], PATIENCE_S, "the sink has the values")

    with (
        Postgres() as postgres,
        webhook() as hook,
        Machine(tmp_path / "server") as server,
        Machine(tmp_path / "plant") as plant,
    ):
        dsn = postgres.new_database()
        server.env["PYTHONPATH"] = plant.env["PYTHONPATH"] = release.python_path()
        server.must(*server.server_install())
        plant.must(*plant.edge_join(server.token("plant")))
        server.must("sink", "postgres", "install", f"--set=dsn={dsn}", "--set=metrics_listen=127.0.0.1:0")
        (server.home / "fleet.toml").write_text('[all]\nlocal = ["lamps/#"]\n')
        server.must("config", "apply", "fleet.toml", "--all", f"--wait={PATIENCE_S}")
        password = server.must("device", "add", "plant/pump", f"--wait={PATIENCE_S}").stdout.strip()
        server.must("reader", "add", "audit", "--stream=*", "--stream=tidegate.sites")
        server.must("acl", "add", "other-bridge", "--role=bridge")
        server.must("monitoring", server.root / "etc/prometheus")
        components = ["core", "bridge", "sink postgres"]
        if release >= V0_4_0:
            (server.home / "alarms.toml").write_text(f'{RULE}[[notify]]\nurl = "{hook.url}"\n')
            server.must("alarms", "install", "alarms.toml")
            components.append("alarms")
        wait_until(lambda: row_count(dsn), PATIENCE_S, "the sink has made its tables")
        publish(1, 2)
        server.must("server", "backup", tmp_path / "backup")

        del server.env["PYTHONPATH"]  # step 1
        for component in components:
            assert "warning" not in server.must(*component.split(), "install").stderr
        publish(3)
        del plant.env["PYTHONPATH"]  # step 2
        plant.must("edge", "install")
        publish(4)
        if release < V0_4_0:
            server.must("sink", "postgres", "remap", "--config", server.etc / "sink-postgres.toml")

        assert query(dsn, VALUES) == [("values.oven", number) for number in (1, 2, 3, 4)]
        assert (server.root / "etc/prometheus/alerts.yml").read_text() == (
            shipped("prometheus") / "alerts.yml"
        ).read_text()
        assert "tidegate.alarms*" in server.must("acl", "list", "other-bridge").stdout
        assert "warning" not in server.must("reader", "list").stderr
        wait_for_success(server, "version", "--all", printing=f"all run {version('tidegate')}")
        wait_for_success(server, "site", "desired", printing="version 1")
        wait_for_success(server, "status", "--check", printing="Nothing needs attention")
        for machine, *component in ((server,), (server, "bridge"), (server, "sink-postgres"), (plant, "edge")):
            findings = json.loads(machine.must("doctor", *component, "--json").stdout)["findings"]
            problems = [one for one in findings if one["verdict"] not in ("ok", "skipped")]
            assert [one for one in problems if one["check"] != "clock"] == []  # the test's machine may have no NTP
        assert bool(query(dsn, "SELECT relname FROM pg_class WHERE relkind = 'p'")) == (release == V0_5_0)
        if "alarms" in components:
            publish(5)
            wait_until(hook.records, PATIENCE_S, "a notification")
            assert [one["rule"] for one in hook.records()] == ["hot oven"]
