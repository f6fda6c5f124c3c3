"""Runs docs/data/sparkplug.md as printed, with only the addresses replaced."""

import json
import os
import subprocess
import sys

from confluent_kafka import TopicPartition
from confluent_kafka.admin import AdminClient

from tests.sinks.rig import page
from tests.support.forking.running import search_path
from tests.support.gateway import Gateway
from tests.support.markdown import programs_of
from tests.support.waiting import wait_until
from tidegate_admin.trust.contexts.store import Context, ContextFile


def run(*command):
    path = search_path()
    result = subprocess.run(command, capture_output=True, text=True, check=False, env=os.environ | {"PATH": path})
    assert result.returncode == 0, result.stderr
    return result.stdout.splitlines()


def test_metrics_have_names_before_and_after_the_births_are_deleted(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    with Gateway(tmp_path) as gateway:
        gateway.start("core", "bridge", "edge")
        # The recipe runs on `tidegate dev`, which has the stream from its start. Here the handshake creates it.
        gateway.part("edge").wait_for_log("uplink.producer_taken", 60)
        core = gateway.address("core")
        addresses = {"127.0.0.1:11883": gateway.address("edge"), "127.0.0.1:19092": core}
        text = page("data/sparkplug", addresses)
        ContextFile.of_user().save(Context(name="gateway", core=core), use=True)
        lines = run("sh", "-ec", *programs_of(text, "sh"))
        for printed, line in zip(programs_of(text, "text")[0].splitlines(), lines, strict=False):
            assert printed.removeprefix("...").removesuffix("21.4") in line
        assert len(lines) == 4
        # The NDEATH has QoS 0, so the simulator may exit before the edge has stored it.
        wait_until(lambda: any("/NDEATH/" in one.topic for one in gateway.read("events")), 60, "the NDEATH arrives")

        events, admin = gateway.read("events"), AdminClient({"bootstrap.servers": core})
        for deletion in admin.delete_records([TopicPartition("events", events[2].partition, 2)]).values():
            deletion.result(30)
        lines = run(sys.executable, "-c", programs_of(text)[0])
        assert [line.split()[1:5] for line in lines[:-1]] == [["d-0001", "sensor", "temperature", "Double"]] * 3
        lines = run("tidegate", "tail", "events", "--core", core, "--from", "earliest", "--count", "4", "--json")
        messages = [json.loads(line)["sparkplug"] for line in lines]
        assert [(one["seq"], one["missed"]) for one in messages] == [(2, 0), (3, 0), (4, 0), (None, 0)]
        assert messages[-1]["stale"] == {"": ["bdSeq", "Node Control/Rebirth"], "sensor": ["temperature"]}
