"""Node-RED with a flow of its MQTT nodes, against an edge; in a network of their own, since it would call home."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.gateway import lone_site
from tests.support.netns import Network
from tests.support.peers import require_peer
from tests.support.processes import Process
from tests.support.site import DEADLINE_S

VERSION = "4.1.18"
LEVELS = ("3", "4", "5")


@pytest.fixture
def node_red(tmp_path):
    """Its command; npm brings it once."""
    home, fresh = Path(__file__).parents[2] / "build" / f"node-red-{VERSION}", tmp_path / "npm"
    if not home.exists():
        options = ["--ignore-scripts", "--no-audit", "--no-fund", "--omit=optional", f"--prefix={fresh}"]
        options += ["--before=2026-12-25", "--fetch-retries=5"]  # what it depends on stays as it was tried
        command = [require_peer("npm"), "install", *options, f"node-red@{VERSION}"]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            pytest.skip(f"npm can't bring Node-RED: {done.stderr[-500:]}")
        home.parent.mkdir(exist_ok=True)
        shutil.move(fresh, home)
    return [require_peer("node"), str(home / "node_modules/node-red/red.js")]


def flow(level, port):
    """Passes on at QoS 2 what comes on `in`, in a session that is kept, with a birth message and a will."""
    broker = {"id": f"edge{level}", "type": "mqtt-broker", "broker": "127.0.0.1", "port": port}
    broker |= {"clientid": f"red{level}", "protocolVersion": level, "cleansession": False, "sessionExpiry": "600"}
    for kind, payload in (("birth", "online"), ("will", "offline")):
        broker |= {f"{kind}Topic": f"state/{level}", f"{kind}Payload": payload, f"{kind}Qos": "1"}
    node = {"z": "tab", "x": 0, "y": 0, "broker": broker["id"], "qos": "2"}
    return [
        broker,
        node | {"id": f"in{level}", "type": "mqtt in", "topic": "in", "datatype": "utf8", "wires": [[f"out{level}"]]},
        node | {"id": f"out{level}", "type": "mqtt out", "topic": f"out/{level}", "wires": []},
    ]


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.peer("npm")
@pytest.mark.timeout(900)
def test_a_flow_is_born_passes_messages_on_and_is_missed_in_each_version(node_red, tmp_path):
    with Network(0) as network, network.inside(), lone_site(tmp_path) as site:
        site.start()
        nodes = [{"id": "tab", "type": "tab"}, *(node for level in LEVELS for node in flow(level, site.port()))]
        (tmp_path / "flows.json").write_text(json.dumps(nodes))
        settings = {"flowFile": "flows.json", "httpAdminRoot": False, "httpNodeRoot": False}
        (tmp_path / "settings.js").write_text(f"module.exports = {json.dumps(settings)}")
        watcher = site.client("watcher").listen("state/+", "out/+")

        def each_says(topic, payload):
            assert sorted(watcher.hear() for _ in LEVELS) == [(f"{topic}/{level}", payload) for level in LEVELS]

        watcher.say("in", "retained", qos=2, retain=True)
        with Process([*node_red, "--userDir", str(tmp_path), "--no-telemetry"], tmp_path / "node-red.log") as red:
            red.wait_for_log("Started flows", 5 * DEADLINE_S)
            assert sorted(watcher.hear()[1] for _ in 2 * LEVELS) == ["online"] * 3 + ["retained"] * 3
            for payload in ("21.5 °C", "x" * 200_000):
                watcher.say("in", payload, qos=2)
                each_says("out", payload)
        each_says("state", "offline")
        assert "mqtt_protocol_error" not in site.edge.output()
