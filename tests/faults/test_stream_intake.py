"""Real processes with report by exception and a rate limit: every acknowledged message is accounted for."""

import json
import subprocess

import pytest
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from tests.faults.devices import connect
from tests.observability.scrape import scrape, value_of
from tests.support.forking.client import COMMAND
from tests.support.gateway import Gateway
from tests.support.power_cut import PowerCutDisks
from tests.support.site import DEADLINE_S
from tests.support.waiting import wait_until
from tidegate_wire.uplink.event import EDGES_STREAM
from tidegate_wire.uplink.status_report import StatusReport

pytestmark = [pytest.mark.slow, pytest.mark.peer("mkfs.xfs"), pytest.mark.timeout(300)]

CONFIG = """
disk_free_bytes_min = 0
metrics_listen = "127.0.0.1:0"
presence_interval_s = 0.5
sys_interval_s = 0.2

[[streams]]
name = "climate"
topics = ["climate/#"]
device_topic = "climate/{device}"
time_field = "time_ms"
deadband = { value = 1 }
interval_s_min = 0.05
interval_s_max = 2

[[streams]]
name = "limited"
topics = ["faulty/#"]
device_events_per_s_max = 2
device_burst_s = 2

[[streams]]
name = "lamps"
topics = ["zigbee2mqtt/#"]
device_topic = "zigbee2mqtt/{device}"
time_field = "last_seen"
"""


def wait_for_topic(gateway, name, is_wanted):
    display = connect(gateway, "display").listen(f"$SYS/tidegate/{name}", qos=0)
    try:
        wait_until(lambda: is_wanted(display.hear()[1]), DEADLINE_S, name)
    finally:
        display.leave()


def verify(gateway, *options):
    ledgers = [f"--ledger={gateway.directory}/ledger-{name}.jsonl" for name in ("climate", "faulty")]
    command = [*COMMAND, "verify", "--core", gateway.address("core"), *ledgers, *options]
    return subprocess.run(
        [*command, "--stream=climate", "--stream=limited"], capture_output=True, text=True, check=False
    )


def test_verify_accounts_for_every_acknowledged_message_through_a_kill_and_a_power_cut(tmp_path):
    (tmp_path / "edge.toml").write_text(CONFIG)
    with PowerCutDisks(tmp_path, 1) as disks:
        options = {"edge": ["--config", str(tmp_path / "edge.toml")]}
        with Gateway(tmp_path, options=options, data_dirs={"edge": disks.paths[1] / "edge"}) as gateway:
            gateway.start("core", "edge")
            # With QoS 2 no message is counted twice, so the counts have to be exact.
            fleets = {
                name: gateway.start_fleet(
                    devices=3, rate_hz=30, name=name, arguments=("--topic", name + "/{device}", "--qos", "2")
                )
                for name in ("climate", "faulty")
            }
            for fault in ("kill", "power cut", None):
                for name, wanted in [(name, gateway.published(name) + 60) for name in fleets]:
                    wait_until(lambda n=name, w=wanted: gateway.acknowledged(n) > w, DEADLINE_S, "events are taken")
                if fault:
                    gateway.kill("edge")
                    if fault == "power cut":
                        disks.cut()
                        disks.power_on()
                    gateway.start("edge")
            for name, fleet in fleets.items():
                gateway.end_fleet(fleet, name)

            page = scrape(gateway.part("edge").wait_ready()["metrics"])
            assert value_of(page, "tidegate_edge_filtered_events_total", stream="climate") > 0
            assert value_of(page, "tidegate_edge_rate_limited_events_total", stream="limited") > 0
            assert value_of(page, "tidegate_edge_unusable_times_total", stream="climate") == 0

            hub, properties = connect(gateway, "hub", will="zigbee2mqtt/bridge/state"), Properties(PacketTypes.PUBLISH)
            properties.MessageExpiryInterval = 5
            hub.say("zigbee2mqtt/lamp", '{"last_seen": "2023-11-14T22:13:20Z"}', retain=True, properties=properties)
            hub.say("$SYS/tidegate/uplink/state", "forged", retain=True)
            connect(gateway, "hub").leave()  # the takeover publishes the will
            hub.leave()
            wait_for_topic(gateway, "uplink/state", "offline".__eq__)
            wait_for_topic(gateway, "streams/lamps/backlog/events", "2".__eq__)
            gateway.stop("edge")  # this writes the last loss records
            gateway.start("bridge", "edge")
            wait_for_topic(gateway, "uplink/state", "online".__eq__)
            wait_for_topic(gateway, "backlog/events", "0".__eq__)
            wait_until(lambda: gateway.read(EDGES_STREAM), DEADLINE_S, "the core has a status report")

            result = verify(gateway, "--allow-recorded-losses", "--json")
            assert result.returncode == 0, result.stdout + result.stderr
            verdict = json.loads(result.stdout)
            assert min(verdict["read"], verdict["filtered"], verdict["in_loss_records"]) > 0
            assert verdict["lost"] == verdict["in_loss_records"]
            report = StatusReport.decode(gateway.read(EDGES_STREAM)[-1].payload)
            counted = verdict["read"] + sum(one.filtered for one in report.streams) + report.lost_events
            assert verdict["acknowledged"] <= counted <= verdict["published"]
            assert not verdict["holds"], "without the option, recorded losses fail the check"

            lamp, will = gateway.read("lamps")
            assert (lamp.device, lamp.client_id, lamp.event_time_ms) == ("lamp", "hub", 1_700_000_000_000)
            assert (lamp.retained, lamp.is_will, lamp.expiry_s, lamp.user_properties) == (True, False, 5, [])
            assert (will.device, will.retained, will.is_will, will.expiry_s) == ("bridge", False, True, None)
