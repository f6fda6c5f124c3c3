"""Home Assistant, zigbee2mqtt, Telegraf and ESPHome's command against an edge: `make site-programs`.

They are too large for `make test`. The first run installs their makers' packages in build/, which takes python3.14,
Node.js 24 and Go. They run in a network of their own, since they would call home and search the neighbourhood.
"""

import json
import os
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.error import URLError
from urllib.parse import urlencode
from urllib.request import Request

import pytest
import yaml

from tests.support.gateway import lone_site
from tests.support.netns import Network
from tests.support.pages import get
from tests.support.peers import require_peer
from tests.support.processes import Process
from tests.support.site import DEADLINE_S
from tests.support.waiting import wait_until

HOME_ASSISTANT = "homeassistant==2026.12.2"
ITS_INTEGRATIONS_NEED = (
    "paho-mqtt home-assistant-frontend home-assistant-intents hassil gazetteer-matcher==1.1.0 aiohasupervisor==0.11.0 "
    "aiousbwatcher serialx PyTurboJPEG av numpy Pillow ha-ffmpeg mutagen pymicro-vad pyspeex-noise "
    "infrared-protocols==10.9.0 rf-protocols==4.3.0"
)
"""With a network it would fetch these at its first start."""
ZIGBEE2MQTT = "zigbee2mqtt@2.14.1"
ESPHOME = "esphome==2026.10.0"
TELEGRAF = "telegraf@v1.37.2"
PLUG = "0x0000000000000002"
START_S = 5 * DEADLINE_S

pytestmark = pytest.mark.timeout(1800)


def installed(package, install):
    """Its directory, which `install` fills once."""
    home = Path(__file__).parents[2] / "build" / package.replace("==", "-").replace("@", "-")
    if not (home / "installed").exists():
        install(home)
        (home / "installed").touch()
    return home


def pip_install(home, *arguments):
    uv = [sys.executable, "-m", "uv"]
    subprocess.check_call([*uv, "venv", "--allow-existing", "--python", require_peer("python3.14"), home])
    subprocess.check_call([*uv, "pip", "install", "--python", home, *arguments])


@pytest.fixture(scope="module")
def hass():
    def install(home):
        pip_install(home, HOME_ASSISTANT)
        (versions,) = home.glob("lib/*/site-packages/homeassistant/package_constraints.txt")
        pip_install(home, "--constraint", versions, *ITS_INTEGRATIONS_NEED.split())

    return installed(HOME_ASSISTANT, install) / "bin/hass"


@pytest.fixture(scope="module")
def esphome():
    return installed(ESPHOME, lambda home: pip_install(home, ESPHOME)) / "bin/esphome"


@pytest.fixture(scope="module")
def node_modules():
    command = [require_peer("npm"), "install", "--ignore-scripts", "--no-audit", "--no-fund", ZIGBEE2MQTT, "--prefix"]
    return installed(ZIGBEE2MQTT, lambda home: subprocess.check_call([*command, home])) / "node_modules"


def telegraf_with(name, *plugins):
    """Build a Telegraf that has only these plugins, which takes a fraction of the time."""

    def install(home):
        tags = ",".join(["-tags=custom", "parsers.influx", "serializers.influx", *plugins])
        quickly = ["-gcflags=all=-N -l -dwarf=false", "-ldflags=-s -w"]
        command = [require_peer("go"), "install", tags, *quickly, f"github.com/influxdata/telegraf/cmd/{TELEGRAF}"]
        subprocess.check_call(command, env=os.environ | {"GOBIN": str(home), "CGO_ENABLED": "0"})

    return installed(f"{name}-{TELEGRAF}", install) / "telegraf"


@pytest.fixture(scope="module")
def telegraf():
    return telegraf_with("mqtt", "inputs.mqtt_consumer", "outputs.mqtt")


@contextmanager
def lonely_site(directory):
    with Network(0) as network, network.inside(), lone_site(directory, "sys_interval_s = 1") as site:
        site.start()
        yield site
        assert "mqtt_protocol_error" not in site.edge.output()
        assert "Traceback" not in site.edge.output()


