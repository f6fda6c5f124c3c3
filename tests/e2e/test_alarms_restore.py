"""What a webhook gets from the alarm service when the server is restored from a backup, with real services."""

import json
import shutil
import signal
from contextlib import ExitStack

import pytest
from paho.mqtt import publish

from tests.alarms.receivers import webhook
from tests.e2e.servers import lose
from tests.support.gateway import Gateway
from tests.support.processes import TidegatePart
from tests.support.server import systemctl
from tests.support.waiting import wait_until
from tidegate_alarms.local_copy import LocalCopy

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

RULES = """status_after = "3s"
alarm = [
  {name = "warm", topic = "freezers/+", above = -15},
  {name = "silent", topic = "meters/+", silent_for = "5s"},
  {name = "dry", topic = "pumps/+/flow", below = 1, while = {topic = "pumps/+/on", state = true}},
]
"""
FITTING = {"freezers/old": "-3", "meters/old": "1", "pumps/1/on": "true", "pumps/1/flow": "5"}
LASTING = {"freezers/lasts", "meters/old", "pumps/1/flow", "edge:dark offline", "rule:warm is not applied"}
"""The subjects of the alarms whose problems outlast the restore."""
NOT_CHECKED = "edge:dark not checked"
"""The alarm about a site that has not reconnected since the restore."""


class Story:
    """A gateway that was backed up, and has sent alarms since. Two of its three sites are offline."""

    def __init__(self, folder, stack):
        self.hook, gateway = stack.enter_context(webhook()), stack.enter_context(Gateway(folder)).install()
        self.server = server = gateway.server
        self.shop, self.back, self.dark = map(gateway.install_site, ("shop", "back", "dark"))
        (server.home / "alarms.toml").write_text(RULES)
        self.send(FITTING)
        server.must("alarms", "install", "alarms.toml", "--notify", self.hook.url)
        self.wait_for_open("freezers/old", "meters/old")
        self.backups = folder / "backups"
        server.must("server", "backup", self.backups)

        self.send({"freezers/old": "-20", "freezers/lasts": "-3", "freezers/ends": "-3", "freezers/text": "cold"})
        self.send({"pumps/1/flow": "0", "meters/ends": "1"})
        for site in (self.back, self.dark):
            systemctl(site, "stop", "edge")
        self.sent = self.wait_for_open(*LASTING, "freezers/ends", "meters/ends", "edge:back offline")

    def send(self, payloads):
        publish.multiple([(*message, 1) for message in payloads.items()], "127.0.0.1", self.shop.ports["devices"])

    def open(self):
        """Return the ids that a receiver has open, with their subjects. It takes the records at face value."""
        last = {one["id"]: one for one in self.hook.records()}
        return {key: one["topic"] or one["field"] for key, one in last.items() if one["state"] == "raised"}

    def wait_for_open(self, *subjects):
        wait_until(lambda: sorted(self.open().values()), 120, f"{subjects} are open", holds=sorted(subjects).__eq__)
        return {subject: key for key, subject in self.open().items()}

    def end_some_problems(self):
        self.send({"freezers/ends": "-20"})
        systemctl(self.back, "start", "edge")

    def wait_for_notice(self):
        """Return the notice about the restore, and the number of records up to its clear."""

        def places():
            return [at for at, one in enumerate(self.hook.records(), 1) if one["field"] == "gateway restored"]

        wait_until(lambda: len(places()) == 2, 120, "the notice about the restore")
        return self.hook.records()[places()[1] - 1], places()[1]

    def listed(self):
        return {json.loads(line)["id"] for line in self.server.must("alarms", "list", "--json").stdout.splitlines()}


@pytest.fixture
def story(tmp_path):
    with ExitStack() as stack:
        yield Story(tmp_path, stack)


