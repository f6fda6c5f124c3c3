"""A user who starts a gateway as docs/install/containers.md says, and has a device that publishes."""

import json
import re
import shutil
import socket
import threading
from collections import Counter
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import count

from tests.containers.engine import ADDRESS, DEADLINE_S
from tests.containers.images import ROOT
from tests.support.markdown import manual, programs_of, section_of
from tests.support.peers import require_peer
from tests.support.waiting import wait_until

PAGE = "install/containers"
PAGES = "\n".join(map(manual, (PAGE, "operate/container-backup", "reference/compose")))
OUTER_PORTS = {"TIDEGATE_SITE_PORT": "443", "TIDEGATE_READER_PORT": "19097", "TIDEGATE_OPERATOR_PORT": "19092"}
SEARCH = """
import os, sys
for top in ("/var/lib", "/backups", "/tmp", "/dev/shm", "/etc"):
    for folder, _, names in os.walk(top):
        for file in (f"{folder}/{name}" for name in names):
            if os.path.isfile(file) and os.access(file, os.R_OK):
                content = open(file, "rb").read()
                if any(text.encode() in content for text in sys.argv[1:]):
                    print(file)
"""
"""A program that prints the readable files that contain one of its arguments."""


def commands(heading):
    text = "".join(programs_of(section_of(PAGES, heading), "console")).replace("\\\n", "")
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

    def published_ports(self):
        names = self.engine.docker("ps", "--format={{.Names}}", f"--filter=name={self.project}").split()
        bindings = (self.engine.inspect(name)["HostConfig"]["PortBindings"] or {} for name in names)
        return {one["HostPort"] for ports in bindings for found in ports.values() for one in found or ()}

    def check_bridge_lacks_keys(self):
        """The bridge's container can read no file, such as a backup, that has the operator's key or the CA's."""
        keys = self.admin("cat /var/lib/tidegate/etc/tidegate/tls/admin.key /var/lib/tidegate-ca/pki/authority.key")
        lines = re.findall(r"BEGIN PRIVATE KEY-----\s+(\S+)", keys)
        assert len(set(lines)) == 2
        search = ("python", "-c", SEARCH, *lines)
        assert self.engine.docker("exec", f"{self.project}-bridge-1", *search) == ""
        assert "operator.key" in self.engine.docker("exec", f"{self.project}-admin-1", *search)

    def open_ports(self, address, ports=()):
        def is_open(port):
            with self.engine.inside(), socket.socket() as client:
                return client.connect_ex((address, int(port))) == 0

        return set(filter(is_open, ports or OUTER_PORTS.values()))

    def check_alarm(self, topic):
        assert self.publish(topic, -3)
        wanted = f"ALARM: freezer too warm at plant-1, {topic}"
        wait_until(lambda: any(wanted in one for one in self.recipient.titles), DEADLINE_S, wanted)


def start(user):
    *on_server, at_site = commands("Start the gateway")
    assert len(on_server) == 3
    admit_site(user, user.type(*on_server), at_site)


def admit_site(user, said, at_site):
    """Follow the page from the output of `site add` to a reading in SQL."""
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
