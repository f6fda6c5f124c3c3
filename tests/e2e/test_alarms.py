"""The alarm service as real processes, with real sites, a webhook and a mail server."""

import asyncio
import json
import re
import shutil
import signal
import subprocess
import threading
import time
from collections import Counter, defaultdict
from contextlib import ExitStack

import pytest
from paho.mqtt import publish

from tests.alarms.oracle import excursions, silences
from tests.alarms.push_monitor import push_monitor
from tests.alarms.receivers import mail_server, webhook
from tests.support.apache_kafka import ApacheKafka
from tests.support.clock import CACHED_S, JumpingClock
from tests.support.forking.client import COMMAND
from tests.support.gateway import Gateway
from tests.support.processes import TidegatePart
from tests.support.tmpfs import small_disk
from tests.support.waiting import wait_until
from tidegate.alarms import ALARMS_STREAM
from tidegate.reading.group_offsets import GroupOffsets
from tidegate_admin.units import utc
from tidegate_alarms.service import Service
from tidegate_alarms.settings import AlarmSettings, Notify
from tidegate_runtime.tasks import first_of
from tidegate_sim.ledger import read_ledger

WARM = '[[alarm]]\nname = "warm"\ntopic = "#"\nabove = -15\nfor = "3s"\nhysteresis = 2\n'
SILENT = '[[alarm]]\nname = "silent"\ntopic = "#"\nsilent_for = "8s"\n'
PROMPT = ["--presence-interval-s", "1"]


class Rig:
    def __init__(self, folder, stack):
        self.folder, self.stack, self.config = folder, stack, folder / "alarms.toml"
        self.hook, self.box = stack.enter_context(webhook()), stack.enter_context(mail_server())
        self.gateway = stack.enter_context(Gateway(folder, options={"edge": PROMPT}))

    def configure(self, rules):
        notify = "".join(
            f'[[notify]]\nurl = "{one.url}"\nmessages_per_hour_max = 3600\n' for one in (self.hook, self.box)
        )
        self.config.write_text(f'core = "{self.gateway.address("core")}"\nstatus_after = "3s"\n{rules}{notify}')

    def start(self, name, *options, env=None):
        arguments = ["alarms", "--config", str(self.config), *options]
        return self.stack.enter_context(TidegatePart(arguments, self.folder, name=name, env=env))

    def send(self, topic, payload):
        publish.single(topic, payload, 1, hostname="127.0.0.1", port=self.gateway.ports["edge"])

    def run(self, *words):
        command = [*COMMAND, "alarms", *words, "--config", str(self.config)]
        return subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)

    def notified(self, **fields):
        return [one for one in self.hook.records() if fields.items() <= one.items()]

    def wait_for(self, **fields):
        wait_until(lambda: self.notified(**fields), 90, f"a notification with {fields}")
        return self.notified(**fields)[0]

    def wait_for_news(self):
        now_ms = 1000 * time.time()
        wait_until(lambda: any(one["raised_ms"] > now_ms for one in self.notified(rule="warm")), 90, "a new alarm")


@pytest.fixture
def rig(tmp_path):
    with ExitStack() as stack:
        yield Rig(tmp_path, stack)


def alarms_of_ledger(site):
    """The ledger says which events exist, and the stream has their payloads."""
    stored = {(one.device, one.json()["sequence"]): one for one in site.gateway.read("events") if one.edge == site.id}
    ledger = read_ledger(site.gateway.directory / f"ledger-{site.name}.jsonl")
    by_topic = defaultdict(list)
    for key in sorted({(one.device, one.sequence) for one in ledger if one.state == "acknowledged"} | stored.keys()):
        by_topic[stored[key].topic].append(stored[key])
    for topic, events in by_topic.items():
        samples = [(one.json()["time_ms"], one.json()["value"]) for one in events]
        for times in excursions(samples, above=-15, lasts_ms=3000, hysteresis=2):
            yield "warm", site.id, topic, *times
        for times in silences([one.receive_time_ms for one in events], 8000):
            yield "silent", site.id, topic, *times


def outcome(records):
    cleared_last = sorted(records, key=lambda one: one["state"] == "cleared")
    last = {one["id"]: one for one in cleared_last if one["rule"] != "status"}.values()
    return Counter(
        tuple(one[key] for key in ("rule", "site", "topic", "began_ms", "raised_ms", "ended_ms")) for one in last
    )