@pytest.mark.parametrize("service", ["stopped", pytest.param("running", marks=pytest.mark.long)])
def test_each_alarm_keeps_its_id_through_a_restore_and_gets_its_clear(story, service):
    server, before = story.server, len(story.hook.records())
    systemctl(server, "stop", "core", "bridge")
    wait_until(lambda: "alarm service fails" in story.open().values(), 120, "the service reports its failure")
    story.end_some_problems()
    if service == "stopped":  # by the command
        server.must("server", "restore", story.backups, "--replace", "--wait=0s")
    else:
        backup = next(story.backups.glob("localhost-*"))
        server.must("cluster", "restore", backup, "--replace", "--config", server.etc / "core.toml")
        systemctl(server, "start", "core", "bridge")
        server.must("site", "sync")
    story.wait_for_notice()
    still_open = story.wait_for_open(*LASTING, "meters/ends", NOT_CHECKED)
    assert {one for one, key in still_open.items() if key != story.sent.get(one)} == {NOT_CHECKED}
    assert story.listed() == set(still_open.values())
    since = story.hook.records()[before:]
    assert not [one for one in since if one["topic"] == "freezers/old" and one["state"] == "raised"]
    ends = {one["id"]: one["ended_ms"] for one in since if one["state"] == "cleared"}
    assert all(ends[story.sent[one]] for one in ("freezers/ends", "edge:back offline"))
    assert ends.keys().isdisjoint(still_open.values())

    systemctl(story.dark, "start", "edge")
    story.send({"freezers/lasts": "-20", "freezers/text": "-20", "pumps/1/flow": "5"})
    story.wait_for_open("meters/old", "meters/ends")


@pytest.mark.long
def test_a_new_machine_reports_the_restore_and_the_alarms_that_are_open(story):
    server = story.server
    lose(server)
    shutil.rmtree(server.env["XDG_STATE_HOME"])
    story.end_some_problems()
    server.must("server", "restore", story.backups, "--wait=0s")
    notice, count = story.wait_for_notice()
    assert "restored" in notice["text"]
    assert f"{len(LASTING) + 2} alarms are open" in notice["text"]

    def repeated():
        return {one["id"] for one in story.hook.records()[count:] if one["state"] == "raised"}

    wait_until(lambda: repeated() == story.listed(), 60, "the open alarms are sent again")
    assert story.sent["edge:back offline"] not in repeated()
    assert {story.sent[one] for one in ("freezers/lasts", "meters/old", "pumps/1/flow")} <= repeated()


@pytest.mark.long
def test_a_standby_clears_what_a_lost_instance_has_sent_and_reports_the_rollback(tmp_path):
    def start(name):
        (folder := tmp_path / name).mkdir()
        arguments = ["alarms", "--config", str(tmp_path / "alarms.toml")]
        part = gateway.enter_context(TidegatePart(arguments, tmp_path, name=name, env={"STATE_DIRECTORY": str(folder)}))
        part.wait_ready()
        return part

    def wait_for(**fields):
        return wait_until(lambda: [one for one in hook.records() if fields.items() <= one.items()], 120, str(fields))[0]

    with webhook() as hook, Gateway(tmp_path) as gateway:
        gateway.start("core", "bridge", "edge")
        settings = f'core = "{gateway.address("core")}"\nstatus_after = "3s"\nnotify = [{{url = "{hook.url}"}}]'
        (tmp_path / "alarms.toml").write_text(settings)
        active, _ = start("active"), start("standby")
        publish.single("doors/1", "before", 1, hostname="127.0.0.1", port=gateway.ports["edge"])
        wait_until(lambda: gateway.read("events"), 60, "the event arrives")
        gateway.part("core").send_signal(signal.SIGSTOP)
        shutil.copytree(gateway.data_dir("core"), tmp_path / "snapshot")
        gateway.part("core").send_signal(signal.SIGCONT)
        publish.single("doors/1", "after", 1, hostname="127.0.0.1", port=gateway.ports["edge"])
        wait_until(lambda: len(gateway.read("events")) == 2, 60, "the event arrives")
        gateway.stop("edge")
        key = wait_for(field="edge:edge-1 offline")["id"]
        wait_until(lambda: key in str(LocalCopy(tmp_path / "standby").values), 60, "the standby has it", every_s=1)

        active.kill()
        gateway.kill("core")
        shutil.rmtree(gateway.data_dir("core"))
        (tmp_path / "snapshot").rename(gateway.data_dir("core"))
        gateway.start("core", "edge")
        assert wait_for(id=key, state="cleared")["ended_ms"]
        assert "No alarm is open now" in wait_for(field="gateway restored")["text"]
