"""Follows docs/install/containers.md in real containers, while a device keeps publishing."""

import json
import re
import shutil
import socket
import threading
from collections import Counter
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import count
from pathlib import Path

import pytest

from tests.containers.engine import ADDRESS, DEADLINE_S
from tests.containers.images import ROOT
from tests.support.markdown import manual, programs_of
from tests.support.peers import require_peer
from tests.support.waiting import wait_until
from tidegate_admin.recovery.backup.last import LastBackup

pytestmark = pytest.mark.timeout(1800)

PAGE = "install/containers"
OUTER_PORTS = {"TIDEGATE_SITE_PORT": "443", "TIDEGATE_READER_PORT": "19097", "TIDEGATE_OPERATOR_PORT": "19092"}
BRIDGE_PORTS = ("18885", "18886")


def commands(heading):
    text = "".join(programs_of(manual(PAGE, heading), "console")).replace("\\\n", "")
    return re.findall(r"(?m)^[\w-]+\$ (.*)", text)


class Recipient(BaseHTTPRequestHandler):
    def do_POST(self):
        self.server.titles.append(json.loads(self.rfile.read(int(self.headers["Content-Length"])))["title"])
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_):
        pass


class User:
    """Types the manual's commands, with this test's values in the place of its examples."""

    def __init__(self, engine, folder, stack):
        self.engine, self.folder = engine, shutil.copytree(ROOT / "deploy/compose", folder / "compose")
        with engine.inside():
            self.recipient = stack.enter_context(HTTPServer((ADDRESS, 0), Recipient))
        self.recipient.titles = []
        threading.Thread(target=self.recipient.serve_forever).start()
        stack.callback(self.recipient.shutdown)
        self.values = {
            "ntfys://ntfy.example.com/plant": f"json://{ADDRESS}:{self.recipient.server_port}",
            "/mnt/backup": str(folder / "backup"),
            "sudo ": "",
        }
        self.acknowledged = []
        self._connection = threading.Lock()  # a second connection of the device would take over its first

    def type(self, *lines, check=True):
        script = "\n".join(lines)
        for example, value in self.values.items():
            script = script.replace(example, value)
        done = self.engine.shell(script, cwd=self.folder, env=OUTER_PORTS, check=check, input="")
        return done.stdout + done.stderr

    def admin(self, command, **options):
        return self.type(f"docker compose exec admin {command}", **options)

    def publish(self, topic, celsius, login=True):
        words = ["-h", ADDRESS, "-q", "1", "-t", topic, "-m", json.dumps({"celsius": celsius})]
        words += ["-u", "pump", "-P", self.values["PASSWORD"]] if login else []
        with self._connection:
            return not self.engine.run("timeout", "30", require_peer("mosquitto_pub"), *words, check=False).returncode

    @contextmanager
    def publishing(self):
        def publish():
            for number in count():
                self.acknowledged += [number] if self.publish("counter", number) else []
                if stop.wait(0.5):
                    return

        stop, thread = threading.Event(), threading.Thread(target=publish)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()

    def check_readings(self):
        """Every reading so far, and one that is published from now on, is in SQL once."""
        before = len(self.acknowledged)
        wait_until(lambda: len(self.acknowledged) > before, DEADLINE_S, "the edge acknowledges a reading")
        wanted = set(self.acknowledged)
        wait_until(lambda: wanted <= self._rows().keys(), DEADLINE_S, "SQL has every acknowledged reading")
        assert set(self._rows().values()) == {1}

    def _rows(self):
        query = "SELECT json->>'celsius' FROM readings, pg_sleep(1) WHERE topic = 'counter'"
        return Counter(map(int, self.sql(query).split()))

    def sql(self, query):
        return self.engine.docker("exec", f"{self.project}-postgres-1", "psql", "sensors", "-tAc", query)

    @property
    def project(self):
        return re.search("COMPOSE_PROJECT_NAME=(.*)", (self.folder / ".env").read_text())[1]

    def open_ports(self, address, ports=()):
        def is_open(port):
            with self.engine.inside(), socket.socket() as client:
                return client.connect_ex((address, int(port))) == 0

        return set(filter(is_open, ports or OUTER_PORTS.values()))

    def check_alarm(self, topic):
        assert self.publish(topic, -3)
        wanted = f"ALARM: freezer too warm at plant-1, {topic}"
        wait_until(lambda: any(wanted in one for one in self.recipient.titles), DEADLINE_S, wanted)


