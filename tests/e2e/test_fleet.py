"""Types the pages that set up, grow and run a gateway while events flow. None may be lost, duplicated or reordered."""

import json
import re
import shlex
import shutil
import threading
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest
from paho.mqtt import client as mqtt

from tests.e2e.troubles import TROUBLES
from tests.observability.scrape import values_in
from tests.observability.time_lapse import RULES, Camera, Scene
from tests.support.certificates import Authority
from tests.support.clock import JumpingClock
from tests.support.fleet import fleet_of
from tests.support.machines import is_quoted, steps_of
from tests.support.markdown import manual, programs_of
from tests.support.peers import require_peer
from tests.support.tmpfs import small_disk
from tests.support.waiting import wait_until
from tidegate_admin.trust.ca.authority import certify, issue, read_authority
from tidegate_runtime.enrolment.signing import hosts_of, read_pem
from tidegate_runtime.files import replace_file
from tidegate_runtime.tls.certificates import pem_blocks
from tidegate_runtime.tls.identity import read_certificate

SET_UP = ("1. Install the server", "2. Add a site", "4. Give a consumer a login")
FIRST_PAGE = manual("install/gateway", *SET_UP)
SECOND_PAGE = manual("operate/servers", "Add core nodes", "Add a second bridge")
HEALTH = manual("operate/restart-servers", "Check the cluster's health")
FIRST_PAGE_COMMANDS_MAX = 5
SERVERS = {
    "server": "10.0.0.1",
    "core-2": "10.0.0.2",
    "core-3": "10.0.0.3",
    "core-4": "10.0.0.4",
    "bridge-2": "10.0.2.2",
}
SITES = {f"plant-{number}": f"10.0.1.{number}" for number in range(1, 11)}
MACHINES = SERVERS | SITES | {"boiler": "10.0.3.1", "pump": "10.0.3.2", "new": "10.0.3.3"}
HOSTS = {f"{'gw' if machine == 'server' else machine}.example.com": machine for machine in SERVERS}
NODES, BRIDGES = ("server", "core-2", "core-4"), ("server", "bridge-2")
"""The machines of the nodes and bridges, once node 3 has been replaced."""
PKI = "server/etc/tidegate/pki"
STAYING = [f"plant-{number}" for number in range(3, 11)]
PATIENCE_S = 180
EAGER = {"TIDEGATE_EDGE_RECONNECT_DELAY_S_MAX": 2, "TIDEGATE_EDGE_PRESENCE_INTERVAL_S": 2}
SCRAPED = {"core-1": "server", "core-2": "core-2", "core-4": "core-4", "bridge-1": "server", "bridge-2": "bridge-2"}
METRICS_PORTS = {"core": 9103, "bridge": 9102}
OF_THE_HOST = ("disk_size_bytes", "elections_won_total", "produce_seconds_bucket")
"""Metrics that tell how full and how busy this machine is; test_alert_causes.py has their alerts."""

LOOKS = re.compile(r"journalctl |(sudo )?tidegate (cluster health|doctor|site list|tail|version)\b")
"""Commands that change nothing, and are typed until they show what the page does. All others are typed once."""
KCAT = (
    f"kcat -b gw.example.com:9092 -C -e -q -X security.protocol=ssl -X ssl.ca.location={PKI}/authority.crt "
    f"-X ssl.certificate.location={PKI}/admin.crt -X ssl.key.location={PKI}/admin.key"
)
PUBLISH = "mosquitto_pub -h 10.0.1.2 --cafile site-authority.crt --cert {0}.crt --key {0}.key -q 1 -t more -m 1"


class Pump:
    """The device of the first page. It logs in with its password, and publishes numbered events until it is stopped."""

    def __init__(self, fleet, password):
        self.password, self.published, self._stopping = password, [], threading.Event()
        self._client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, client_id="pump")
        self._client.username_pw_set("pump", password)
        self._thread = threading.Thread(target=self._publish, daemon=True)
        with fleet.inside():
            self._client.connect(MACHINES["plant-1"], keepalive=600)
            self._client.loop_start()
        self._thread.start()

    def _publish(self):
        while not self._stopping.wait(0.25):
            self.published.append(self._client.publish("sensors/pump", str(len(self.published)), qos=1))

    def stop(self):
        self._stopping.set()
        self._thread.join()
        for message in self.published:
            message.wait_for_publish(PATIENCE_S)
        self._client.disconnect()
        self._client.loop_stop()