def test_two_instances_give_the_ledgers_alarms_through_kill_9_a_freeze_rebalances_and_an_outage(rig):
    gateway, trace = rig.gateway, rig.folder / "celsius.csv"
    trace.write_text("\n".join(map(str, ["value", *[-20] * 5, -9, *[-20] * 5, *[-10] * 20, -16, -14, -16])))
    near, far = gateway.site, gateway.add_site("far")
    gateway.options["far"] += PROMPT
    link = far.add_relay()
    gateway.start("core", "bridge", "edge", "far")
    rig.configure(WARM + SILENT)
    (first := rig.start("first")).wait_ready()
    second = rig.start("second")
    load = {"devices": 4, "rate_hz": 5, "arguments": ("--trace", str(trace))}
    fleets = {name: gateway.start_fleet(name=name, site=name, **load) for name in ("edge", "far")}
    second.wait_ready()
    rig.wait_for(site="far", rule="warm")
    assert "no committed offsets" not in first.output()

    link.cut()
    cut_ms = 1000 * time.time()
    notice = rig.wait_for(site="far", field="edge:far offline")
    rig.hook.status = 503
    wait_until(lambda: "can't notify destination 1 (webhook)" in rig.box.text(), 90, "a mail about the webhook")
    first.kill()
    rig.hook.status = 200
    rig.wait_for_news()
    (third := rig.start("third")).wait_ready()
    mended_ms = 1000 * time.time()
    link.mend()
    second.send_signal(signal.SIGSTOP)
    third.wait_for_log("alarm_raised", 90)
    second.send_signal(signal.SIGCONT)
    rig.wait_for(id=notice["id"], state="cleared")
    assert third.terminate() == 0

    for name, fleet in fleets.items():
        gateway.end_fleet(fleet, name)
    wait_until(lambda: len([one for one in outcome(rig.notified(rule="silent")) if not one[-1]]) == 8, 90, "silence")
    expected = Counter([*alarms_of_ledger(near), *alarms_of_ledger(far)])
    stored = [event.json() for event in gateway.read(ALARMS_STREAM)]
    assert outcome(stored) == expected
    assert len(expected) > 40
    assert max(Counter((one["id"], one["state"]) for one in stored).values()) == 1
    wait_until(lambda: outcome(rig.hook.records()) == expected, 60, "the webhook has all alarms")

    def is_mailed():
        """An alarm has its own line with its time, or it is on its site's line in a storm that began by then."""
        text = "\n".join(rig.box.text().splitlines())
        storm = r": (\w+), \d+ alarms at .*? The first began at (\S+ \S+).*((?:\n(?!ALARM|Cleared).+)+)"
        summed = [(*head, line) for *head, lines in re.findall(storm, text) for line in lines.splitlines()]
        return all(
            re.search(rf"{rule} at {site}[.,] {topic}\b.*{utc(began, '%T')}", text)
            or any(
                name == rule and first <= utc(began, "%F %T") and site in line and topic in line
                for name, first, line in summed
            )
            for rule, site, topic, began, *_ in expected
        )

    wait_until(is_mailed, 60, "the mail server has all alarms")
    raises = [one for one in stored if one["site"] == "far" and one["state"] == "raised"]
    during = [one for one in raises if cut_ms + 2000 < one["raised_ms"] < mended_ms - 2000]
    assert [one["id"] for one in during if not one["late"]] == [notice["id"]]
    assert len(during) > 4
    assert outcome(map(json.loads, rig.run("try", "--json").stdout.splitlines())) == expected
    assert outcome(map(json.loads, rig.run("list", "--json").stdout.splitlines())) == Counter(
        one for one in expected if not one[-1]
    )


@pytest.mark.long
def test_an_alarm_that_a_rolled_back_core_has_lost_is_still_cleared(rig):
    gateway, copy = rig.gateway, rig.folder / "copy"
    gateway.start("core", "bridge", "edge")
    rig.configure("")
    rig.start("only").wait_ready()
    gateway.stop("core")
    shutil.copytree(gateway.data_dir("core"), copy)
    gateway.start("core")
    gateway.stop("edge")
    notice = rig.wait_for(field="edge:edge-1 offline")
    gateway.kill("core")
    shutil.rmtree(gateway.data_dir("core"))
    copy.rename(gateway.data_dir("core"))
    gateway.start("core", "edge")
    rig.wait_for(id=notice["id"], state="cleared")


