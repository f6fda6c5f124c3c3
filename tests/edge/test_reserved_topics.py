"""Only the edge writes a device's commands and settings, and only that device or a chosen account reads them."""

import asyncio
from contextlib import ExitStack

import pytest

from tests.edge.command_source import command_source, commanded_edge
from tests.edge.login_rig import HASH, LoginDevice, account, edge_process
from tests.support.commits import V0_6_0
from tidegate_broker.access import Client
from tidegate_edge.configuration.accounts import StoredAccounts
from tidegate_edge.configuration.desired import FILE_NAME
from tidegate_edge.configuration.stored import Stored
from tidegate_edge.devices.access import DeviceAccess
from tidegate_edge.devices.reserved_topics import ReservedTopics
from tidegate_wire.mqtt import ProtocolVersion
from tidegate_wire.mqtt.errors import ReasonCode
from tidegate_wire.mqtt.packets import Puback, Publish, Will
from tidegate_wire.uplink.commands import Status
from tidegate_wire.uplink.desired_config import Document
from tidegate_wire.uplink.device_accounts import Account, AccountUpdate

TOPIC, SETTINGS = "tidegate/settings/valve", b'{"version":1,"settings":{"setpoint":21.5}}'
ACCOUNTS = {
    "valve": account(),
    "pump": account(),
    "meters": account(shared=True),
    "lamps": account(shared=True, subscribe=("lamps/#",)),
    "dashboard": account(subscribe=("#", "+/settings/+")),
    "hub": account(publish=("$mark/#",), subscribe=("$mark/#", "tidegate/settings/+")),
    "camera": Account(),
}
ACL = "pattern read tidegate/settings/%c\nuser all\ntopic #\nuser logger\ntopic read tidegate/#\n"


def stored_accounts():
    return StoredAccounts().updated(AccountUpdate(accounts=ACCOUNTS))


def give_settings(data_dir):
    data_dir.mkdir(exist_ok=True)
    document = Document(version=1, devices={"valve": {"setpoint": 21.5}})
    (data_dir / FILE_NAME).write_bytes(Stored().keeping(document).encode())


@pytest.mark.parametrize(
    ("client_id", "username", "rules", "devices"),
    [
        ("valve", "valve", "", {"valve"}),
        ("pump", "pump", "", set()),
        ("dashboard", "dashboard", "", set()),
        ("hub", "hub", "", {"valve", "camera", "fan"}),
        ("meter/1", "meters", "", {"meter/1"}),
        ("meter/1", None, "open", {"meter/1"}),
        ("fan", "fan", "files", {"fan"}),
        ("any", "all", "files", set()),
        ("any", "logger", "files", {"valve", "camera", "fan", "meter/1"}),
        *(
            (claimed, username, rules, set())
            for claimed in ("valve", "camera", "fan")
            for username, rules in ((None, ""), ("meters", ""), ("lamps", ""), (None, "open"), ("all", "files"))
        ),
    ],
)
def test_whose_settings_a_client_may_read(tmp_path, client_id, username, rules, devices):
    (tmp_path / "passwords").write_text("".join(f"{name}:{HASH}\n" for name in ("fan", "all", "logger")))
    (tmp_path / "acl").write_text(ACL)
    reserved = ReservedTopics(
        {
            "": DeviceAccess(None, None, use_username_as_clientid=False, central=stored_accounts().access),
            "files": DeviceAccess(tmp_path / "passwords", tmp_path / "acl", use_username_as_clientid=False),
            "open": None,
        }
    )
    client, names = Client(client_id, username), ("valve", "camera", "fan", "meter/1")
    assert {name for name in names if reserved.may_read(client, rules, f"tidegate/settings/{name}")} == devices


