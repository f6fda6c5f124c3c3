"""The real alarm service gets one small report from a site for an alarm that is due, and asks for no other."""

import time

import pytest
from paho.mqtt import publish

from tests.support.gateway import Gateway
from tests.support.processes import TidegatePart
from tidegate_wire.uplink.event import EDGES_STREAM
from tidegate_wire.uplink.status_report import WATCHES_STREAM, StatusReport

RULE = 'status_after = "3s"\n[[alarm]]\nname = "door"\ntopic = "#"\nstate = "open"\nfor = "6s"\n'


@pytest.mark.parametrize("options", [[], ["--metered", "--uplink-linger-ms", "0"]], ids=["default", "metered"])
def test_a_site_is_asked_only_when_an_alarm_is_due(tmp_path, options):
    (config := tmp_path / "alarms.toml").write_text(RULE)
    with Gateway(tmp_path, options={"edge": options}) as gateway:
        gateway.start("core", "bridge", "edge")
        publish.single("doors/1", "closed", 1, hostname="127.0.0.1", port=gateway.ports["edge"])
        arguments = ["alarms", "--core", gateway.address("core"), "--config", str(config)]
        with TidegatePart(arguments, tmp_path, name="alarms") as service:
            service.wait_ready(90)
            due_ms = 1000 * time.time() + 6000
            publish.single("doors/1", "open", 1, hostname="127.0.0.1", port=gateway.ports["edge"])
            service.wait_for_log("doors/1", 60)
            assert gateway.read(WATCHES_STREAM)[0].event_time_ms > due_ms
            answer = StatusReport.decode(gateway.read(EDGES_STREAM)[-1].payload)
            assert (answer.complete_ms > due_ms, answer.watched, answer.devices) == (True, False, ())
            gateway.kill("edge")
            service.wait_for_log("offline", 60)