@pytest.fixture
def user(engine, tmp_path):
    with ExitStack() as stack:
        yield (one := User(engine, tmp_path, stack))
        print(one.type("docker compose logs --tail 40 || true", "docker logs --tail 20 edge", check=False))  # noqa: T201


def start(user):
    *on_server, at_site = commands("Start the gateway")
    assert len(on_server + commands("Add alarm rules")) <= 5
    said = user.type(*on_server)
    user.values["eyJraW5k..."] = re.search(r"(?m)^tidegate edge join (\S+)", said)[1]
    user.values["PASSWORD"] = re.search(r"password of pump: (\S+)", said)[1]
    user.type(at_site)
    (user.folder / "alarms.toml").write_text(*programs_of(manual(PAGE), "toml"))
    user.type(*commands("Add alarm rules"))
    user.engine.wait_until_healthy("edge")
    assert not user.publish("counter", -1, login=False)
    wait_until(lambda: user.publish("hello", 0), DEADLINE_S, "the site has its account")
    publish, query = commands("See a reading in SQL")
    user.type(publish)
    wait_until(lambda: "plant-1 | freezers/1 | -18.5" in user.type(query), DEADLINE_S, "the reading is in SQL")


def check_confinement(user):
    assert (user.open_ports(ADDRESS), user.open_ports("127.0.0.1")) == ({"443"}, {*OUTER_PORTS.values()})
    for name in user.engine.docker("ps", "--format={{.Names}}").split():
        found = user.engine.inspect(name)
        assert (found["Config"]["User"], found["HostConfig"]["ReadonlyRootfs"]) == ("1883:1883", True)
    key = "ls /var/lib/tidegate/etc/tidegate/pki/authority.key"
    user.admin(key)
    assert "No such file" in user.type(f"docker compose exec bridge {key}", check=False)


def check_outer_ports(user):
    said = user.type(*commands("Run commands"), "docker compose logs admin")
    assert "1 of 1 online" in said
    assert not re.search("sudo|systemctl|journalctl", said)
    assert "gw.example.com:19097" in (user.folder / "dashboards.properties").read_text()
    assert "-18.5" in user.type(f"{require_peer('kcat')} -F dashboards.properties -C -t events -e")
    laptop = f"XDG_CONFIG_HOME={user.folder} tidegate"
    user.admin(f"tidegate context export | {laptop} context import")
    assert "events" in user.type(f"{laptop} stream list")


def check_bridges(user, *names):
    def states():
        rows = map(json.loads, user.admin("tidegate version --all --json 2>/dev/null").splitlines())
        return {row["name"]: row["state"] for row in rows if row["part"] == "bridge"}

    wait_until(states, DEADLINE_S, str(names), every_s=1, holds=dict.fromkeys(names, "online").__eq__)
    assert user.open_ports(ADDRESS, BRIDGE_PORTS) == set(BRIDGE_PORTS[: len(names) - 1])


def check_site_moves(user):
    """The hash of this site's name chooses the second bridge."""
    user.admin("tidegate server install --set bridge.spread_window_s=1")
    moved = re.compile(rf'(?m)^(?=.*"uplink.connected").*:{BRIDGE_PORTS[0]}"')
    wait_until(lambda: moved.search(user.engine.logs("edge")), DEADLINE_S, "the site moves", every_s=1)
    user.check_readings()
    check_bridges(user, "bridge-1", "bridge-1.2", "bridge-1.3")


def check_health_of_further_bridges(user):
    container = f"{user.project}-bridge-1"
    check = ("docker", "exec", container, "python", "-IS", "/opt/healthcheck.py", "/dev/shm/ready.json")
    pid = re.findall(r'"name": "bridge-1.3".*"pid": (\d+)', user.engine.logs(container))[-1]
    user.engine.docker("exec", container, "sh", "-c", f"kill -STOP {pid}")
    assert "not serving" in user.engine.run(*check, check=False).stderr
    user.engine.docker("exec", container, "sh", "-c", f"kill -KILL {pid}")
    wait_until(lambda: not user.engine.run(*check, check=False).returncode, DEADLINE_S, "it is healthy", every_s=1)