class Operator:
    def __init__(self, fleet):
        self.fleet, self.rounds, self.has_traffic = fleet, 0, False
        self.took_s, self.troubles_seen, self.pump = [], set(), None
        self._password = ""
        self._copied = {}
        """What was printed, by how the page shortens it."""

    def follow(self, section):
        """Type the commands of a page or a section, and return how many there were."""
        typed_before = len(self.took_s)
        for block in programs_of(section, "console"):
            for step in steps_of(block):
                for words, happens in BEFORE.items():
                    if words in step.command:
                        happens(self)
                if self.has_traffic:
                    self.publish()
                began_s = time.monotonic()
                self.type(step)
                self.took_s.append((step.command, time.monotonic() - began_s))
        return len(self.took_s) - typed_before

    def type(self, step):
        command = step.command
        for short, whole in self._copied.items():
            command = command.replace(short, whole)
        if LOOKS.match(command):
            self.look(command, lambda printed: is_quoted(step.quoted, printed), step.machine)
            return
        printed = self.fleet.must(command, step.machine)
        assert is_quoted(step.quoted, printed), f"{command}\n{printed}"
        if re.match(r"sudo tidegate ((site|server) (add|replace)|device enrol)", command):
            short = [line for line in step.quoted if not line.startswith("#")][-1]
            self._copied[short] = next(one for one in printed.splitlines() if is_quoted([short], one))
        if found := re.search(r"# password of pump: (\S+)", printed):
            self._password = found[1]
        if self._password and self.pump is None and "plant-1 has joined" in printed:
            self.look("sudo tidegate device sync plant-1 --check", lambda shown: "plant-1: in sync" in shown, "server")
            self.pump = Pump(self.fleet, self._password)

    def look(self, command, is_so, machine=""):
        return wait_until(
            lambda: self.fleet.type(command, machine)[1], PATIENCE_S, f"{machine}$ {command}", every_s=0.3, holds=is_so
        )

    def publish(self):
        lines = (f"mosquitto_pub -h {MACHINES[site]} -i {site} -q 1 -t count -m {self.rounds}" for site in STAYING)
        self.fleet.must("\n".join(lines))
        self.rounds += 1

    def read_all(self):
        """Waits until the core has every round; each has to be there once, in its place."""
        last = {f"{site} {self.rounds - 1}" for site in STAYING}
        read = self.look(f"{KCAT} -t events -f '%k %s\\n'", lambda read: last <= set(read.splitlines()))
        for site in STAYING:
            assert re.findall(rf"(?m)^{site} (\d+)$", read) == [str(number) for number in range(self.rounds)], site
        return read

    def logs(self, machine, *words):
        """Wait for a line in the log of an edge, or with "bridges" in that of either bridge."""
        unit, machines = ("bridge", BRIDGES) if machine == "bridges" else ("edge", [machine])
        command = "; ".join(f"ssh {one} journalctl -u tidegate-{unit}" for one in machines)
        self.look(command, lambda log: re.search(".*".join(words), log))

    def doctor(self, mistake, command, machine="", verdict="failed"):
        """Wait until `doctor` reports the mistake, and no other failure."""

        def is_named(printed):
            findings = json.loads(re.search(r'(?m)^{"exit_code.*', printed)[0])["findings"]
            said = [f"...{TROUBLES[mistake]}..."]
            return [(verdict, True)] == [
                (one["verdict"], fits)
                for one in findings
                if (fits := is_quoted(said, f"{one['found']} -> {one['remedy']}")) or one["verdict"] == "failed"
            ]

        self.look(f"{command} --json", is_named, machine)
        self.troubles_seen.add(mistake)

    def scrape(self, holds=bool, sites=()):
        """Nodes and bridges, with what they know of `sites`, once it `holds`."""
        values = {}

        def read():
            nonlocal values
            values = {}
            for instance, machine in SCRAPED.items():
                code, text = self.fleet.type(f"curl -s 127.0.0.1:{METRICS_PORTS[instance[:-2]]}/metrics", machine)
                labels = frozenset({("job", f"tidegate-{instance[:-2]}"), ("instance", instance)})
                values["up", labels] = float(code == 0)
                for (name, has), value in values_in("" if code else text).items():
                    if dict(has).get("edge") in (None, *sites) and not name.endswith(OF_THE_HOST):
                        values[name, has | labels] = value
            return Scene(values, time.time())

        return wait_until(
            read, PATIENCE_S, "the metrics are as expected", every_s=0.5, holds=holds, show=lambda: values
        )

    def alerts(self, *scenes):
        return [f"Tidegate{name}" for name in Camera(self.fleet.directory).alerts(*scenes)]

    def is_woken(self, cause, *scenes):
        assert self.alerts(*scenes) == [TROUBLES[cause]], cause
        self.troubles_seen.add(cause)