def wait_for_count(site, name, count):
    dashboard = site.client("dashboard").listen(f"$SYS/broker/{name}/count", qos=0)
    wait_until(lambda: dashboard.hear()[1] == str(count), DEADLINE_S, f"{count} {name}")


def launch(site, name, *command):
    return site.gateway.enter_context(Process(list(map(str, command)), site.gateway.directory / f"{name}.log"))


def launch_zigbee2mqtt(site, node_modules, version):
    """With a plug that was paired before."""
    data = site.gateway.directory / "zigbee2mqtt"
    data.mkdir(exist_ok=True)
    settings = {"version": 5, "homeassistant": {"enabled": True}, "devices": {PLUG: {"friendly_name": "Küche Licht"}}}
    settings["mqtt"] = {"server": f"mqtt://127.0.0.1:{site.port()}", "version": version}
    (data / "configuration.yaml").write_text(yaml.dump(settings))
    endpoint = {"epId": 1, "profId": 260, "inClusterList": [0, 6], "outClusterList": [], "clusters": {}}
    paired = {"epList": [1], "endpoints": {"1": endpoint}, "interviewCompleted": True, "meta": {}}
    stick = {"id": 1, "type": "Coordinator", "ieeeAddr": "0x0000000000000001", "nwkAddr": 0}
    plug = {"id": 2, "type": "Router", "ieeeAddr": PLUG, "nwkAddr": 2, "modelId": "BASICZBR3", "manufName": "SONOFF"}
    (data / "database.db").write_text("\n".join(json.dumps(paired | one) for one in (stick, plug)))
    variables = [f"ZIGBEE2MQTT_DATA={data}", f"NODE_PATH={node_modules}", "Z2M_ONBOARD_NO_SERVER=1"]
    variables.append(f"GIT_DIR={data}")  # it would take our repository for its own, and build itself anew
    node = [require_peer("node"), "--require", Path(__file__).with_name("zigbee_radio.js")]
    return launch(site, "zigbee2mqtt", "env", *variables, *node, node_modules / "zigbee2mqtt/cli.js")


class HomeAssistant:
    """A new installation, set up by the requests that its web page makes."""

    URL = "http://127.0.0.1:8123/"

    def __init__(self, site, hass, protocol):
        config = site.gateway.directory / "hass"
        config.mkdir()
        (config / "configuration.yaml").touch()
        self.process = launch(site, "hass", hass, "--skip-pip", "--config", config)
        self._headers = {}
        wait_until(lambda: self.get("api/onboarding"), START_S, "Home Assistant listens")
        user = {"client_id": self.URL, "name": "a", "username": "a", "password": "for a test", "language": "en"}
        code = self.post("api/onboarding/users", **user)["auth_code"]
        form = urlencode({"client_id": self.URL, "grant_type": "authorization_code", "code": code})
        self._headers = {"Authorization": f"Bearer {self._ask('auth/token', form.encode())['access_token']}"}
        wait_until(lambda: self.get("api/config").get("state") == "RUNNING", START_S, "Home Assistant runs")
        flows = "api/config/config_entries/flow"
        flow = f"{flows}/{self.post(flows, handler='mqtt')['flow_id']}"
        plain = {"set_client_cert": False, "set_ca_cert": "off", "transport": "tcp"}
        answer = self.post(flow, broker="127.0.0.1", port=site.port(), protocol=protocol, other_settings=plain)
        assert answer["type"] == "create_entry", answer

    def _ask(self, path, body=None):
        return json.loads(get(Request(self.URL + path, body, self._headers), START_S))

    def get(self, path):
        assert self.process.running()
        with suppress(URLError):
            return self._ask(path)
        return {}

    def post(self, path, **fields):
        return self._ask(path, json.dumps(fields).encode())

    def shows(self, entity, state):
        wait_until(lambda: self.get(f"api/states/{entity}").get("state") == state, START_S, f"{entity} is {state}")


