"""`tidegate config apply` and `diff`, with a gateway of real processes."""

import asyncio
import json

import pytest

from tests.cli.commands.tidegate import tidegate
from tests.support.device import Device
from tests.support.gateway import Gateway
from tests.support.relay import Relay
from tests.support.waiting import wait_until
from tidegate import Gateway as Commander
from tidegate_edge.configuration.desired import ATTEMPTS_MAX, FILE_NAME
from tidegate_wire.mqtt.packets import Publish, Suback, Subscribe, Subscription
from tidegate_wire.uplink.event import EDGES_STREAM

TIMEOUT_S = 120

pytestmark = pytest.mark.timeout(600)


@pytest.fixture
def gateway(tmp_path):
    with Gateway(tmp_path, options={"edge": ["--presence-interval-s", "0.5"]}) as gateway:
        gateway.start("core", "bridge", "edge")
        reports(gateway, online=True)
        yield gateway


def reports(gateway, **facts):
    def said():
        return any(facts.items() <= event.json().items() for event in gateway.read(EDGES_STREAM)[-1:])

    wait_until(said, TIMEOUT_S, f"the edge reports {facts}")


def config(gateway, verb, text, *options):
    file = gateway.directory / "fleet.toml"
    file.write_text(text)
    options += ("--hold", "0.1") if verb == "apply" else ()
    result = tidegate("config", verb, str(file), "--core", gateway.address("core"), *options, timeout_s=TIMEOUT_S)
    assert result.returncode not in (1, 2), result.stderr
    return result.returncode, result.stdout.splitlines()


def send(gateway, document, meanwhile=lambda: None, topic="settings"):
    async def outcome():
        async with Commander(gateway.address("core")) as commander:
            sent = await commander.send("edge-1", None, document, topic=topic)
            await asyncio.to_thread(meanwhile)
            return [one async for one in sent.outcomes(TIMEOUT_S)]

    return asyncio.run(outcome())[0]


def logged(gateway, event, times):
    gateway.part("edge").wait_for_log(f'"{event}"', TIMEOUT_S, times)


def publish(gateway, *topics):
    with Device(gateway.ports["edge"], "meter") as device:
        device.connect()
        for topic in topics:
            device.publish_acknowledged([topic.encode()], topic=topic)


def says(gateway, client_id, *payloads):
    with Device(gateway.ports["edge"], client_id) as device:
        device.connect()
        device.publish_acknowledged(payloads, topic="tidegate/applied/valve")


def arrived(gateway):
    gateway.settled()
    return [event.topic for event in gateway.read("events")]


def test_settings_are_applied_outlive_the_process_and_wait_for_an_edge_that_is_away(gateway):
    text = "[groups.g]\nsites = ['edge-*']\nlocal = ['private/#']\n[sites.edge-1.devices.valve]\nsetpoint = 21"
    changes = ["  + devices.valve.setpoint = 21", '  + local = ["private/#"]']
    assert config(gateway, "apply", text, "--group", "g") == (0, ["edge-1 (version 1): applied", *changes])
    assert config(gateway, "diff", text) == (0, ["edge-1 (version 1): in sync", "  no answer from valve"])
    says(gateway, "valve", b'{"version": 1, "error": "too warm"}', b"no JSON", b'{"version": 1e99}')
    says(gateway, "meter", b'{"version": 1}')
    gateway.kill("edge")
    reports(gateway, online=False)
    gateway.start("edge")
    reports(gateway, online=True)
    assert config(gateway, "diff", text)[1][1:] == ["  refused by valve: too warm"]
    publish(gateway, "private/1", "public/1")
    reports(gateway, settings_version=1)
    gateway.kill("edge")
    reports(gateway, online=False)

    own = (
        "--id",
        "edge-1",
        "--uplink",
        f"mqtt://{gateway.address('bridge')}",
        "--data-dir",
        str(gateway.data_dir("edge")),
    )
    assert (
        'local = ["private/#"]\n    from desired configuration, version 1'
        in tidegate("config", "explain", "edge", *own, timeout_s=TIMEOUT_S).stdout
    )
    code, lines = config(gateway, "apply", text + ".5", "--all")
    assert code == 3
    assert lines[0].startswith("edge-1 (version 1): queued: version 2 is pending; the site has been offline since 20")
    gateway.start("edge")
    publish(gateway, "private/2", "public/2")
    logged(gateway, "settings.applied", 2)
    with Device(gateway.ports["edge"], "valve") as valve:
        valve.connect()
        valve.send(Subscribe(packet_id=1, subscriptions=(Subscription(topic_filter="tidegate/settings/valve"),)))
        valve.receive(Suback)
        assert json.loads(bytes(valve.receive(Publish).payload)) == {"version": 2, "settings": {"setpoint": 21.5}}
    assert send(gateway, b"", topic="device-settings").json() == {"applied": [], "silent": ["valve"], "refused": {}}
    says(gateway, "valve", b'{"version": 2}')
    assert send(gateway, b"", topic="device-settings").json() == {"applied": ["valve"], "silent": [], "refused": {}}
    assert gateway.part("edge").output().count("settings.on_trial") == 1
    assert arrived(gateway) == ["public/1", "public/2"]
    assert "is not above 2" in send(gateway, {"version": 1}).reason

    gateway.stop("edge")
    (gateway.data_dir("edge") / FILE_NAME).unlink()
    gateway.start("edge")
    logged(gateway, "settings.applied", 3)  # the gateway has sent what the edge had lost
    reports(gateway, online=True, settings_version=2)
    found = json.loads(config(gateway, "diff", text, "--json")[1][0])
    assert (found["state"], found["version"], len(found["changes"])) == ("differs", 2, 2)


def test_an_edge_goes_back_from_what_does_not_work_whenever_its_process_ends(gateway):
    assert send(gateway, {"version": 1, "settings": {"local": ["private/#"]}, "hold_s": 0}).ok
    reports(gateway, online=True, settings_version=1)
    code, lines = config(gateway, "apply", f"[all]\nlisten = '{gateway.address('core')}'", "--site", "edge-1")
    assert code == 4
    assert lines[0].startswith("edge-1 (version 1): refused: went back from version 2: listen:")
    assert "commands: can only be set" in send(gateway, {"version": 3, "settings": {"commands": []}}).reason
    with Relay(gateway.ports["bridge"]) as nowhere:
        nowhere.cut()
        astray = {"settings": {"uplink": f"mqtt://127.0.0.1:{nowhere.port}"}, "hold_s": 0}
        assert "no steady uplink within 0.5 s" in send(gateway, astray | {"version": 4, "trial_s": 0.5}).reason
        starts = gateway.part("edge").output().count('"edge.ready"')

        def kill_in_each_trial():
            for attempt in range(ATTEMPTS_MAX):
                logged(gateway, "edge.ready", starts + 2 * attempt + 1)
                publish(gateway, f"trial/{attempt}")
                gateway.kill("edge")
                gateway.start("edge")

        outcome = send(gateway, astray | {"version": 5, "trial_s": 3600}, kill_in_each_trial)
    assert outcome.reason == "went back from version 5: the edge ended in 3 trials of it"
    publish(gateway, "private/1", "public/1")
    assert arrived(gateway) == ["trial/0", "trial/1", "trial/2", "public/1"]
    reports(gateway, settings_version=1, settings_trouble=outcome.reason)
    gateway.stop("edge")