@pytest.mark.long
@pytest.mark.peer("java")
def test_an_alarm_outlasts_its_instance_on_apache_kafka_with_site_keys(rig):
    kafka = rig.stack.enter_context(ApacheKafka(rig.folder, offsets_topic_num_partitions="1"))
    rig.gateway.cluster = str(kafka.address)
    rig.gateway.options["bridge"] = ["--site-key-streams", "events"]
    rig.gateway.start("bridge", "edge")
    rig.configure(WARM)
    first = rig.start("first")
    publish.single("freezer", "-9", 1, hostname="127.0.0.1", port=rig.gateway.ports["edge"])
    warm = rig.wait_for(rule="warm")
    first.kill()
    publish.single("freezer", "-20", 1, hostname="127.0.0.1", port=rig.gateway.ports["edge"])
    rig.start("second")
    rig.wait_for(id=warm["id"], state="cleared", value=-20)


def test_a_new_rule_finds_what_is_still_wrong_at_a_metered_site_and_a_dead_core_is_reported(rig):
    gateway, edge_config = rig.gateway, rig.folder / "edge.toml"
    edge_config.write_text('[[streams]]\nname = "cold"\ntopics = ["#"]\ndeadband = { "." = 1 }\n')
    gateway.options["edge"] = ["--metered", "--uplink-linger-ms", "100", "--config", str(edge_config)]
    gateway.start("core", "bridge", "edge")

    def send(topic, *payloads):
        publish.multiple([(topic, one, 1) for one in payloads], "127.0.0.1", gateway.ports["edge"])

    send("door", "open", "closed", "open")
    send("freezer", "-9", "-9.1", "-9")
    wait_until(lambda: len(gateway.read("cold")) == 4, 60, "the events arrive")
    rig.configure(
        '[[alarm]]\nname = "door"\ntopic = "door"\nstate = "open"\n[[alarm]]\nname = "typo"\ntopic = "dor"\nstate = 1\n'
    )
    service = rig.start("first")
    rig.wait_for(field="rule:typo matches nothing")
    assert [one["state"] for one in rig.notified(rule="door")] == ["raised"]
    tried = rig.run("try")
    assert (tried.returncode, len(tried.stdout.splitlines())) == (4, 2), tried.stderr
    assert service.terminate() == 0
    assert rig.run("list").returncode == 3

    rig.configure(WARM.replace("#", "freezer"))
    rig.start("second")
    warm = rig.wait_for(rule="warm", value=-9)
    rig.wait_for(rule="door", reason="its rule was removed", ended_ms=None)
    gateway.kill("core")
    send("freezer", "-20")
    down = rig.wait_for(field="alarm service fails")
    gateway.start("core")
    rig.wait_for(id=down["id"], state="cleared")
    rig.wait_for(id=warm["id"], state="cleared", value=-20)
    assert rig.run("test").stdout == "destination 1 (webhook): sent\ndestination 2 (E-Mail): sent\n"


def test_every_sensor_is_judged_or_reported_and_every_alarm_has_a_recipient(rig):
    def attention():
        command = [*COMMAND, "status", "--json", "--core", gateway.address("core")]
        return json.dumps(json.loads(subprocess.check_output(command))["attention"])

    gateway = rig.gateway
    gateway.start("core", "bridge", "edge")
    rig.config.write_text(
        f"""core = "{gateway.address("core")}"
        status_after = "2s"
        alarm = [
          {{name = "leak", topic = "leaks/+", state = true}},
          {{name = "dry", topic = "pumps/+/flow", below = 1,
            while = {{topic = "pumps/+/state", state = "RUN", off = "STOP"}}}},
        ]
        notify = [{{name = "ops", url = "{rig.hook.url}", rules = "status", remind_every = "2s"}}]
        offline = [{{sites = "edge-*", for = "1h"}}]"""
    )
    assert rig.run("sensors").returncode == 3
    rig.start("service").wait_ready()
    for topic, payload in {"leaks/1": "wet", "pumps/1/flow": "0", "pumps/1/state": "RUN", "pumps/2/flow": "0"}.items():
        rig.send(topic, payload)
    rig.send("pumps/2/state", "STOP")
    rig.wait_for(rule="dry", topic="pumps/1/flow")
    rig.send("pumps/1/flow", "0.5")
    rig.wait_for(rule="dry", value=0, latest_value=0.5)
    assert "leaks/1 at edge-1: it sends 'wet'" in rig.wait_for(field="rule:leak is not applied")["text"]
    rows = [json.loads(line) for line in rig.run("sensors", "--json").stdout.splitlines()]
    assert [(one["sensor"], one["value"], one["state"], one["recipients"]) for one in rows] == [
        ("leaks/1", "wet", "not judged", ["ops"]),
        ("pumps/1/flow", 0.5, "alarm", ["ops"]),
        ("pumps/2/flow", 0, "off", ["ops"]),
    ]
    assert re.search(r"last value 0.5 at .* It goes to ops\.", rig.run("list").stdout)
    wait_until(
        lambda: all(one in attention() for one in ("can't judge 1 sensor", "asks for 1 open alarm")), 60, "status"
    )
    gateway.stop("edge")
    wait_until(lambda: "its site is offline" in rig.run("sensors", "edge-1").stdout, 60, "the outage in the table")
    reminders = len(rig.notified(rule="dry"))
    wait_until(lambda: len(rig.notified(rule="dry")) > reminders + 2, 60, "a time longer than status_after")
    assert rig.notified(field="edge:edge-1 offline") == []