def the_gateway_is_closed(operator):
    fleet = operator.fleet
    assert fleet.type(f"mosquitto_pub -h {MACHINES['plant-1']} -q 1 -t anonymous -m 1")[0] != 0
    fleet.must("tidegate tail events --client-properties dashboards.properties --from earliest --count 2", "server")
    fleet.must("kcat -F dashboards.properties -G dashboards -o beginning -c 2 -q events", "server")


def the_first_server_fails(operator):
    fleet = operator.fleet
    operator.logs("plant-1", '"gw.example.com:8883", "bridge-2.example.com:8883"', "uplink.bridges_learned")
    fleet.must("systemctl stop tidegate-bridge tidegate-core", "server")
    operator.logs("plant-1", "bridge-2.example.com:8883", "uplink.connected")
    operator.look("tidegate tail events --count 1", lambda read: "sensors/pump" in read, "server")
    fleet.must("systemctl start tidegate-core tidegate-bridge", "server")
    operator.follow(HEALTH)


def the_gateway_has_grown(operator):
    fleet, pump = operator.fleet, operator.pump
    pump.stop()
    expected = [str(number) for number in range(len(pump.published))]
    read = operator.look(f"{KCAT} -t events -f '%k %s\\n'", lambda read: f"pump {expected[-1]}" in read.splitlines())
    assert re.findall(r"(?m)^pump (\d+)$", read) == expected

    topics = json.loads(fleet.must(KCAT.replace("-C -e -q", "-L -J")))["topics"]
    assert {"events", "tidegate.sites", "__consumer_offsets"} <= {topic["topic"] for topic in topics}
    assert {len(partition["replicas"]) for topic in topics for partition in topic["partitions"]} == {3}
    assert "dashboards" in fleet.must("tidegate group delete dashboards --yes", "server")  # or its lag raises an alert

    def private_keys(machine):
        files = (file for file in (fleet.directory / machine / "etc").rglob("*") if file.is_file())
        return {key for file in files for key in pem_blocks(file.read_bytes(), "PRIVATE KEY")}

    added = [private_keys(machine) for machine in ("core-2", "core-3", "bridge-2")]
    assert [len(keys) for keys in added] == [1, 1, 1]
    assert len(set().union(*added) - private_keys("server")) == 3


def sites_run(operator):
    for site in STAYING:
        options = "--set listen=0.0.0.0:1883 --set allow_anonymous=true"
        operator.fleet.must(f"ssh {site} $(ssh server tidegate site add {site}) {options}")
    assert operator.fleet.must("tidegate site list", "server").count("joined") == len(STAYING) + 2
    state = "var/lib/tidegate/edge/tls"
    stolen = f"--tls-certificate {state}/site.crt --tls-key {state}/site.key --tls-authorities {state}/authority.crt"
    assert operator.fleet.type(f"tidegate acl list --core gw.example.com:9092 {stolen}", "plant-1")[0] != 0
    operator.look("journalctl -u tidegate-core", lambda log: "(it names 'plant-1')" in log, "server")
    doctor = "env TIDEGATE_EDGE_SD_CARD_BYTES=32000000000 tidegate doctor edge --config /etc/tidegate/edge.toml"
    operator.look(doctor, lambda told: "MB received a day" in told and "a new SD card" in told, "plant-2")
    later = json.loads(operator.fleet.must(KCAT.replace("-C -e -q", "-L -J -t plant-2")))["topics"][0]
    assert {len(partition["replicas"]) for partition in later["partitions"]} == {3}
    operator.has_traffic = True


