"""`alarms install` on a secured gateway, and the real service with the login that it gets."""

import asyncio
import json
from contextlib import contextmanager, suppress

import pytest
from paho.mqtt import publish

from tests.support.gateway import Gateway
from tests.support.server import PATIENCE_S, Machine
from tests.support.waiting import wait_until
from tidegate import Login
from tidegate.kafka_admin import KafkaAdmin
from tidegate_admin.cluster.access import ALARMS_WRITES
from tidegate_admin.fleet.desired.label_reader import LabelReader
from tidegate_admin.recovery.backup.last import LastBackup
from tidegate_admin.settings.loading import read_toml
from tidegate_runtime.tls.identity import TlsIdentity
from tidegate_wire.errors import RefusedError, UnreachableError
from tidegate_wire.kafka.acls import Operation

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

RULES = 'status_after = "1s"\n' + "".join(
    f'[[alarm]]\nname = "{region}"\ntopic = "freezers/+"\nabove = -15\nlabels = {{region = "{region}"}}\n'
    for region in ("north", "south")
)
TOO_WARM = "freezers/1: value is above -15"
"""The topic alone would also match the alarm about an offline site, which lists the site's sensors."""


@contextmanager
def gateway_with_an_alarm(directory):
    """Yield a server and a site, which has its label only from its token."""
    with Machine(directory / "server") as server, Machine(directory / "plant") as plant:
        server.must(*server.server_install())
        token = server.must("site", "token", "--label", "region=north").stdout.split()[-1]
        (server.home / "alarms.toml").write_text(RULES)
        printed = server.must("alarms", "install", "alarms.toml").stderr
        assert ("tidegate-alarms is running" in printed, printed.count("warning")) == (True, 1), printed
        plant.etc.mkdir(parents=True)
        (plant.root / "etc/hostname").write_text("plant-1\n")
        plant.must(*plant.edge_join(token))
        measure(plant, -3)
        wait_until(lambda: logged(server, "alarm_raised", TOO_WARM), PATIENCE_S, "an alarm is raised")
        yield server, plant


def measure(plant, celsius):
    publish.single("freezers/1", celsius, 1, hostname="127.0.0.1", port=plant.ports["devices"], client_id="freezer")


def logged(server, *words, unit="alarms"):
    lines = (server.root / f"tidegate-{unit}.log").read_text().splitlines()
    return [line for line in lines if all(word in line for word in words)]


def ask(server, login, job):
    async def run():
        async with KafkaAdmin(login.core or f"localhost:{server.ports['core']}", login=login) as admin:
            return await job(admin)

    return asyncio.run(run())


def labels_for(server, login):
    with suppress(UnreachableError):  # until a bridge has copied them
        return ask(server, login, lambda admin: LabelReader(admin).read_on())
    return None


def may(server, login, operation, streams):
    allowed = ask(server, login, lambda admin: admin.allowed(streams)).topics
    return {stream for stream in streams if operation in allowed[stream]}


def test_the_installed_service_raises_alarms_by_label_with_just_the_rights_that_it_needs(tmp_path):
    with gateway_with_an_alarm(tmp_path) as (server, _):
        (raised,) = logged(server, "alarm_raised", TOO_WARM)
        assert "north" in raised
        LastBackup(failure="the disk is full").write(server.etc)
        wait_until(lambda: logged(server, "alarm_raised", "the disk is full"), PATIENCE_S, "the backup is reported")
        assert logged(server, "access_refused", unit="core") == logged(server, "ACL") == []
        assert "may not" not in server.must("doctor", "alarms").stdout
        assert server.must("alarms", "mute", "plant-1", "freezers/1", "--until=2h").stderr == ""
        assert "It is muted until" in server.must("alarms", "list").stdout

        own = Login.from_properties(server.etc / "alarms.properties")
        secret = ["tidegate.commands", "tidegate.convergence", "tidegate.desired.accounts", "tidegate.producers"]
        assert may(server, own, Operation.READ, ["events", *secret]) == {"events"}
        streams = [*ALARMS_WRITES, "events"]
        assert may(server, own, Operation.WRITE, [*streams, *secret, "tidegate.desired"]) == {*ALARMS_WRITES}
        values = read_toml(server.etc / "bridge.toml").values
        files = (server.root / values[f"tls_{name}"] for name in ("certificate", "key", "authorities"))
        assert may(server, Login.from_settings({}, TlsIdentity.of(*files)), Operation.WRITE, streams) == {"events"}

        server.must("site", "label", "plant-1", "region=south")
        wait_until(lambda: labels_for(server, own) == {"plant-1": {"region": "south"}}, PATIENCE_S, "it has the label")

        # A reader's wildcards leave out the service's streams and group, and the roles change that.
        server.must("reader", "add", "other", "--stream=events", "--group=*")
        other = Login.from_properties(server.home / "other.properties")
        acls = [line.split() for line in server.must("acl", "list").stdout.splitlines()]
        assert ["other", "deny", "read", "group", "tidegate-alarms", "*"] in acls
        with pytest.raises(RefusedError, match=r"may not read tidegate\.fleet\.sites"):
            ask(server, other, lambda admin: LabelReader(admin).read_on())
        assert "may not read" in server.run("alarms", "mutes", "--client-properties=other.properties").stderr
        doctor = ("doctor", "alarms", "--client-properties=other.properties")
        assert "acl add other --role alarms" in server.run(*doctor).stdout
        server.must("acl", "add", "other", "--role=alarms")
        server.must(*doctor)
        server.must("acl", "add", "other", "--role=bridge")
        assert may(server, other, Operation.WRITE, streams) == {"events"}