def test_what_ends_while_the_service_is_down_is_cleared(rig):
    gateway, env = rig.gateway, {"XDG_STATE_HOME": str(rig.folder)}
    gateway.start("core", "bridge", "edge")
    rig.configure("")
    (first := rig.start("first", env=env)).wait_ready()
    gateway.stop("edge")
    offline = rig.wait_for(field="edge:edge-1 offline")
    gateway.kill("core")
    down = rig.wait_for(field="alarm service fails")
    first.kill()
    gateway.start("core", "edge")
    rig.start("second", env=env)
    for alarm in (offline, down):
        rig.wait_for(id=alarm["id"], state="cleared")
    assert {one["id"] for one in rig.notified(field="alarm service fails")} == {down["id"]}


@pytest.mark.long
async def test_a_core_that_dies_during_a_commit_is_reported(rig, monkeypatch):
    gateway, store = rig.gateway, GroupOffsets._store
    gateway.start("core")
    settings = AlarmSettings(core=(gateway.address("core"),), status_after="3s", notify=(Notify(url=rig.hook.url),))

    def store_while_the_core_dies(*arguments):
        monkeypatch.undo()
        gateway.part("core").send_signal(signal.SIGSTOP)
        threading.Timer(1, gateway.kill, ["core"]).start()
        store(*arguments)

    def story():
        rig.wait_for(rule="status")  # there is no bridge
        monkeypatch.setattr(GroupOffsets, "_store", store_while_the_core_dies)
        try:
            down = rig.wait_for(field="alarm service fails")
        finally:
            gateway.start("core")
        rig.wait_for(id=down["id"], state="cleared")

    await first_of(Service(settings).run(), asyncio.to_thread(story))


def wait_for_quiet(monitor):
    def is_quiet():
        monitor.paths.clear()
        time.sleep(3)
        return not monitor.paths

    wait_until(is_quiet, 60, "the heartbeats stop")


def test_only_an_active_instance_whose_alarms_reach_somebody_sends_heartbeats(rig):
    monitor = rig.stack.enter_context(push_monitor())
    rig.gateway.start("core", "bridge", "edge")
    settings = f'heartbeat_url = "{monitor.url}/s3cret"\nheartbeat_interval = "1s"\n{WARM}'
    rig.configure(settings)
    assert rig.run("test").stdout.endswith("heartbeat: sent\n")
    rig.box.url = rig.box.url.replace("ops@", "gone@")
    rig.configure(settings)
    monitor.status = 404
    (active := rig.start("active")).wait_ready()
    standby = rig.start("standby", "--heartbeat-url", f"{monitor.url}/standby")
    assert "404" in rig.wait_for(field="group:tidegate-alarms the heartbeat URL fails")["text"]
    standby.wait_ready()
    assert "no such user" in rig.wait_for(field="group:tidegate-alarms destination 2 (E-Mail) fails")["text"]
    monitor.paths.clear()
    monitor.status = 200
    wait_until(lambda: monitor.paths, 60, "the heartbeats go on while the address bounces")
    rig.hook.status = 503
    rig.send("freezer", "-9")
    assert set(monitor.paths) == {"/s3cret"}
    wait_for_quiet(monitor)
    rig.hook.status = 200
    wait_until(lambda: monitor.paths, 90, "the heartbeats resume")
    assert "s3cret" not in active.output() + json.dumps(rig.hook.posts)