def renewals_become_due(operator):
    """Each node and bridge gets a certificate for its key that was issued 130 days ago."""
    home = operator.fleet.directory
    authority, long_ago = read_authority(home / PKI), datetime.now(UTC) - timedelta(days=130)
    for name, machine in SCRAPED.items():
        files = [home / machine / f"etc/tidegate/tls/{name}.crt"]
        files.append(home / machine / f"var/lib/tidegate/{name[:-2]}-tls/certificate.crt")
        own, role = read_pem(files[0])[0], read_certificate(files[0]).role
        old = certify(
            authority, home / PKI, name, own.public_key(), hosts=hosts_of(own), days=365, starts=long_ago, role=role
        )
        for file in files:
            replace_file(file, old, mode=0o644)


def all_show_new_certificates(operator):
    operator.fleet.must("tidegate bridge install", "bridge-2")
    operator.fleet.must("tidegate bridge install --set site_certificate_days=730", "server")
    operator.fleet.must("systemctl restart tidegate-edge", "plant-10")
    for machine, unit in {"core-2": "core", "bridge-2": "bridge", "plant-10": "edge"}.items():
        operator.look(f"journalctl -u tidegate-{unit}", lambda log: "certificate_renewed" in log, machine)
    for name, machine in SCRAPED.items():
        address = f"{MACHINES[machine]}:{9092 if 'core' in name else 8883}"
        shown = f"openssl s_client -connect {address} -cert {PKI}/admin.crt -key {PKI}/admin.key 2>/dev/null"
        operator.look(f"{shown} | openssl x509 -checkend {350 * 86_400}", lambda told: "will not expire" in told)
    renewed = read_certificate(operator.fleet.directory / "plant-10/var/lib/tidegate/edge/tls/site.crt")
    assert renewed.ends > datetime.now(UTC) + timedelta(days=720)


def an_edge_has_a_backlog(operator):
    operator.read_all()
    for bridge in BRIDGES:
        operator.fleet.must(f"ip route add blackhole {MACHINES[bridge]}", "plant-10")


def the_edges_backup_grows_old(operator):
    for bridge in BRIDGES:
        operator.fleet.must(f"ip route del blackhole {MACHINES[bridge]}", "plant-10")
    traffic_rests(operator)


def traffic_rests(operator):
    operator.publish()
    operator.read_all()
    operator.has_traffic = False


def the_edge_resumes(operator):
    operator.logs("plant-10", "uplink.resumed")
    operator.has_traffic = True


def the_clusters_backup_grows_old(operator):
    operator.fleet.must("mosquitto_pub -h 10.0.1.3 -i late -q 1 -t late -m unsaved")
    operator.look(f"{KCAT} -t events", lambda read: "unsaved" in read)
    operator.look(
        "curl -s 127.0.0.1:9466/metrics", lambda told: not re.search(r"backlog_events\S* [1-9]", told), "plant-3"
    )


def a_restored_cluster_gets_back_what_no_backup_has(operator):
    fleet, section = operator.fleet, manual("operate/core-backup")
    back_up, check, restore = re.findall(r"`(sudo tidegate .*?)`", section)

    def at_once(machines, command):
        with ThreadPoolExecutor() as pool:
            return list(pool.map(lambda machine: fleet.must(command, machine), machines))

    operator.publish()
    fleet.must(back_up, NODES[0])
    traffic_rests(operator)  # of two nodes, one has all that was acknowledged
    at_once(NODES[1:], back_up)
    the_clusters_backup_grows_old(operator)
    report = ["node 1: copied ...; gets ... records from newer copies", "lacks: records stored after ..."]
    assert is_quoted(report, fleet.must(check, "server"))
    at_once(BRIDGES, "systemctl stop tidegate-bridge")
    at_once(NODES, "systemctl stop tidegate-core")
    operator.has_traffic = True
    operator.publish()
    assert is_quoted(report, at_once(NODES, restore)[0])
    at_once(NODES, "systemctl start tidegate-core")
    operator.follow(HEALTH)
    at_once(BRIDGES, "systemctl start tidegate-bridge")
    operator.look(f"{KCAT} -t events", lambda read: "unsaved" in read)
    assert operator.read_all().count("unsaved") == 1


