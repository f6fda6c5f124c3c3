"""docs/sites.md is typed, from nothing, while the sites take events; none is lost, doubled or out of order."""

import re
import shlex
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from tests.support.fleet import fleet_of
from tests.support.machines import is_quoted, steps_of
from tests.support.markdown import programs_of
from tests.support.peers import require_peer
from tidegate_wire.tls import read_certificate

PAGE = (Path(__file__).parents[2] / "docs" / "sites.md").read_text(encoding="utf-8")
MACHINES = {
    f"{kind}-{number}": f"10.0.{network}.{number}"
    for network, (kind, count) in enumerate({"core": 4, "plant": 10, "bridge": 2}.items())
    for number in range(1, count + 1)
} | {"boiler": "10.0.3.1", "pump": "10.0.3.2"}
STAYING = [f"plant-{number}" for number in range(3, 11)]
PATIENCE_S = 180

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
        self.took_s = {}
        self._copied = {}
        """What was printed, by how the page shortens it."""

    def follow(self, section):
        for block in programs_of(section, "console"):
            for step in steps_of(block):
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
    assert not (operator.fleet.directory / "pki/sites/plant-1").exists()


AFTER = {
    "Add a site": sites_run,
    "Renewal": all_show_new_certificates,
    "Revoke": the_revoked_are_out,
    "Remove": nothing_of_the_site_is_left,
}


@pytest.mark.slow
@pytest.mark.timeout(1_500)
def test_an_operator_sets_up_ten_sites_and_runs_them_by_the_page(tmp_path, capsys, record_property):
    for program in ("curl", "faketime", "kcat", "mosquitto_pub", "nsenter", "openssl"):
        require_peer(program)
    sections = dict(section.split("\n", 1) for section in PAGE.split("\n## "))
    assert AFTER.keys() <= sections.keys()
    with fleet_of(tmp_path, MACHINES) as fleet:
        operator = Operator(fleet)
        for title, section in sections.items():
            operator.follow(section)
            if title in AFTER:
                AFTER[title](operator)
        last = {f"{site} {operator.rounds - 1}" for site in STAYING}
        read = operator.look(f"{KCAT} -t events -f '%k %s\\n'", lambda read: last <= set(read.splitlines()))
    for site in STAYING:
        assert re.findall(rf"(?m)^{site} (\d+)$", read) == [str(number) for number in range(operator.rounds)]

    add_s, join_s = (took_s for typed, took_s in operator.took_s.items() if re.search(r"add plant-1 |edge join", typed))
    record_property("new_site_s", round(add_s + join_s, 1))
    with capsys.disabled():
        print(f"\na new site took {add_s + join_s:.1f} s, from `site add` to its first event in the core")  # noqa: T201 # the figure