@pytest.mark.long
def test_a_full_disk_is_reported_until_it_has_room(tmp_path):
    with small_disk(tmp_path, 128 * 2**20) as disk, push_monitor() as monitor, ExitStack() as stack:
        rig = Rig(tmp_path, stack)
        rig.gateway.data_dirs["core"] = disk.path / "core"
        rig.gateway.options["core"] = ["--disk-reserve-bytes", "0"]  # as when the reserve is used up
        rig.gateway.start("core", "bridge", "edge")
        rig.configure(f'heartbeat_url = "{monitor.url}"\nheartbeat_interval = "1s"\n{WARM}')
        (service := rig.start("only")).wait_ready()
        disk.fill()
        notice = rig.wait_for(field="alarm service fails")
        monitor.paths.clear()
        time.sleep(40)
        assert (rig.notified(field="alarm service fails"), monitor.paths) == ([notice], [])
        assert "standby" not in service.output()
        disk.make_room()
        rig.wait_for(id=notice["id"], state="cleared")
        wait_until(lambda: monitor.paths, 60, "the heartbeats resume")


@pytest.mark.long
def test_a_full_disk_raises_an_alarm_from_the_reserve(tmp_path):
    with small_disk(tmp_path, 128 * 2**20) as disk, ExitStack() as stack:
        rig = Rig(tmp_path, stack)
        rig.gateway.data_dirs["core"] = disk.path / "core"
        rig.gateway.start("core", "bridge", "edge")
        rig.configure(WARM)
        rig.start("only").wait_ready()
        disk.fill()
        notice = rig.wait_for(field="node:1 disk full")
        assert "--retention" in notice["hint"]
        disk.make_room()
        rig.wait_for(id=notice["id"], state="cleared")


@pytest.mark.long
def test_a_service_that_keeps_restarting_reports_an_outage_with_its_start(rig):
    rig.gateway.start("core", "bridge", "edge")
    rig.configure(WARM)
    rig.send("freezer", "-20")
    wait_until(lambda: rig.gateway.read("events") and rig.gateway.read("tidegate.edges"), 60, "the site has reported")
    before_ms = 1000 * time.time()
    rig.gateway.kill("edge")

    def is_reported_by_a_short_run():
        (service := rig.start(f"run-{time.monotonic_ns()}", "--status-after", "20s")).wait_ready()
        time.sleep(10)
        assert service.terminate() == 0
        return rig.notified(field="edge:edge-1 offline")

    wait_until(is_reported_by_a_short_run, 120, "the outage is reported")
    notice = rig.wait_for(field="edge:edge-1 offline", unwatched_sensors=["freezer"], unapplied_rules=["warm"])
    assert before_ms - 1 <= notice["began_ms"] < before_ms + 10_000
    assert "tidegate site remove" in notice["hint"]


@pytest.mark.peer("faketime")
def test_try_asks_a_metered_site_with_a_slow_clock_and_names_what_it_cannot_judge(rig):
    gateway, clock = rig.gateway, JumpingClock(rig.folder / "clock")
    clock.jump(-3600)
    gateway.environments["edge"] = clock.env
    gateway.options["edge"] = ["--metered", "--uplink-linger-ms", "100"]
    gateway.start("core", "bridge", "edge")
    rig.configure(SILENT)
    rig.send("freezer", "-20")
    wait_until(lambda: gateway.read("events"), 60, "the event arrives")
    time.sleep(8)
    first = rig.run("try", "--json")
    assert [json.loads(line)["rule"] for line in first.stdout.splitlines()] == ["silent"], first.stderr
    assert "could not judge" not in first.stderr
    gateway.stop("edge")
    second = rig.run("try", "--json")
    assert (second.returncode, second.stdout) == (0, first.stdout)
    assert "could not judge edge-1 from " in second.stderr


@pytest.mark.peer("faketime")
def test_a_clock_that_is_set_before_the_first_contact_is_accounted_for_without_repair(rig):
    gateway, clock, before_ms = rig.gateway, JumpingClock(rig.folder / "clock"), 1000 * time.time()
    clock.jump(-3600)
    gateway.environments["edge"], gateway.options["edge"] = clock.env, ["--no-clock-repair"]
    gateway.start("core", "edge")
    rig.send("freezer", "-20")
    clock.jump(0)
    time.sleep(2 * CACHED_S)
    gateway.start("bridge")
    wait_until(lambda: gateway.read("events") and gateway.read("tidegate.edges"), 60, "the site has reported")
    (event,), report = gateway.read("events"), gateway.read("tidegate.edges")[-1].json()
    started_ms = report["started_ms"] + report["clock_step_ms"]
    assert before_ms < started_ms < event.receive_time_ms - event.clock_offset_ms + 1000 < report["time_ms"]
