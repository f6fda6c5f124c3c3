"""Runs the pages on a secured gateway while the sites take events. No event may be lost, duplicated or reordered."""

import json
import re
import shlex
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import UTC, datetime, timedelta

import pytest

from tests.observability.scrape import values_in
from tests.observability.time_lapse import RULES, Camera, Scene
from tests.support.certificates import Authority
from tests.support.clock import JumpingClock
from tests.support.fleet import fleet_of
from tests.support.machines import is_quoted, steps_of
from tests.support.markdown import how_to, programs_of
from tests.support.peers import require_peer
from tests.support.tmpfs import small_disk
from tidegate_runtime.tls.identity import read_certificate

PAGE = how_to("secured-gateway", "sites", "device-certificates", "readers", "maintain-gateway", "revoke", "remove-site")
MACHINES = {
    f"{kind}-{number}": f"10.0.{network}.{number}"
    for network, (kind, count) in enumerate({"core": 4, "plant": 10, "bridge": 2}.items())
    for number in range(1, count + 1)
} | {"boiler": "10.0.3.1", "pump": "10.0.3.2"}
STAYING = [f"plant-{number}" for number in range(3, 11)]
PATIENCE_S = 180
EAGER = {"TIDEGATE_EDGE_RECONNECT_DELAY_S_MAX": 2, "TIDEGATE_EDGE_PRESENCE_INTERVAL_S": 2}
SCRAPED = {"core-1": 9103, "core-2": 9103, "core-4": 9103, "bridge-1": 9102, "bridge-2": 9102}
OF_THE_HOST = ("disk_size_bytes", "elections_won_total", "produce_seconds_bucket")
"""Metrics that tell how full and how busy this machine is; test_alert_causes.py has their alerts."""
SECTIONS = dict(section.split("\n", 1) for section in re.split(r"\n##? ", PAGE))
TROUBLES = dict(re.findall(r"(?m)^\| (.*) \| (.*) \|$(?!\n\|-)", SECTIONS["When something is wrong"]))
"""By cause, what the page says comes of it."""

LOOKS = re.compile(r"journalctl |tidegate (cluster health|doctor|site list|tail|version) ")
"""Commands that change nothing, and are typed until they show what the page does. All others are typed once."""
KCAT = (
    "kcat -b 10.0.0.1:9092 -C -e -q -X security.protocol=ssl -X ssl.ca.location=pki/authority.crt "
    "-X ssl.certificate.location=pki/admin.crt -X ssl.key.location=pki/admin.key"
)
PUBLISH = "mosquitto_pub -h 10.0.1.1 --cafile site-authority.crt --cert {0}.crt --key {0}.key -q 1 -t more -m 1"