def mistakes_are_named(operator):
    """Most are made in a copy of the settings of plant-9, which goes on running."""
    fleet, home = operator.fleet, operator.fleet.directory
    right = tomllib.loads((home / "plant-9/etc/tidegate/edge.toml").read_text())
    right |= {"listen": "127.0.0.1:0", "metrics_listen": "127.0.0.1:0", "data_dir": home / "unused"}
    expired = issue(home / PKI, "plant-9", role="edge", days=1, starts=datetime.now(UTC) - timedelta(days=2))
    analyst = issue(home / PKI, "analyst", days=1)
    without_rights = f"--core gw.example.com:9092 --tls-certificate {analyst.certificate} --tls-key {analyst.key}"
    fleet.must("ip addr add 10.0.1.101/16 dev net0", "plant-2")
    site_ca = home / PKI / "site-authority.crt"
    cases = []
    with small_disk(home / "plant-9", 2**20) as small, small_disk(home / "server", 2**32) as frozen:
        fleet.must(f"mount -o remount,ro {frozen.path}")
        for mistake, wrong in {
            "a misspelled setting": {"uplnk": right["uplink"]},
            "a wrong port": {"uplink": "mqtts://gw.example.com:8833"},
            "a host name that resolves to the wrong address": {"uplink": "mqtts://localhost:8883"},
            "an IPv6 address that the machine does not have": {"listen": "[fd00::9]:1883"},
            "plain text to a TLS port": {"uplink": "mqtt://gw.example.com:8883"},
            "TLS to a plain-text port": {"uplink": "mqtts://10.0.1.8:1883"},
            "the wrong CA": {"tls_authorities": Authority(home / "foreign").certificate},
            "an address that is not in the certificate": {
                "uplink": "mqtts://10.0.1.101:8883",
                "tls_authorities": site_ca,
            },
            "a certificate that has expired": {"tls_certificate": expired.certificate, "tls_key": expired.key},
            "an edge id that differs from the certificate's name": {"id": "plant-19"},
            "another edge's data": {"data_dir": home / "plant-8/var/lib/tidegate/edge"},
            "a disk that is nearly full": {"data_dir": small.path, "allow_volatile_storage": "true"},
            "a read-only disk": {"data_dir": frozen.path, "allow_volatile_storage": "true"},
        }.items():
            file = home / f"mistake-{len(cases)}.toml"
            file.write_text("".join(f'{name} = "{value}"\n' for name, value in (right | wrong).items()))
            cases.append((mistake, f"tidegate doctor edge --config {file}"))
        fleet.must("chmod o= /etc/tidegate/tls/authority.crt", "core-2")
        cases += [
            ("a port in use", "env -u TIDEGATE_EDGE_CONFIG tidegate doctor edge --listen 10.0.0.1:9092", "server"),
            ("another node's data", "tidegate doctor core --node-id 5", "server"),
            ("a file that the service may not read", "tidegate doctor core", "core-2"),
            (
                "missing rights on the core",
                f"tidegate doctor bridge --listen 127.0.0.1:0 {without_rights} --tls-authorities {PKI}/authority.crt",
            ),
            ("a client without TLS", "tidegate doctor --core gw.example.com:9092", "pump"),
            ("no consumer reads the loss records", "tidegate doctor --core gw.example.com:9092", "server", "warning"),
        ]
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(lambda case: operator.doctor(*case), cases))
        code, said = fleet.type(f"tidegate core --listen 127.0.0.1:0 --data-dir {frozen.path}")
        assert (code, "hint: " in said, "Errno" in said) == (2, True, False), said


def is_served(now):
    return all(now("bridge_core_connections", instance=name) for name in ("bridge-1", "bridge-2"))


def is_whole(now):
    troubles = ("leaderless_partitions", "partition_replicas_behind", "is_cut_off")
    return is_served(now) and now("core_hears_controller") == 3 and not any(now(f"core_{name}") for name in troubles)