@pytest.mark.parametrize(("protocol", "level"), [("5", 4), ("3.1.1", 5)])
def test_home_assistant_finds_switches_and_misses_a_plug_of_zigbee2mqtt(hass, node_modules, tmp_path, protocol, level):
    with lonely_site(tmp_path) as site:
        zigbee, plug = launch_zigbee2mqtt(site, node_modules, level), "switch.kuche_licht"
        zigbee.wait_for_log("Zigbee2MQTT started", START_S)
        home = HomeAssistant(site, hass, protocol)

        def turn(state):
            home.post(f"api/services/switch/turn_{state}", entity_id=plug)
            home.shows(plug, state)
            assert f"radio: {PLUG} {state}" in zigbee.output()

        home.shows(plug, "unknown")
        turn("on")

        site.edge.kill()
        home.shows(plug, "unavailable")
        site.start()
        watcher = site.client("watcher").listen("homeassistant/status", "zigbee2mqtt/bridge/response/health_check")
        while watcher.hear() != ("homeassistant/status", "online"):
            pass

        def is_back():
            watcher.say("zigbee2mqtt/bridge/request/health_check", "")
            return not watcher.messages.empty()

        wait_until(is_back, DEADLINE_S, "zigbee2mqtt answers again")
        home.shows(plug, "on")
        turn("off")

        zigbee.kill()
        home.shows(plug, "unavailable")


def test_zigbee2mqtt_is_online_in_the_end_when_it_went_down_with_the_edge(node_modules, tmp_path):
    with lonely_site(tmp_path) as site:
        for states in (["online"], ["online", "offline", "online"]):
            watcher = site.client("watcher").listen("zigbee2mqtt/bridge/state")
            zigbee = launch_zigbee2mqtt(site, node_modules, 4)
            assert [json.loads(watcher.hear()[1])["state"] for _ in states] == states
            watcher.say("all/before/is/on/disk", "")
            site.edge.kill()
            zigbee.kill()
            site.start()
            assert site.query("SELECT count(*) FROM wills") == [(1,)]


@pytest.mark.parametrize(("protocol", "qos"), [("3.1.1", 1), ("5", 2)])
def test_telegraf_gets_what_came_while_it_was_away_and_the_edge_was_killed(telegraf, tmp_path, protocol, qos):
    with lonely_site(tmp_path) as site:
        (tmp_path / "telegraf.conf").write_text(f"""
            [agent]
            flush_interval = "100ms"
            omit_hostname = true
            [[inputs.mqtt_consumer]]
            servers = ["tcp://127.0.0.1:{site.port()}"]
            topics = ["sensors/#"]
            topic_tag = ""
            qos = {qos}
            client_id = "telegraf"
            persistent_session = true
            [[outputs.mqtt]]
            servers = ["tcp://127.0.0.1:{site.port()}"]
            protocol = "{protocol}"
            topic = "collected"
            qos = {qos}
        """)
        command = [telegraf, "--config", tmp_path / "telegraf.conf"]
        first = launch(site, "first", *command)
        wait_for_count(site, "subscriptions", 2)
        assert first.terminate() == 0
        boiler, readings = site.client("boiler"), [f"boiler celsius={number} {number}\n" for number in range(1, 251)]
        for reading in readings:
            boiler.say("sensors/boiler", reading, qos)
        site.edge.kill()
        site.start()
        watcher = site.client("watcher").listen("collected")
        launch(site, "second", *command)
        assert [watcher.hear()[1] for _ in readings] == readings
        wait_for_count(site, "store/messages", 0)


def test_esphome_shows_the_log_of_a_device_and_clears_what_it_left(esphome, tmp_path):
    with lonely_site(tmp_path) as site:
        config, discovery = tmp_path / "porch.yaml", "homeassistant/light/porch/lamp/config"
        settings = {"esphome": {"name": "porch"}, "esp8266": {"board": "d1_mini"}, "wifi": {"ssid": "a"}, "logger": {}}
        config.write_text(yaml.dump(settings | {"mqtt": {"broker": "127.0.0.1", "port": site.port()}}))
        device = site.client("porch")
        device.say("porch/debug", "the lamp is on", retain=True)
        device.say(discovery, "{}", retain=True)
        logs = launch(site, "logs", "env", "PYTHONUNBUFFERED=1", esphome, "logs", config, "--device", "MQTT")
        logs.wait_for_log("the lamp is on", DEADLINE_S)
        assert device.listen(discovery).hear() == (discovery, "{}")
        launch(site, "clean", esphome, "clean-mqtt", config)
        assert device.hear() == (discovery, "")
