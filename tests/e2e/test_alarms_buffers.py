"""The alarm service and `alarms try` judge the buffers of loggers that send their present reading first."""

import json
import subprocess
import time

from paho.mqtt import publish

from tests.alarms.receivers import webhook
from tests.support.forking.client import COMMAND
from tests.support.gateway import Gateway
from tests.support.processes import TidegatePart
from tests.support.waiting import wait_until

WARM = '[[alarm]]\nname = "{}"\ntopic = "loggers/+"\nfield = "celsius"\nabove = -15\nfor = "10m"\n'
RULES = WARM.format("warm") + WARM.format("guarded") + 'while = { field = "mode", state = "run", off = "stop" }\n'


def test_the_service_and_a_trial_find_the_same_alarms_in_any_order(tmp_path):
    config, start_s = tmp_path / "alarms.toml", int(time.time()) - 7200
    readings = [
        {"ts": start_s + 60 * one, "celsius": -5 if 30 <= one < 90 or one >= 105 else -18, "mode": "run"}
        for one in range(121)
    ]
    orders = {"ordered": readings, "oldest": [readings[-1], *readings[:-1]], "newest": readings[::-1]}
    expected = {
        (rule, f"loggers/{name}", *(minute and 1000 * (start_s + 60 * minute) for minute in minutes))
        for rule in ("warm", "guarded")
        for name in orders
        for minutes in [(30, 40, 90), (105, 115, None)]
    }

    def outcome(records):
        last = {one["id"]: one for one in sorted(records, key=lambda one: one["state"] == "cleared")}.values()
        keys = "rule", "topic", "began_ms", "raised_ms", "ended_ms"
        return sorted((tuple(one[key] for key in keys) for one in last if one["topic"]), key=str)

    with webhook() as hook, Gateway(tmp_path) as gateway:
        gateway.start("core", "bridge", "edge")
        config.write_text(f'core = "{gateway.address("core")}"\n{RULES}[[notify]]\nurl = "{hook.url}"\n')
        with TidegatePart(["alarms", "--config", str(config)], tmp_path, name="alarms") as service:
            publish.single("hello", "1", 1, hostname="127.0.0.1", port=gateway.ports["edge"])
            service.wait_ready()
            for name, own in orders.items():
                messages = [(f"loggers/{name}", json.dumps(one), 1, False) for one in own]
                publish.multiple(messages, hostname="127.0.0.1", port=gateway.ports["edge"], client_id=name)
            wait_until(lambda: outcome(hook.records()) == sorted(expected, key=str), 90, "the alarms of all loggers")
        assert all(one["late"] for one in hook.records() if one["topic"] in ("loggers/oldest", "loggers/newest"))
        command = [*COMMAND, "alarms", "try", "--json", "--config", str(config)]
        tried = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        assert outcome(map(json.loads, tried.stdout.splitlines())) == sorted(expected, key=str)