def sites_get_into_trouble(operator):
    """Each into its own."""
    fleet, pki = operator.fleet, operator.fleet.directory / PKI

    def seen(site, holds=bool):
        return operator.scrape(lambda now: is_whole(now) and now("bridge_edge_online") and holds(now), [site])

    def install(site, **settings):
        fleet.must("tidegate edge install" + "".join(f" --set {name}={text}" for name, text in settings.items()), site)

    well = seen("plant-2")
    install("plant-2", default_stream="not-allowed")
    fleet.must("head -c 500000 /dev/urandom | mosquitto_pub -q 1 -t stuck -s", "plant-2")
    stuck = seen(
        "plant-2",
        lambda now: (
            now("bridge_edge_refused")
            and now("bridge_edge_backlog_events")
            and now("bridge_edge_backlog_bytes") > well("bridge_edge_backlog_bytes")
        ),
    )
    operator.is_woken("a stream is refused", well, stuck.lasting(60, "bridge_edge_backlog_bytes"))

    fleet.must("""ssh plant-1 systemctl stop tidegate-edge; cp -a plant-1/{etc,var} pump
        sed -i s,/plant-1/,/pump/, pump/etc/tidegate/edge.toml pump/etc/systemd/system/*.service
        for m in plant-1 pump; do ssh $m systemctl start tidegate-edge; done""")
    operator.is_woken(
        "two edges have the same id", seen("plant-1", lambda now: now("bridge_edge_has_twin")).lasting(60)
    )
    for machine, other in (("plant-1", "pump"), ("pump", "plant-1"), ("bridges", "pump")):
        operator.logs(machine, "another edge has this id", MACHINES[other])
    fleet.must("systemctl stop tidegate-edge", "pump")
    operator.doctor("a cloned SD card", "tidegate doctor edge", "plant-1")

    clock = JumpingClock(fleet.directory / "clock")
    clock.jump(3_600)
    fleet.drop_in("plant-4", "tidegate-edge", clock.env)
    fleet.must("systemctl restart tidegate-edge", "plant-4")
    off = seen("plant-4", lambda now: abs(now("bridge_edge_clock_offset_seconds")) > 3_000)
    operator.is_woken("an edge's clock is off", off.lasting(60))
    operator.doctor("a clock that is an hour off", "tidegate doctor edge", "plant-4", "warning")
    operator.logs("plant-4", "uplink.clock_off")

    install("plant-5", sd_card_bytes=1_000)
    fleet.must("mosquitto_pub -q 1 -t wear -m 1 --repeat 5", "plant-5")
    worn = seen("plant-5", lambda now: 0 < now("bridge_edge_card_life_seconds") < 30 * 86_400)
    operator.is_woken("an SD card wears too fast", worn.lasting(370))

    well = seen("plant-6", lambda now: not now("bridge_edge_backlog_events"))
    install("plant-6", uplink="mqtt://gw.example.com:8883", backlog_events_max=2, when_full="drop_oldest")
    fleet.must("mosquitto_pub -q 1 -t dropped -m 1 --repeat 10", "plant-6")
    operator.logs("plant-6", "it speaks TLS")
    install("plant-6", uplink="mqtts://gw.example.com:8883", backlog_events_max=1_000)
    lost = seen("plant-6", lambda now: now("bridge_edge_lost_events_total") and not now("bridge_edge_backlog_events"))
    operator.is_woken("an edge has dropped events", well, lost.lasting(60))

    issued, home = issue(pki, "plant-7", role="edge", days=20), fleet.directory / "plant-7"
    install("plant-7", tls_certificate=shutil.copy(issued.certificate, home), tls_key=shutil.copy(issued.key, home))
    ends_s = read_certificate(issued.certificate).ends.timestamp()
    ending = seen("plant-7", lambda now: now("bridge_edge_certificate_expiry_timestamp_seconds") == ends_s)
    operator.is_woken("a certificate expires within a month", ending)


