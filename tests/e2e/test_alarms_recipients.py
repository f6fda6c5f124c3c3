"""What the recipients of a real service read: the sensor's name, the rule's message, and the severities they chose."""

import json
import subprocess
import time

import pytest
from paho.mqtt import publish

from tests.alarms.receivers import webhook
from tests.support.forking.client import COMMAND
from tests.support.gateway import Gateway
from tests.support.processes import TidegatePart
from tests.support.waiting import wait_until
from tests.values.vendor_payloads import MESSAGES

pytestmark = pytest.mark.slow
TOPIC, uplink = MESSAGES["chirpstack"]
SETTINGS = """
core = "{core}"
[[alarm]]
name = "frost"
topic = "application/#"
field = "object.TempC_SHT"
below = 2
severity = "{severity}"
message = "{message}"
[[notify]]
name = "mail"
url = "{mail.url}"
severity = ["warning"]
[[notify]]
name = "pager"
url = "{pager.url}"
severity = "critical"
remind_every = "2s"
"""


def test_an_alarm_through_an_edit_a_rename_and_a_mute(tmp_path):
    config = tmp_path / "alarms.toml"

    def service(severity, message):
        core = gateway.address("core")
        config.write_text(SETTINGS.format(core=core, severity=severity, message=message, mail=mail, pager=pager))
        return TidegatePart(["alarms", "--config", str(config)], tmp_path, name=severity)

    def send(name, celsius):
        payload = uplink(0, round(1000 * time.time())) | {"object": {"TempC_SHT": celsius}}
        payload["deviceInfo"]["deviceName"] = name
        publish.single(TOPIC, json.dumps(payload), 1, hostname="127.0.0.1", port=gateway.ports["edge"])

    def run(*words):
        command = [*COMMAND, "alarms", *words, "--config", str(config)]
        return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=True).stdout

    def post(hook, start):
        wait_until(lambda: any(one["title"].startswith(start) for one in hook.posts), 90, start)
        return next(one for one in hook.posts if one["title"].startswith(start))

    options = {"edge": ["--presence-interval-s", "1"]}
    with webhook() as mail, webhook() as pager, Gateway(tmp_path, options=options) as gateway:
        gateway.start("core", "bridge", "edge")
        with service("warning", "Light the candles.") as running:
            running.wait_ready()
            send("lht65", -1.5)
            first = post(mail, "ALARM: frost (warning) at ")
            (alarm,) = first["alarms"]
            site = alarm["site"]
            assert first["title"].endswith(", lht65: -1.5")
            assert TOPIC in first["message"]
            assert first["message"].endswith("What to do: Light the candles.")
            assert "Its warning alarms go to mail." in (tried := run("try"))
            assert "lht65 (" in tried
            assert not pager.posts

        with service("critical", "Start the sprinklers."):
            assert post(pager, "ALARM: frost at ")["message"].endswith("What to do: Start the sprinklers.")
            send("north-wall", -2)
            reminder = post(pager, f"ALARM, still open (reminder): frost at {site}, north-wall")
            assert reminder["message"].endswith("What to do: Start the sprinklers.")
            assert all(text in run("list") for text in ("north-wall (", "Its severity is critical.", "sprinklers"))
            assert run("sensors").splitlines()[1].split()[1] == "north-wall"
            assert run("mute", site, "north-wall", "--until", "1h").startswith(f"Muted north-wall at {site} ({TOPIC})")
            send("south-wall", -2)
            wait_until(lambda: "south-wall (" in run("list"), 60, "the new name is listed")
            assert "It is muted until" in run("list")
            assert run("unmute", site, "south-wall").startswith("Ended the mute of north-wall")
            send("south-wall", 9)
            for hook in (mail, pager):
                assert post(hook, "Cleared: frost")["alarms"][0]["id"] == alarm["id"]
            assert [one["state"] for one in mail.records()] == ["raised", "cleared"]
            assert "mail (webhook): sent; it asks only for warning alarms" in run("test")
            assert [hook.records()[-1]["severity"] for hook in (mail, pager)] == ["warning", "critical"]