def check_failed_setup(user):
    refusal = user.admin("tidegate server setup --notify htp://s3cret@ops", check=False)
    status = " ".join(user.admin("tidegate status").split())
    assert "last setup failed: sites can connect, but setting up alarms failed: the URL for alarms" in status
    assert "s3cret" not in refusal + status


def let_a_night_pass(user):
    volume = user.engine.docker("volume", "inspect", "--format={{.Mountpoint}}", f"{user.project}_gateway")
    last = LastBackup.read(etc := Path(volume, "etc/tidegate"))
    replace(last, daily_time_ms=last.daily_time_ms - 24 * 3_600_000).write(etc)


def check_doctor_and_drill(user):
    found = user.admin("tidegate doctor bridge")
    assert ("running bridge: is ready" in found, "admits edges" in found, ": free" in found) == (True, True, False)
    assert "running bridge-1.3: is ready" in found
    found = user.type("docker compose exec core tidegate doctor core")
    assert ("tidegate-core listens on it" in found, "/backups" in found) == (True, False), found
    refusal = user.admin("tidegate server restore /backups --drill", check=False)
    assert "has a network" in refusal
    said = user.type(re.search("hint: run `(.*)`", refusal)[1])
    assert ("ready for 1 site" in said, "has continued in the restored database" in said) == (True, True), said


def check_lost_database(user):
    """The other containers keep running, so the sink meets the empty server before `admin` does."""
    user.type("docker compose rm --stop --force postgres", f"docker volume rm {user.project}_postgres")
    user.type("docker compose up --wait --no-recreate")

    def is_restored():
        log = user.type("sleep 1; docker compose logs admin")
        return "is ready; sites connect" in log.partition("the database sensors is as it was")[2]

    wait_until(is_restored, DEADLINE_S, "the database is restored")
    assert user.sql("TABLE notes") == "only the dump has this"
    user.check_readings()


def test_a_gateway_keeps_every_reading_through_its_whole_life(user, record_property):
    start(user)
    with user.publishing():
        user.check_alarm("freezers/2")
        check_confinement(user)
        check_bridges(user, "bridge-1")
        check_failed_setup(user)

        user.type("docker compose kill", "docker compose down", "docker kill edge", "docker rm edge")
        user.type(commands("Open the Kafka ports")[0], f"echo TIDEGATE_BRIDGE_PORTS={'-'.join(BRIDGE_PORTS)} >> .env")
        user.type(commands("Start the gateway")[-1], *commands("Keep the backups on another disk"))
        user.check_readings()
        check_outer_ports(user)
        check_bridges(user, "bridge-1", "bridge-1.2", "bridge-1.3")
        check_site_moves(user)
        check_health_of_further_bridges(user)
        assert "setup failed" not in user.admin("tidegate status")

        user.engine.newer_image("tidegate-server", "9.0.0")
        user.type(*commands("Upgrade"))
        user.sql("CREATE TABLE notes AS SELECT 'only the dump has this'")
        let_a_night_pass(user)
        assert re.search(r"bridge-1.* 9\.0\.0", user.admin("tidegate version --all"))
        user.check_readings()
        check_doctor_and_drill(user)
        dumped = "includes the PostgreSQL database sensors"
        wait_until(lambda: dumped in user.type("sleep 1; docker compose logs admin"), DEADLINE_S, "the nightly backup")
        check_lost_database(user)

        assert "The old CA is retired" in user.type(*commands("Replace the CA"))
        user.check_readings()  # the backup lacks some of these, and is from before the new CA

        user.type("docker compose kill", "docker compose down --volumes", f"sed -i s/-{BRIDGE_PORTS[1]}$// .env")
        assert "gw.example.com is restored" in user.type(*commands("Restore"))
        user.check_readings()
        assert user.sql("TABLE notes") == "only the dump has this"
        user.check_alarm("freezers/3")
        check_bridges(user, "bridge-1", "bridge-1.2")
    record_property("readings", len(user.acknowledged))
