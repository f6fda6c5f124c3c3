"""Tests typical site software against an edge.

It uses the real program if that is available, and otherwise imitates its use of MQTT with paho.
"""

import shutil
import socket
import subprocess
import tarfile
from pathlib import Path

import pytest
from playwright.sync_api import sync_playwright

from tests.e2e.chromium import CHROMIUM_OPTIONS
from tests.support.gateway import lone_site
from tests.support.peers import require_peer
from tests.support.processes import mosquitto_broker
from tests.support.site import DEADLINE_S

BROWSER_CLIENTS = {
    "mqtt@5.17.0": (
        "dist/mqtt.min.js",
        """([port, version]) => new Promise((resolve, reject) => {
            const client = mqtt.connect(`ws://127.0.0.1:${port}`, {protocolVersion: version});
            client.on("error", reject).on("message", (topic, payload) => resolve(payload.length));
            client.subscribe("web/js", {qos: 2}, () => client.publish("web/js", "x".repeat(300000), {qos: 2}));
        })""",
        (4, 5),
    ),
    "paho-mqtt@1.1.0": (
        "paho-mqtt.js",
        """([port, version]) => new Promise((resolve, reject) => {
            const client = new Paho.Client("127.0.0.1", port, "browser");
            const publish = () => client.send("web/paho", "x".repeat(300000), 1);
            client.onMessageArrived = message => resolve(message.payloadBytes.length);
            const onSuccess = () => client.subscribe("web/paho", {qos: 1, onSuccess: publish});
            client.connect({mqttVersion: version, onSuccess, onFailure: reject});
        })""",
        (3, 4),
    ),
}


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with lone_site(tmp_path_factory.mktemp("site"), 'listen_ws = "127.0.0.1:0"') as site:
        site.start()
        yield site
        assert "Traceback" not in site.edge.output()


def script_of(package, file, directory):
    """A file of a package that npm brings, once."""
    archive = Path(__file__).parents[2] / "build" / f"{package.replace('@', '-')}.tgz"
    if not archive.exists():
        command = [require_peer("npm"), "pack", "--ignore-scripts", package]
        packed = subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)
        if packed.returncode:
            pytest.skip(f"npm can't bring {package}: {packed.stderr[-500:]}")
        archive.parent.mkdir(exist_ok=True)
        shutil.move(directory / archive.name, archive)
    with tarfile.open(archive) as files:
        return files.extractfile(f"package/{file}").read().decode()


@pytest.mark.peer("chromium")
def test_mqtt_js_and_paho_in_a_browser(site, tmp_path):
    (tmp_path / "page.html").write_text("<title>MQTT</title>")
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=require_peer("chromium"), args=CHROMIUM_OPTIONS)
        page = browser.new_page()
        page.goto((tmp_path / "page.html").as_uri())
        for package, (file, story, versions) in BROWSER_CLIENTS.items():
            page.add_script_tag(content=script_of(package, file, tmp_path))
            for version in versions:
                assert page.evaluate(story, [site.port("listen_ws"), version]) == 300_000
        browser.close()


@pytest.mark.peer("mosquitto")
@pytest.mark.parametrize("version", ["", "mqttv31", "mqttv50"])
def test_mosquittos_bridge_carries_both_ways_and_nothing_goes_round(site, tmp_path, version):
    root = f"bridged{version}"
    here = site.client(f"here{version}").listen(f"{root}/#")
    here.say(f"{root}/state", "kept", retain=True)
    config = f"connection {root}\naddress 127.0.0.1:{site.port()}\ntopic {root}/# both 1\n"
    config += f"bridge_protocol_version {version}" if version else ""
    with mosquitto_broker(require_peer("mosquitto"), tmp_path, extra_config=config) as port:
        there = site.client("there", port=port).listen(f"{root}/#")
        assert here.hear() == there.hear() == (f"{root}/state", "kept")
        for number, speaker in enumerate([here, there] * 3):
            speaker.say(f"{root}/talk", str(number))
            assert here.hear() == there.hear() == (f"{root}/talk", str(number))


def test_a_dashboard_reads_the_memory_of_the_edge(site):
    dashboard = site.client("dashboard").listen("$SYS/broker/heap/+")
    figures = dict(dashboard.hear() for _ in range(2))
    assert 10e6 < int(figures["$SYS/broker/heap/current"]) <= int(figures["$SYS/broker/heap/maximum"]) < 1e9


@pytest.mark.peer("mosquitto_rr")
def test_mosquitto_rr_gets_its_answer(site):
    valve = site.client("valve", protocol=5).listen("valve/ask")
    valve.on_message = lambda client, _, message: client.publish(message.properties.ResponseTopic, "open")
    command = [
        require_peer("mosquitto_rr"),
        "-h",
        "127.0.0.1",
        "-p",
        str(site.port()),
        "-t",
        "valve/ask",
        "-e",
        "r",
        "-n",
    ]
    assert subprocess.check_output(command, timeout=DEADLINE_S) == b"open\n"


@pytest.mark.peer("paho_c_pub")
@pytest.mark.parametrize(("version", "scheme"), [("31", "tcp"), ("311", "ws"), ("5", "tcp")])
def test_paho_c(site, version, scheme):
    listener = site.client(f"for-c-{version}").listen("c")
    url = f"{scheme}://127.0.0.1:{site.port('listen_ws' if scheme == 'ws' else 'listen')}"
    command = [require_peer("paho_c_pub"), "-c", url, "-V", version, "-t", "c", "-q", "2", "-m", version]
    subprocess.run(command, check=True, timeout=DEADLINE_S)
    assert listener.hear() == ("c", version)


@pytest.mark.parametrize(
    ("status", "discovery", "command", "size_bytes"),
    [
        ("tele/plug/LWT", "tasmota/discovery/A1B2C3/config", "cmnd/plug/POWER", 900),
        ("porch/status", "homeassistant/light/porch/lamp/config", "porch/light/lamp/command", 400),
        ("zigbee2mqtt/bridge/state", "zigbee2mqtt/bridge/devices", "zigbee2mqtt/Küche Licht/set", 900_000),
    ],
    ids=["as Tasmota", "as ESPHome", "as zigbee2mqtt"],
)
def test_a_device_is_discovered_commanded_and_missed_as_by_home_assistant(site, status, discovery, command, size_bytes):
    device = site.client(status, will=(status, "offline"))
    device.say(status, "online", qos=0, retain=True)
    device.say(discovery, "x" * size_bytes, qos=0, retain=True)
    device.listen(command, qos=0)
    home = site.client("").listen(*(f"entity/{number}/state" for number in range(5_000)), discovery, status, qos=0)
    assert [home.hear(), home.hear()] == [(discovery, "x" * size_bytes), (status, "online")]
    home.say(command, "ON", qos=0)
    assert device.hear() == (command, "ON")
    device.socket().shutdown(socket.SHUT_RDWR)
    assert home.hear() == (status, "offline")


def test_a_collector_that_acknowledges_late_as_telegraf_does_gets_again_what_it_had_not_written(site):
    collector = site.client("telegraf", clean_session=False, manual_ack=True).listen("metrics")
    meter = site.client("meter")
    for number in range(5):
        meter.say("metrics", str(number))
    for message in [collector.messages.get(timeout=DEADLINE_S) for _ in range(5)][:3]:
        collector.ack(message.mid, 1)
    collector.listen("metrics").leave()
    collector = site.client("telegraf", clean_session=False)
    assert [collector.hear()[1] for _ in range(2)] == ["3", "4"]
