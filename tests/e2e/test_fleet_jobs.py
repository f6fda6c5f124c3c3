"""Types the pages on fleets, device accounts, settings and diagnosis, on a secured gateway of real processes."""

import csv
import itertools
import os
import re
import shlex
import subprocess
from contextlib import chdir
from pathlib import Path

import pytest

from tests.cli.commands.tidegate import in_process
from tests.support.certificates import tls_options
from tests.support.device import Device
from tests.support.gateway import Gateway
from tests.support.homes import private_home
from tests.support.machines import is_quoted, steps_of
from tests.support.markdown import blocks_of, manual
from tests.support.peers import require_peer
from tests.support.site import PATIENCE_S
from tests.support.waiting import wait_until
from tidegate_admin.trust.contexts.store import Context, ContextFile
from tidegate_bridge.commands.outcome_shares import ALLOWANCE_BYTES
from tidegate_wire.mqtt.packets import Publish, Suback, Subscribe, Subscription
from tidegate_wire.uplink.commands import OUTCOMES_STREAM, Outcome, Poll, Status
from tidegate_wire.uplink.topics import UplinkKind, client_id, topic

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


class Operator:
    """Types commands in the gateway's folder. `tidegate` runs in this process, which saves most of the time."""

    def __init__(self, gateway):
        self.gateway = gateway
        self.port = None

    def run(self, line):
        line, _, typed = line.removeprefix("sudo ").partition(" <<< ")
        line, _, target = line.partition(" > ")
        program, *words = shlex.split(line)
        if program != "tidegate":
            words += ["-p", self.port] * program.startswith("mosquitto")
            done = subprocess.run([program, *words], capture_output=True, text=True, check=False, timeout=PATIENCE_S)
            return done.returncode, done.stdout + done.stderr
        result = in_process(*words, typed="".join(shlex.split(typed)))
        if target:
            Path(target).write_text(result.stdout)
        return result.exit_code, result.stderr + result.stdout * (not target)

    def check(self, line, exit_code, words):
        code, printed = self.run(line)
        assert (code, words in printed) == (exit_code, True), printed
        return printed

    def type_page(self, text, files=()):
        files = iter(files)
        for block in blocks_of(text):
            if block.language == "console":
                for step in steps_of(block.text):
                    code, printed = self.run(step.command)
                    assert is_quoted(step.quoted, printed), f"{step.command}\n{printed}"
                    # The checks may find a problem of the machine that runs this test.
                    assert code == 0 or "site doctor" in step.command, f"{step.command}\n{printed}"
            elif block.language in ("csv", "toml") and (file := next(files, None)):
                Path(file).write_text(block.text)

    def start_edge(self, name):
        gateway = self.gateway
        if name not in gateway.data_dirs:
            lines = dict(csv.reader(Path("tokens.csv").read_text().splitlines()))
            gateway.enrolled(name, gateway.directory / name, lines[name].split()[-1])
            self.port = str(gateway.ports[name])
        else:  # with a fixed interval, its status reports leave out a field
            gateway.options[name] += ["--presence-interval-s", "5"]
        gateway.restart(name)
        wait_until(lambda: self.run(f"tidegate site logs {name} -n 1 --wait 5")[0] == 0, PATIENCE_S, f"{name} answers")

    def can_publish(self, name, password, topic):
        login = f"-u {name} -P {shlex.quote(password)}" if name else ""
        return self.run(f"mosquitto_pub -h 127.0.0.1 -V 5 {login} -q 1 -t {topic} -m 1") == (0, "")


@pytest.fixture
def operator(tmp_path, monkeypatch):
    require_peer("mosquitto_pub")
    for name, value in private_home(tmp_path).items():
        monkeypatch.setenv(name, value)
    with Gateway(tmp_path) as gateway, chdir(tmp_path):
        gateway.secure()
        admin = gateway.admin
        files = {"tls_certificate": admin.certificate, "tls_key": admin.key, "tls_authorities": admin.authorities}
        login = {name: os.fspath(path) for name, path in files.items()}
        context = Context(name="gateway", core=gateway.nodes[0], login=login, ca_dir=gateway.pki)
        ContextFile.of_machine().save(context, use=True)
        yield Operator(gateway)