class Operator:
    def __init__(self, fleet):
        self.fleet, self.rounds, self.has_traffic = fleet, 0, False
        self.took_s, self.troubles_seen = {}, set()
        self._copied = {}
        """What was printed, by how the page shortens it."""

    def follow(self, section):
        for block in programs_of(section, "console"):
            for step in steps_of(block):
                for words, happens in BEFORE.items():
                    if words in step.command:
                        happens(self)
                if self.has_traffic:
                    self.publish()
                began_s = time.monotonic()
                self.type(step)
                self.took_s[step.command] = time.monotonic() - began_s

    def type(self, step):
        command = step.command
        for short, whole in self._copied.items():
            command = command.replace(short, whole)
        if "tidegate pki " in command:  # so that renewals are due
            command = f"faketime -f -130d bash -ec {shlex.quote(command)}"
        if LOOKS.match(command):
            self.look(command, lambda printed: is_quoted(step.quoted, printed), step.machine)
            return
        printed = self.fleet.must(command, step.machine)
        assert is_quoted(step.quoted, printed), f"{command}\n{printed}"
        if command.startswith("tidegate site add"):
            self._copied[step.quoted[0]] = printed.strip()

    def look(self, command, is_so, machine=""):
        deadline_s = time.monotonic() + PATIENCE_S
        while not is_so(printed := self.fleet.type(command, machine)[1]):
            assert time.monotonic() < deadline_s, f"{machine}$ {command}\n{printed[-4000:]}"
            time.sleep(0.3)
        return printed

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
        unit = "edge" if machine == "pump" else machine.split("-")[0].replace("plant", "edge")
        self.look(f"journalctl -u tidegate-{unit}", lambda log: re.search(".*".join(words), log), machine)

    def doctor(self, mistake, command, machine="", verdict="failed"):
        """It gives the page's line, and fails in nothing else."""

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
        deadline_s = time.monotonic() + PATIENCE_S
        while True:
            values = {}
            for machine, port in SCRAPED.items():
                code, text = self.fleet.type(f"curl -s {MACHINES[machine]}:{port}/metrics")
                labels = frozenset({("job", f"tidegate-{machine[:-2]}"), ("instance", machine)})
                values["up", labels] = float(code == 0)
                for (name, has), value in values_in("" if code else text).items():
                    if dict(has).get("edge") in (None, *sites) and not name.endswith(OF_THE_HOST):
                        values[name, has | labels] = value
            if holds(scene := Scene(values, time.time())):
                return scene
            assert time.monotonic() < deadline_s, {name: scene(name[9:]) for name, _ in values}
            time.sleep(0.5)

    def alerts(self, *scenes):
        return [f"Tidegate{name}" for name in Camera(self.fleet.directory).alerts(*scenes)]

    def is_woken(self, cause, *scenes):
        assert self.alerts(*scenes) == [TROUBLES[cause]], cause
        self.troubles_seen.add(cause)


def sites_run(operator):
    assert operator.fleet.must("tidegate site list").count("joined") == len(STAYING) + 2
    state = "var/lib/tidegate/edge/tls"
    stolen = f"--tls-certificate {state}/site.crt --tls-key {state}/site.key --tls-authorities {state}/authority.crt"
    assert operator.fleet.type(f"tidegate acl list --core 10.0.0.1:9092 {stolen}", "plant-2")[0] != 0
    operator.look("journalctl -u tidegate-core", lambda log: "(it names 'plant-2')" in log, "core-1")
    doctor = "tidegate doctor edge --config /etc/tidegate/edge.toml"
    operator.look(doctor, lambda told: "MB received a day" in told and "a new SD card" in told, "plant-1")
    operator.has_traffic = True


def all_show_new_certificates(operator):
    for machine in ("core-1", "core-2", "core-3", "bridge-1", "bridge-2"):
        address = f"{MACHINES[machine]}:{9092 if 'core' in machine else 8883}"
        shown = f"openssl s_client -connect {address} -cert pki/admin.crt -key pki/admin.key 2>/dev/null"
        operator.look(f"{shown} | openssl x509 -checkend {350 * 86_400}", lambda told: "will not expire" in told)
    renewed = read_certificate(operator.fleet.directory / "plant-10/var/lib/tidegate/edge/tls/site.crt")
    assert renewed.ends > datetime.now(UTC) + timedelta(days=720)


def an_edge_has_a_backlog(operator):
    operator.read_all()
    operator.fleet.must("ip route add blackhole 10.0.2.2", "plant-10")


def the_edges_backup_grows_old(operator):
    operator.fleet.must("ip route del blackhole 10.0.2.2", "plant-10")
    traffic_rests(operator)


def traffic_rests(operator):
    operator.publish()
    operator.read_all()
    operator.has_traffic = False


def traffic_goes_on(operator):
    operator.has_traffic = True


def the_clusters_backup_grows_old(operator):
    operator.fleet.must("mosquitto_pub -h 10.0.1.3 -i late -q 1 -t late -m unsaved")
    operator.look(f"{KCAT} -t events", lambda read: "unsaved" in read)
    operator.look(
        "curl -s 127.0.0.1:9466/metrics", lambda told: not re.search(r"backlog_events\S* [1-9]", told), "plant-3"
    )


def only_what_no_backup_has_is_gone(operator):
    assert "unsaved" not in operator.read_all()