async def test_a_client_that_claims_a_devices_id_gets_no_command_and_answers_nothing(monkeypatch, tmp_path):
    def connect(device, username):
        assert device.log_in(username)
        device.subscribe("tidegate/commands/valve/+", "heating/setpoint")
        device.publish(b'{"version":1}', 0, qos=0, topic="tidegate/applied/valve")
        return device.messages()

    stored_accounts().write(tmp_path)
    rules = [{"topics": ["heating/#"]}]
    async with (
        command_source() as source,
        commanded_edge(monkeypatch, source, tmp_path, allow_anonymous=True, commands=rules),
    ):
        with LoginDevice(source.port, "valve") as impostor, LoginDevice(source.port, "valve") as valve:
            await asyncio.to_thread(connect, impostor, None)
            for fields in ({}, {"topic": "heating/setpoint"}):
                expired = await source.outcome(source.send("valve", payload=b"secret", expires_s=1, **fields))
                assert (expired.status, "the device's account" in expired.reason) == (Status.EXPIRED, True)
            assert await asyncio.to_thread(impostor.messages) == []
            assert source.agent.running.store.applied == {}
            await asyncio.to_thread(connect, valve, "valve")
            assert list(source.agent.running.store.applied) == ["valve"]
            source.send("valve", payload=b"open")
            assert (await asyncio.to_thread(valve.receive, Publish)).payload == b"open"


@pytest.mark.slow
@pytest.mark.parametrize("has_accounts", [False, True])
def test_no_client_writes_a_devices_topics_and_no_filter_shows_them_to_another(tmp_path, has_accounts):
    def connected(name, **options):
        device = stack.enter_context(LoginDevice(ports["listen"], name, **options))
        assert device.log_in(name)
        return device

    give_settings(tmp_path / "data")
    if has_accounts:
        stored_accounts().write(tmp_path / "data")
    with edge_process(tmp_path, "--listen=127.0.0.1:0") as ports, ExitStack() as stack:
        valve, pump = connected("valve"), connected("pump", version=ProtocolVersion.V5)
        valve.subscribe("tidegate/#")
        assert valve.messages() == [(TOPIC, SETTINGS)]
        pump.subscribe("#", TOPIC, "tidegate/settings/+", "$share/all/tidegate/#")
        assert pump.messages() == []
        for topic in (TOPIC, "tidegate/commands/valve/1"):
            forged = Publish(topic=topic, payload=b"forged", qos=1, retain=True, packet_id=1)
            pump.send(forged)
            assert pump.receive(Puback).reason_code is ReasonCode.NOT_AUTHORIZED
            valve.send(forged)
            valve.receive(Puback)  # MQTT 3.1.1 can't refuse it, and a closed connection would stop the readings
            assert pump.log_in("pump", will=Will(topic=topic, payload=b"forged", retain=True))
            assert pump.log_in("pump")
        assert (valve.messages(), pump.messages()) == ([], [])
        valve.subscribe(TOPIC)
        assert valve.messages() == [(TOPIC, SETTINGS)]
        hub = connected("hub")
        hub.subscribe("tidegate/settings/+")
        assert hub.messages() == ([(TOPIC, SETTINGS)] if has_accounts else [])
    assert "mqtt_topic_withheld" in (tmp_path / "edge.log").read_text()


@pytest.mark.slow
def test_what_an_earlier_release_has_stored_leaks_and_forges_nothing(tmp_path):
    give_settings(tmp_path / "data")
    with edge_process(tmp_path, "--listen=127.0.0.1:0", release=V0_6_0) as ports:
        for name, topic_filter in (("spy", "#"), ("sharer", "$share/a/#"), ("fan", "tidegate/settings/fan")):
            with LoginDevice(ports["listen"], name) as device:
                assert device.log_in()
                device.subscribe(topic_filter)
                assert device.messages() == ([(TOPIC, SETTINGS)] if name == "spy" else [])
        with LoginDevice(ports["listen"], "forger") as forger:
            assert forger.log_in()
            for topic in ("tidegate/settings/fan", "news"):
                forger.send(Publish(topic=topic, payload=b"forged", qos=1, retain=True, packet_id=1))
                forger.receive(Puback)
    with edge_process(tmp_path, "--listen=127.0.0.1:0") as ports:
        for name, expected in (("spy", [("news", b"forged")]), ("sharer", [("news", b"forged")]), ("fan", [])):
            with LoginDevice(ports["listen"], name) as device:
                assert device.log_in()
                device.subscribe("tidegate/settings/+")
                assert device.messages() == expected, name