def test_the_pages_work_as_printed(operator):
    gateway = operator.gateway
    operator.type_page(manual("sites/fleet") + manual("sites/provision") + manual("sites/labels"), ["sites.csv"])
    operator.check("tidegate site add truck-2 --label link-type=satellite", 0, "sudo tidegate edge join ")
    operator.check("tidegate site label truck-2 region=south", 0, "link-type=satellite, region=south")
    Path("cellular.toml").write_text('[groups.cellular]\nlabels = {link-type = ["lte", "satellite"]}\nmetered = true')
    queued = operator.check("tidegate config apply cellular.toml --label region=south --no-wait", 0, "")
    assert is_quoted(["truck-1: queued: ...", "+ metered = true", "truck-2: queued: ..."], queued), queued
    operator.check(
        "tidegate command send * valve-3 close --label region=north --wait 0 --id close-north", 0, "close-north"
    )
    operator.start_edge("plant-7")
    assert operator.can_publish("", "", "open")
    operator.check("tidegate command cancel close-north", 0, "plant-7 cancelled\n")
    operator.check("tidegate command cancel close-north", 4, "has already ended: refused (cancelled by")
    operator.check("tidegate command cancel unknown", 2, "has no command with the id")

    operator.type_page(manual("sites/devices", "Add an account", "Reset a device's password"))
    operator.type_page(manual("sites/many-devices"), ["devices.csv"])
    operator.type_page(manual("sites/devices", "Change or remove an account"))
    by_label = "tidegate device add meter --label region=north --publish meters/%u > meter-passwords.csv"
    operator.check(by_label, 0, "applied: 1, queued: 1")
    operator.check("tidegate device list plant-7", 0, "plant-7/meter: password, publish meters/%u\n")
    assert "plant-8: offline" in operator.check("tidegate device sync --check", 0, "plant-7: in sync")
    meters = {row[0]: row[2] for row in csv.reader(Path("meter-passwords.csv").read_text().splitlines())}
    fan = Path("passwords.csv").read_text().splitlines()[1].split(",")[2]
    assert meters["plant-7"] != meters["plant-8"]
    assert operator.can_publish("meter", meters["plant-7"], "meters/meter")
    assert not operator.can_publish("fan-1", fan, "alarms/fans")
    assert not operator.can_publish("", "", "open")
    assert operator.check("tidegate device add --from devices.csv", 0, "plant-7,fan-1,").count(",fan-1,") == 1
    operator.check("tidegate device add plant-7/pump", 2, "already exists")
    operator.check("tidegate device add plnt-7/pump", 2, "did you mean plant-7?")
    operator.check("tidegate device add plant-7/x --publish a/#/b", 2, "is not a topic filter")
    operator.check("tidegate device remove plant-7/pmup", 2, "did you mean pump?")

    operator.type_page(manual("operate/remote-edges", "Check a site without logging in to it"))
    operator.check("tidegate site logs plnt-7", 3, "did you mean plant-7?")
    carl = " ".join(tls_options(gateway.authority.identity("carl")))
    operator.check("tidegate acl add carl --role monitor", 0, "")
    for line in ("site logs plant-7", "site doctor plant-7", "device sync"):
        operator.check(f"tidegate {line} {carl}", 4, "--role commander")
    gateway.part("plant-7").terminate()
    wait_until(
        lambda: "offline since" in operator.run("tidegate site doctor plant-7 --wait 1")[1], PATIENCE_S, "offline"
    )

    for file in Path("plant-7").glob("device-accounts*"):
        file.write_text("damaged")
    operator.start_edge("plant-7")
    assert re.search("edge.stopped.*accounts.unusable", operator.run("tidegate site logs plant-7")[1], re.DOTALL)
    assert not operator.can_publish("", "", "open")
    wait_until(
        lambda: operator.can_publish("pump", "wet and cold", "sensors/pump"), PATIENCE_S, "the accounts are back"
    )
    operator.check("tidegate device sync --check", 0, "plant-7: in sync")
    operator.check("tidegate device sync plant-7", 0, "plant-7: applied")

    settings = manual("sites/configure", "Change one site")
    operator.type_page(settings.replace("--site plant-7", "--site plant-7 --hold 1"), ["fleet.toml"])

    stored = [*Path("pki").rglob("*.json"), *Path("plant-7").glob("*.json"), *Path("core").glob("tidegate.*/*.log")]
    contents = b"".join(file.read_bytes() for file in stored)
    assert contents.count(b"$7$") > 20
    assert not any(password.encode() in contents for password in ("wet and cold", meters["plant-7"]))
    operator.check("tidegate site remove plant-8 --yes", 0, "removed")
    assert "plant-8" not in operator.run("tidegate device list")[1] + operator.run("tidegate site label")[1]


def test_a_bridge_stops_storing_the_outcomes_of_commands_that_nobody_sent(tmp_path):
    def poll(edge, name, answer):
        outcome = Outcome(
            edge=name, device="d", id=f"n{next(numbers)}", status=Status.ANSWERED, final=True, time_ms=1, answer=answer
        )
        edge.publish(
            Poll(word=outcome.id, outcomes=(outcome,)).encode(), None, qos=0, topic=topic(name, UplinkKind.POLL)
        )

    def connect(edge, name):
        edge.connect()
        edge.send(Subscribe(packet_id=1, subscriptions=(Subscription(topic_filter=topic(name, UplinkKind.COMMAND)),)))
        edge.receive(Suback)

    numbers, answer = itertools.count(), b"x" * 65_000
    with Gateway(tmp_path) as gateway:
        gateway.start("core", "bridge")
        port = gateway.ports["bridge"]
        with Device(port, client_id("loud")) as loud, Device(port, client_id("quiet")) as quiet:
            connect(loud, "loud")
            connect(quiet, "quiet")
            for _ in range(admitted := ALLOWANCE_BYTES // len(answer)):
                poll(loud, "loud", answer)
                loud.receive(Publish)

            def is_delayed():
                poll(loud, "loud", answer)
                return "command_outcomes_delayed" in gateway.part("bridge").output()

            wait_until(is_delayed, PATIENCE_S, "the share is used up")
            poll(quiet, "quiet", b"")
            quiet.receive(Publish)
        assert admitted < len(gateway.read(OUTCOMES_STREAM)) <= admitted + 3