def mistakes_are_named(operator):
    """Most are made in a copy of the settings of plant-9, which goes on running."""
    fleet, home = operator.fleet, operator.fleet.directory
    right = tomllib.loads((home / "plant-9/etc/tidegate/edge.toml").read_text())
    right |= {"listen": "127.0.0.1:0", "metrics_listen": "127.0.0.1:0", "data_dir": home / "unused"}
    fleet.must("faketime -f -2d tidegate pki issue plant-9 --dir pki --role edge --days 1")
    fleet.must("ip addr add 10.0.1.101/16 dev net0", "plant-1")
    believed = home / "pki/site-authority.crt"
    cases = []
    with small_disk(home / "plant-9", 2**20) as small, small_disk(home / "core-1", 2**32) as frozen:
        fleet.must(f"mount -o remount,ro {frozen.path}")
        for mistake, wrong in {
            "a misspelt setting": {"uplnk": right["uplink"]},
            "a wrong port": {"uplink": "mqtts://10.0.2.2:8833"},
            "a name that resolves elsewhere": {"uplink": "mqtts://localhost:8883"},
            "an address of IPv6 that is not there": {"listen": "[fd00::9]:1883"},
            "plain text towards TLS": {"uplink": "mqtt://10.0.2.2:8883"},
            "TLS towards plain text": {"uplink": "mqtts://10.0.1.8:1883"},
            "a foreign authority": {"tls_authorities": Authority(home / "foreign").certificate},
            "an address that is not in the certificate": {
                "uplink": "mqtts://10.0.1.101:8883",
                "tls_authorities": believed,
            },
            "a certificate that has expired": {"tls_certificate": "pki/plant-9.crt", "tls_key": "pki/plant-9.key"},
            "an id that is not the certificate's": {"id": "plant-19"},
            "another edge's data": {"data_dir": home / "plant-8/var/lib/tidegate/edge"},
            "a disk that is nearly full": {"data_dir": small.path},
            "a read-only disk": {"data_dir": frozen.path},
        }.items():
            file = home / f"mistake-{len(cases)}.toml"
            file.write_text("".join(f'{name} = "{value}"\n' for name, value in (right | wrong).items()))
            cases.append((mistake, f"tidegate doctor edge --config {file}"))  # where TIDEGATE_TLS_* is the operator's
        fleet.must("chmod o= /etc/tidegate/tls/authority.crt", "core-2")
        cases += [
            ("a port in use", "env -u TIDEGATE_EDGE_CONFIG tidegate doctor edge --listen 10.0.0.1:9092", "core-1"),
            ("another node's data", "tidegate doctor core --node-id 5", "core-1"),
            ("a file that the service may not read", "tidegate doctor core", "core-2"),
            (
                "missing rights on the core",
                "tidegate doctor bridge --listen 127.0.0.1:0 $READER --tls-authorities pki/authority.crt",
            ),
            ("a client without TLS", "tidegate doctor --core 10.0.0.1:9092", "pump"),
            ("nobody reads of losses", "tidegate doctor --core $CORE", "", "warning"),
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
    fleet, pki = operator.fleet, operator.fleet.directory / "pki"

    def seen(site, holds=bool):
        return operator.scrape(lambda now: is_whole(now) and now("bridge_edge_online") and holds(now), [site])

    def install(site, **settings):
        fleet.must("tidegate edge install" + "".join(f" --set {name}={text}" for name, text in settings.items()), site)

    well = seen("plant-1")
    install("plant-1", default_stream="not-allowed")
    fleet.must("head -c 500000 /dev/urandom | mosquitto_pub -q 1 -t stuck -s", "plant-1")
    stuck = seen(
        "plant-1",
        lambda now: (
            now("bridge_edge_backlog_events") and now("bridge_edge_backlog_bytes") > well("bridge_edge_backlog_bytes")
        ),
    )
    operator.is_woken("a backlog does not drain", well, stuck.lasting(60, "bridge_edge_backlog_bytes"))

    fleet.must("""ssh plant-2 systemctl stop tidegate-edge; cp -a plant-2/{etc,var} pump
        sed -i s,/plant-2/,/pump/, pump/etc/tidegate/edge.toml pump/etc/systemd/system/*.service
        for m in plant-2 pump; do ssh $m systemctl start tidegate-edge; done""")
    operator.is_woken("two edges have one id", seen("plant-2", lambda now: now("bridge_edge_has_twin")).lasting(60))
    for machine, other in (("plant-2", "pump"), ("pump", "plant-2"), ("bridge-1", "pump")):
        operator.logs(machine, "another edge has this id", MACHINES[other])
    fleet.must("systemctl stop tidegate-edge", "pump")
    operator.doctor("a cloned card", "tidegate doctor edge", "plant-2")

    clock = JumpingClock(fleet.directory / "clock")
    clock.jump(3_600)
    fleet.drop_in("plant-4", "tidegate-edge", clock.env)
    fleet.must("systemctl restart tidegate-edge", "plant-4")
    off = seen("plant-4", lambda now: abs(now("bridge_edge_clock_offset_seconds")) > 3_000)
    operator.is_woken("an edge's clock is off", off.lasting(60))
    operator.doctor("a clock that is an hour off", "tidegate doctor edge", "plant-4", "warning")
    operator.logs("plant-4", "uplink.clock_off")

    install("plant-5", disk_write_budget_gb_day="0.000001", commit_interval_ms_max=0)
    fleet.must("mosquitto_pub -q 1 -t wear -m 1 --repeat 5", "plant-5")
    budget, written = "bridge_edge_disk_write_budget_bytes_per_day", "bridge_edge_disk_written_bytes_per_day"
    worn = seen("plant-5", lambda now: 0 < now(budget) < 2_000 < now(written))
    operator.is_woken("a card wears too fast", worn.lasting(370))

    well = seen("plant-6", lambda now: not now("bridge_edge_backlog_events"))
    install("plant-6", uplink="mqtt://10.0.2.2:8883", backlog_events_max=2, when_full="drop_oldest")
    fleet.must("mosquitto_pub -q 1 -t dropped -m 1 --repeat 10", "plant-6")
    operator.logs("plant-6", "it speaks TLS")
    install("plant-6", uplink="mqtts://10.0.2.2:8883", backlog_events_max=1_000)
    lost = seen("plant-6", lambda now: now("bridge_edge_lost_events_total") and not now("bridge_edge_backlog_events"))
    operator.is_woken("an edge has dropped events", well, lost.lasting(60))

    fleet.must("tidegate pki issue plant-7 --dir pki --role edge --days 20")
    install("plant-7", tls_certificate=pki / "plant-7.crt", tls_key=pki / "plant-7.key")
    ends_s = read_certificate(pki / "plant-7.crt").ends.timestamp()
    ending = seen("plant-7", lambda now: now("bridge_edge_certificate_expiry_timestamp_seconds") == ends_s)
    operator.is_woken("a certificate ends within a month", ending)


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
    operator.is_woken("a site is silent", well, silent.lasting(60))
    fleet.must("systemctl start tidegate-edge", "plant-3")

    kill = "kill -9 $(cat tidegate-core.pid); rm tidegate-core.pid"
    fleet.must(kill, "core-4")
    operator.publish()
    operator.look("tidegate quorum describe --core $CORE", lambda told: "10.0.0.4:9092  does not answer" in told)
    dead = seen(lacks_a_replica)
    operator.is_woken("a node is dead, so partitions lack a replica", well, dead.lasting(60))
    day = [well.lasting(10), silent.lasting(20), well.lasting(10), dead.lasting(1)]
    counters = {key: value for key, value in dead.values.items() if key[0].endswith("_total")}  # they never go back
    assert operator.alerts(*7 * [replace(scene, values=scene.values | counters) for scene in day]) == []

    fleet.must(kill, "core-2")
    operator.publish()
    alone = seen(lambda now: now("core_is_cut_off") and not now("core_is_controller") + now("core_hears_controller"))
    operator.is_woken("two nodes are dead", well, alone.lasting(60))
    operator.doctor("a core without a majority", "tidegate doctor --core $CORE")
    fleet.must("for n in 2 4; do ssh core-$n systemctl start tidegate-core & done; wait")
    operator.read_all()
    seen(is_whole)


def all_goes_wrong(operator):
    assert (operator.fleet.directory / "monitoring/alerts.yml").read_text() == RULES.read_text()
    operator.read_all()
    sites_get_into_trouble(operator)
    mistakes_are_named(operator)
    parts_die(operator)
    assert operator.troubles_seen == TROUBLES.keys()


def the_revoked_are_out(operator):
    fleet = operator.fleet
    operator.look("journalctl -u tidegate-bridge", lambda log: "is revoked (it names 'plant-2')" in log, "bridge-1")
    operator.look("cat var/lib/tidegate/edge/revoked.json", lambda names: "plant-1/boiler" in names, "plant-1")
    assert fleet.type(PUBLISH.format("boiler"), "boiler")[0] != 0
    for node in ("core-1", "core-2", "core-4"):
        operator.look("cat var/lib/tidegate/core/revoked.json", lambda names: "dashboards" in names, node)
    assert fleet.type(f"{KCAT.replace('admin', 'dashboards')} -m 2 -t plant-1")[0] != 0


def nothing_of_the_site_is_left(operator):
    for bridge in ("bridge-1", "bridge-2"):
        gone = 'tidegate_bridge_edge_removed{edge="plant-1"} 1'
        operator.look(f"curl -s {MACHINES[bridge]}:9102/metrics", lambda metrics, gone=gone: gone in metrics)
    operator.look(f"{KCAT} -t plant-1 && echo end", lambda read: read == "end\n")
    operator.look(f"{KCAT} -t events -f '%h,'", lambda read: "edge=plant-3," in read and "edge=plant-2," not in read)
    assert not (operator.fleet.directory / "pki/sites/plant-1").exists()
    assert operator.alerts(operator.scrape(is_whole, ["plant-1"]).lasting(60)) == []


BEFORE = {
    "edge backup": an_edge_has_a_backlog,
    "stop tidegate-edge": the_edges_backup_grows_old,
    "sudo tidegate cluster backup": traffic_goes_on,
    "$n tidegate cluster backup": traffic_rests,  # of two nodes, one has all that was acknowledged
    "$m systemctl stop": the_clusters_backup_grows_old,
    "cluster restore": traffic_goes_on,
}
"""What happens before the command that has these words; below, after a section."""
AFTER = {
    "Add many sites": sites_run,
    "Renewal": all_show_new_certificates,
    "Back up and restore": only_what_no_backup_has_is_gone,
    "When something is wrong": all_goes_wrong,
    "Revoke": the_revoked_are_out,
    "Remove": nothing_of_the_site_is_left,
}


@pytest.mark.slow
@pytest.mark.timeout(1_500)
def test_an_operator_sets_up_ten_sites_and_runs_them_by_the_page(tmp_path, capsys, record_property):
    for program in ("curl", "faketime", "kcat", "mosquitto_pub", "nsenter", "openssl", "promtool"):
        require_peer(program)
    assert AFTER.keys() <= SECTIONS.keys()
    assert all(PAGE.count(words) == 1 for words in BEFORE)
    with fleet_of(tmp_path, MACHINES) as fleet:
        operator = Operator(fleet)
        for machine in MACHINES:
            fleet.drop_in(machine, "tidegate-edge", EAGER)
        for title, section in SECTIONS.items():
            operator.follow(section)
            if title in AFTER:
                AFTER[title](operator)
        operator.read_all()

    add_s, join_s = (took_s for typed, took_s in operator.took_s.items() if re.search(r"add plant-1 |edge join", typed))
    record_property("new_site_s", round(add_s + join_s, 1))
    with capsys.disabled():
        print(f"\na new site took {add_s + join_s:.1f} s, from `site add` to its first event in the core")  # noqa: T201 # the figure