def parts_die(operator):
    """For an hour, which is one alert; and for a moment each day of a week, which is none."""
    fleet = operator.fleet

    def seen(holds):
        return operator.scrape(holds, ["plant-3"])

    def lacks_a_replica(now):
        is_led = now("core_hears_controller") == 2 and not now("core_leaderless_partitions") + now("core_is_cut_off")
        return is_led and is_served(now) and now("core_partition_replicas_behind") and now("bridge_edge_online")

    well = seen(lambda now: is_whole(now) and now("bridge_edge_online"))
    fleet.must("systemctl stop tidegate-edge", "plant-3")
    silent = seen(lambda now: is_whole(now) and not now("bridge_edge_online"))
    operator.is_woken("a site is offline", well, silent.lasting(60))
    fleet.must("systemctl start tidegate-edge", "plant-3")

    kill = "kill -9 $(cat tidegate-core.pid); rm tidegate-core.pid"
    fleet.must(kill, "core-4")
    operator.publish()
    operator.look(
        "tidegate server quorum describe", lambda told: "core-4.example.com:9092  does not answer" in told, "server"
    )
    dead = seen(lacks_a_replica)
    operator.is_woken("a node is down, so partitions lack a replica", well, dead.lasting(60))
    day = [well.lasting(10), silent.lasting(20), well.lasting(10), dead.lasting(1)]
    counters = {key: value for key, value in dead.values.items() if key[0].endswith("_total")}  # they never go back
    assert operator.alerts(*7 * [replace(scene, values=scene.values | counters) for scene in day]) == []

    fleet.must(kill, "core-2")
    operator.publish()
    alone = seen(lambda now: now("core_is_cut_off") and not now("core_is_controller") + now("core_hears_controller"))
    operator.is_woken("two nodes are down", well, alone.lasting(60))
    operator.doctor("a core without a majority", "tidegate doctor --core gw.example.com:9092", "server")
    fleet.must("for n in 2 4; do ssh core-$n systemctl start tidegate-core & done; wait")
    operator.read_all()
    seen(is_whole)


def all_goes_wrong(operator):
    operator.fleet.must("tidegate monitoring monitoring")
    assert (operator.fleet.directory / "monitoring/alerts.yml").read_text() == RULES.read_text()
    operator.read_all()
    sites_get_into_trouble(operator)
    mistakes_are_named(operator)
    parts_die(operator)
    assert operator.troubles_seen == TROUBLES.keys()


def the_revoked_are_out(operator):
    fleet = operator.fleet
    operator.look("tidegate doctor edge", lambda told: is_quoted(["failed ... revoked..."], told), "plant-1")
    fleet.must("tidegate device revoke plant-2/boiler", "server")
    for bridge in BRIDGES:  # the edge tries both
        operator.look("journalctl -u tidegate-bridge", lambda log: "is revoked (it names 'plant-1')" in log, bridge)
    operator.look("cat var/lib/tidegate/edge/revoked.json", lambda names: "plant-2/boiler" in names, "plant-2")
    assert fleet.type(PUBLISH.format("boiler"), "boiler")[0] != 0
    fleet.must("tidegate acl add analyst --allow read --stream plant-2", "server")
    read = f"{KCAT.replace('admin', 'analyst')} -t plant-2"
    operator.look(read, lambda values: values.splitlines()[1:3] == ["71", "12"])
    fleet.must("tidegate pki revoke analyst", "server")
    for node in NODES:
        operator.look("cat var/lib/tidegate/core/revoked.json", lambda names: "analyst" in names, node)
    assert fleet.type(f"{read} -m 2")[0] != 0


def the_device_keeps_its_password(operator):
    publish = f"mosquitto_pub -h {MACHINES['new']} -q 1 -t sensors/pump -m replaced"
    assert operator.fleet.type(publish)[0] != 0
    operator.look(f"{publish} -u pump -P {shlex.quote(operator.pump.password)}", lambda error: not error)
    operator.look(f"{KCAT} -t events", lambda read: "replaced" in read.splitlines())


def a_backlog_keeps_a_site_until_it_is_delivered(operator):
    """One event of plant-2 is in a stream that the bridges don't accept."""
    fleet = operator.fleet
    code, printed = fleet.type("tidegate site remove plant-2", "server")
    assert (code, "events that it has not sent: 1" in printed) == (2, True)
    for bridge in BRIDGES:
        fleet.drop_in(bridge, "tidegate-bridge", {"TIDEGATE_BRIDGE_STREAMS": "events,plant-2,not-allowed"})
        fleet.must("systemctl restart tidegate-bridge", bridge)
    operator.look(f"{KCAT} -t not-allowed -f '%h'", lambda read: "edge=plant-2" in read)


