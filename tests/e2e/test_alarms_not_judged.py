"""The alarm service and `alarms try` report the events that they could not judge."""

import json
import os
import subprocess

from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient
from paho.mqtt import publish

from tests.alarms.receivers import webhook
from tests.support.forking.client import COMMAND
from tests.support.gateway import Gateway
from tests.support.processes import TidegatePart
from tests.support.waiting import wait_until
from tidegate_wire.uplink.event import LOSS_STREAM

WARM = '[[alarm]]\nname = "warm"\ntopic = "#"\nfield = "celsius"\nabove = -15\n'
EDGE = ["--presence-interval-s", "1", "--backlog-bytes-max", str(2**20), "--when-full", "drop_oldest"]


def test_events_that_have_expired_or_that_an_edge_has_dropped_are_reported(tmp_path):
    config = tmp_path / "alarms.toml"
    arguments = ["--config", str(config)]

    def send(count, padding=""):
        messages = [("freezer", json.dumps({"celsius": -20, "padding": padding}), 1, False)] * count
        publish.multiple(messages, hostname="127.0.0.1", port=gateway.ports["edge"], client_id="freezer")

    def warnings():
        command = [*COMMAND, "alarms", "try", *arguments]
        printed = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True).stderr
        return [line.partition("because ")[2] for line in printed.splitlines() if "could not judge" in line]

    def notified(word):
        wait_until(lambda: [one for one in hook.records() if word in one["field"]], 90, f"a notice of {word}")
        return next(one["unapplied_rules"] for one in hook.records() if word in one["field"])

    with webhook() as hook, Gateway(tmp_path, options={"edge": EDGE}) as gateway:
        gateway.start("core", "bridge", "edge")
        core = gateway.address("core")
        config.write_text(f'core = "{core}"\nstatus_after = "3s"\n{WARM}[[notify]]\nurl = "{hook.url}"\n')
        send(1)
        wait_until(lambda: gateway.read("events"), 60, "the first event")
        assert warnings() == []
        with TidegatePart(["alarms", *arguments], tmp_path, name="first") as service:
            service.wait_ready()

        gateway.stop("bridge")
        send(60, os.urandom(25_000).hex())
        gateway.start("bridge")
        wait_until(lambda: gateway.read(LOSS_STREAM) and len(gateway.read("events")) > 5, 60, "the backlog")
        admin, partition = AdminClient({"bootstrap.servers": core}), gateway.read("events")[0].partition
        for deletion in admin.delete_records([TopicPartition("events", partition, 3)]).values():
            deletion.result(30)

        expired, lost = warnings()
        assert (expired.startswith("those events have expired"), lost.startswith("it has lost")) == (True, True)
        with TidegatePart(["alarms", *arguments], tmp_path, name="second"):
            assert notified("missed events") == notified("losses") == ["warm"]