@pytest.mark.long
def test_an_open_alarm_survives_a_restore_and_a_move_to_another_cluster(tmp_path):
    with gateway_with_an_alarm(tmp_path) as (server, plant), Gateway(tmp_path) as new:
        (raised,) = logged(server, "alarm_raised", TOO_WARM)
        server.must("alarms", "mute", "plant-1", "--until=2h")
        server.must("alarms", "retire", "plant-1", "freezers/2", "--force")
        (backups := server.root / "mnt/backup").mkdir(parents=True)
        server.must("server", "backup", backups)
        assert "tidegate-alarms is running" in server.must("server", "restore", backups, "--replace").stderr

        new.start("core")
        (server.home / "new.properties").write_text(f"bootstrap.servers={new.address('core')}\n")
        server.follow("```console\n$ systemctl stop tidegate-alarms tidegate-bridge\n```\n")
        moved = server.must("cluster", "move", "--to-client-properties=new.properties")
        assert "run `sudo tidegate alarms install`" in moved.stdout
        server.must("server", "install", "--client-properties=new.properties")
        server.must("alarms", "install")
        kept = server.must("alarms", "mutes", "--json").stdout.splitlines()
        assert [json.loads(line)["kind"] for line in kept] == ["mute", "retirement"]
        measure(plant, -20)
        wait_until(lambda: logged(server, "alarm_cleared", TOO_WARM), PATIENCE_S, "the alarm is cleared")
        records = [json.loads(line) for line in logged(server, '"alarm_', TOO_WARM)]
        assert [one["id"] for one in records] == [json.loads(raised)["id"]] * 2
        assert records[-1]["text"].startswith("Cleared")


def test_new_labels_apply_a_rule_to_the_last_values_except_those_of_a_retired_sensor(tmp_path):
    def is_probe_reported():
        publish.single("freezers/4", "nan", 1, hostname="127.0.0.1", port=plant.ports["devices"], client_id="probe")
        return logged(server, "alarm_raised", "freezers/4")

    def is_open(*expected):
        listed = map(json.loads, server.must("alarms", "list", "--json").stdout.splitlines())
        return sorted((one["rule"], one["topic"]) for one in listed if one["topic"]) == list(expected)

    with gateway_with_an_alarm(tmp_path) as (server, plant):
        server.must("site", "label", "plant-1", "region=west")
        wait_until(lambda: logged(server, "alarm_cleared", "labels have changed"), PATIENCE_S, "the alarm is closed")
        messages = [("freezers/2", "-3", 1), ("freezers/3", "-3", 1)]
        publish.multiple(messages, "127.0.0.1", plant.ports["devices"])
        server.must("alarms", "retire", "plant-1", "freezers/3", "--force")
        server.must("site", "label", "plant-1", "region=north")
        wait_until(is_probe_reported, PATIENCE_S, "the failed probe is reported")
        expected = ("north", "freezers/1"), ("north", "freezers/2"), ("status", "freezers/4")
        wait_until(lambda: is_open(*expected), PATIENCE_S, "the open alarms are those of the rule")