def nothing_of_the_site_is_left(operator):
    operator.look("tidegate site list", lambda told: is_quoted(["removed  plant-2..."], told), "server")
    operator.look("tidegate version --all", lambda told: "3 nodes, 2 bridges, 9 edges: " in told, "server")
    erased = operator.fleet.must("tidegate site remove plant-1 --delete-events events", "server")
    assert "of its events deleted, 0 left" in erased
    for bridge in BRIDGES:
        gone = 'tidegate_bridge_edge_removed{edge="plant-2"} 1'
        operator.look("curl -s 127.0.0.1:9102/metrics", lambda metrics, gone=gone: gone in metrics, bridge)
    operator.look(f"{KCAT} -t plant-2 && echo end", lambda read: read == "end\n")
    operator.look(f"{KCAT} -t events -f '%h,'", lambda read: "edge=plant-3," in read and "edge=plant-1," not in read)
    assert not (operator.fleet.directory / PKI / "sites/plant-2").exists()
    assert operator.alerts(operator.scrape(is_whole, ["plant-2"]).lasting(60)) == []


BEFORE = {"edge backup": an_edge_has_a_backlog, "stop tidegate-edge": the_edges_backup_grows_old}
"""What happens before the command that has these words."""
STORY = (
    manual("sites/sites"),
    sites_run,
    manual("sites/device-certificates", "Give devices certificates"),
    manual("data/readers"),
    manual("operate/remove-servers", "Replace or remove a node") + manual("operate/move-partitions"),
    HEALTH,
    renewals_become_due,
    manual("operate/restart-servers", "Restart or reboot a server"),
    all_show_new_certificates,
    manual("operate/upgrade"),
    manual("operate/edge-backup"),
    the_edge_resumes,
    a_restored_cluster_gets_back_what_no_backup_has,
    manual("operate/rollback", "Sync the site list"),
    all_goes_wrong,
    manual("sites/stolen-site"),
    the_revoked_are_out,
    manual("sites/replace-site"),
    the_device_keeps_its_password,
    a_backlog_keeps_a_site_until_it_is_delivered,
    manual("sites/remove-site", "Remove a site"),
    nothing_of_the_site_is_left,
)
"""The sections that the long test types, and what it does between them."""


@contextmanager
def grown_gateway(tmp_path):
    """Types the two set-up pages. Yields the operator, and how many commands each page took."""
    for program in ("curl", "faketime", "kcat", "mosquitto_pub", "nsenter", "openssl", "promtool"):
        require_peer(program)
    with fleet_of(tmp_path, MACHINES, HOSTS) as fleet:
        operator = Operator(fleet)
        for machine in MACHINES:
            fleet.drop_in(machine, "tidegate-edge", EAGER)
        fleet.drop_in("server", "tidegate-bridge", {"TIDEGATE_BRIDGE_STREAMS": "events,plant-2"})
        first_commands = operator.follow(FIRST_PAGE)
        the_gateway_is_closed(operator)
        second_commands = operator.follow(SECOND_PAGE)
        the_first_server_fails(operator)
        the_gateway_has_grown(operator)
        yield operator, first_commands, second_commands


def test_the_pages_have_what_the_long_test_looks_for():
    sections = [one for one in STORY if isinstance(one, str)]
    assert all(programs_of(section, "console") for section in sections)
    assert all("".join(sections).count(words) == 1 for words in BEFORE)


@pytest.mark.long
@pytest.mark.timeout(3_600)
def test_an_operator_sets_up_ten_sites_and_runs_them_by_the_page(tmp_path):
    with grown_gateway(tmp_path) as (operator, _, _):
        for chapter in STORY:
            if isinstance(chapter, str):
                operator.follow(chapter)
            else:
                chapter(operator)
        operator.read_all()


@pytest.mark.timeout(1_500)
def test_an_operator_sets_up_a_gateway_and_grows_it_by_the_pages(tmp_path, capsys, record_property):
    with grown_gateway(tmp_path) as (operator, first_commands, second_commands):
        assert first_commands <= FIRST_PAGE_COMMANDS_MAX

    new_site_s = sum(took_s for _, took_s in operator.took_s[1:3])
    record_property("new_site_s", round(new_site_s, 1))
    record_property("first_page_commands", first_commands)
    with capsys.disabled():
        print(  # noqa: T201 # the figures
            f"\nthe first page took {first_commands} commands, and the second {second_commands}; "
            f"{len(operator.pump.published)} events were sent meanwhile, and none was lost"
            f"\na new site took {new_site_s:.1f} s, from `site add` to its first event in the core"
        )
