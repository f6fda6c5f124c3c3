"""Types sections of the manual on a cluster that is built by hand, and checks the names that the pages use."""

import json
import re
import shlex
import sqlite3
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.machines import INSTALLED, Machines, Step
from tests.support.markdown import manual, programs_of, prose_of, section_of
from tests.support.peers import require_peer
from tidegate_edge.event_log.storage.schema import PAGE_BYTES

ROOT = Path(__file__).parents[2]
PAGES = (
    "install/software",
    "install/apt-repository",
    "install/pip",
    "install/container-trial",
    "install/sizing",
    "install/server-disk",
    "install/by-hand",
    "install/by-hand-logins",
    "install/own-ca",
    "install/own-broker",
    "data/streams",
    "sites/disconnects",
    "operate/servers",
    "operate/restart-servers",
    "operate/replace-disk",
    "operate/remove-servers",
    "operate/move-partitions",
    "operate/by-hand-changes",
    "operate/upgrade",
    "operate/downgrade",
    "operate/security",
    "operate/open-cluster",
    "operate/theft",
    "operate/monitor",
    "operate/monitor-sensors",
    "operate/monitor-alarms",
    "operate/monitor-sites",
    "operate/monitor-integrity",
    "operate/remote-edges",
    "reference/monitor",
    "operate/alerts",
    "operate/prometheus",
    "operate/disk-space",
    "operate/troubleshooting",
    "operate/service-problems",
    "operate/missing-values",
    "operate/missing-events",
    "operate/connection-problems",
    "operate/uplink-problems",
    "operate/node-problems",
    "operate/disk-damage",
    "operate/rolled-back-node",
    "reference/alert-list",
    "reference/capacity",
    "reference/images",
    "reference/services",
    "reference/threat-model",
)
TEXT = "\n".join(map(manual, PAGES))
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
SET_UP = (Path(__file__).parent / "pages/plain-cluster.md").read_text(encoding="utf-8")
FIRST_SECTION = manual("install/by-hand", "Start the components")
TYPED = (
    FIRST_SECTION,
    section_of(SET_UP, "Check the cluster"),
    manual("data/streams"),
    section_of(SET_UP, "Publish to the new stream"),
    manual("operate/by-hand-changes", "Change the cluster's nodes"),
    manual("operate/by-hand-changes", "Remove an edge") + section_of(SET_UP, "Read the tombstone"),
    section_of(SET_UP, "Stop the edge") + manual("operate/alerts", "With cron"),
    section_of(SET_UP, "Make a backlog") + manual("operate/uplink-problems", "Events don't arrive in the core"),
    section_of(SET_UP, "Overflow the backlog") + manual("operate/missing-events", "Events are missing"),
)
PEERS = ("mosquitto_pub", "kcat", "curl", "sqlite3")


@pytest.fixture
def machines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machines]:
    """The page shows only the first node's settings, so this writes those of the others."""
    for program in PEERS:
        require_peer(program)
    first = programs_of(FIRST_SECTION, "toml")[0]
    with Machines(tmp_path_factory.mktemp("machines")) as machines:
        for node in (2, 3, 4):
            own = first.replace("node_id = 1", f"node_id = {node}").replace('"10.0.0.1:', f'"10.0.0.{node}:')
            machines.write(f"core-{node}", "/etc/tidegate/core.toml", own)
        yield machines


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_what_the_sections_show_is_what_happens(machines: Machines) -> None:
    for section in TYPED:
        machines.follow(section)
    assert_loss_records_add_up_to_what_verify_misses(machines)
    assert_event_takes_the_documented_disk_space(machines)
    for part, machine in (("edge", "plant-7"), ("bridge", "core-1"), ("core node", "core-2")):
        assert_takes_the_documented_memory(machines, part, machine)


def assert_loss_records_add_up_to_what_verify_misses(machines: Machines) -> None:
    verify = "tidegate verify --core 10.0.0.1:9092 --ledger /tmp/ledger.jsonl --json 2>/dev/null || true"
    missed = json.loads(machines.run(Step("", verify, ())))["lost"]
    assert missed > 0
    kcat = "kcat -b 10.0.0.1:9092 -C -t tidegate.losses -e -q"
    losses = [json.loads(line) for line in machines.run(Step("", kcat, ())).splitlines()]
    assert sum(loss["count"] for loss in losses) == missed
    page = machines.run(Step("", "curl -s http://10.0.1.7:9101/metrics", ()))
    (lost,) = re.findall(r'^tidegate_edge_lost_events_total\{reason="backlog_full"\} (\S+)$', page, re.MULTILINE)
    assert float(lost) == missed


def backlog(path: Path, extra_bytes: int) -> tuple[int, int, int]:
    """Of an edge's backlog: bytes in use, events, and the bytes of these with so much more for each."""
    with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True, isolation_level=None)) as log:
        log.execute("BEGIN")
        pages, free = (int(log.execute(f"PRAGMA {name}").fetchone()[0]) for name in ("page_count", "freelist_count"))
        each = f"length(payload) + length(topic) + length(device) + {extra_bytes}"
        count, size_bytes = log.execute(f"SELECT count(*), coalesce(sum({each}), 0) FROM all_events").fetchone()
        is_backlog = "last_sequence >= (SELECT first_sequence FROM streams WHERE name = 'events')"
        (kept_bytes,) = log.execute(f"SELECT total(length(run)) FROM runs_1 WHERE NOT {is_backlog}").fetchone()
        (all_bytes,) = log.execute("SELECT max(1, total(length(run))) FROM runs_1").fetchone()
    return round((pages - free) * PAGE_BYTES * (1 - kept_bytes / all_bytes)), int(count), int(size_bytes)


def assert_event_takes_the_documented_disk_space(machines: Machines) -> None:
    (extra,) = re.findall(r"payload \+ topic \+ client id \+ (\d+) bytes", TEXT)
    log = machines.home("plant-7") / "var/lib/tidegate/edge/event-log.db"
    machines.run(Step("core-1", "systemctl stop tidegate-bridge", ()))
    empty_bytes, _, _ = backlog(log, 0)
    fleet = "tidegate sim --target mqtt://10.0.1.7:1883 --devices 10 --rate 150 --seconds 2 --name size"
    machines.run(Step("", fleet, ()))
    full_bytes, count, expected_bytes = backlog(log, int(extra))
    assert count >= 2_000
    assert 0.4 < (full_bytes - empty_bytes) / expected_bytes < 1.33  # a busy edge packs its events more tightly
    machines.run(Step("core-1", "tidegate bridge install", ()))


def assert_takes_the_documented_memory(machines: Machines, part: str, machine: str) -> None:
    (said,) = re.findall(rf"^\| {part} \| (\d+) MB \|", TEXT, re.MULTILINE)
    process = machines.service(machine, f"tidegate-{part.split(maxsplit=1)[0]}")
    (found,) = re.findall(r"^VmRSS:\s+(\d+) kB", Path(f"/proc/{process.pid}/status").read_text(), re.MULTILINE)
    assert int(said) / 2 < int(found) / 1000 < int(said) * 1.6


# What is not typed.


def test_the_page_lists_every_alert_with_its_severity() -> None:
    rules = (ROOT / "docs/prometheus/alerts.yml").read_text(encoding="utf-8")
    alerts = re.findall(r"- alert: (\w+).*?severity: (\w+)", rules, re.DOTALL)
    rows = re.findall(r"^\| (Tidegate\w+) \| (\w+) \| .{40,} \|$", manual("reference/alert-list"), re.MULTILINE)
    assert alerts
    assert sorted(rows) == sorted(alerts)


def test_prometheus_accepts_the_lines_for_alertmanager(tmp_path: Path) -> None:
    shipped = ROOT / "docs/prometheus"
    appended = programs_of(manual("operate/prometheus", "Install the rules"), "yaml")[0]
    (tmp_path / "alerts.yml").symlink_to(shipped / "alerts.yml")
    (tmp_path / "prometheus.yml").write_text((shipped / "prometheus.yml").read_text(encoding="utf-8") + appended)
    subprocess.run([require_peer("promtool"), "check", "config", "prometheus.yml"], cwd=tmp_path, check=True)


def test_the_extras_are_those_of_the_project() -> None:
    cells = re.findall(r"^\| (`.*?) \|", manual("install/pip", "Extras"), re.MULTILINE)
    assert set(re.findall(r"[\w-]+", " ".join(cells))) == set(PROJECT["optional-dependencies"]) - {"dev"}


def test_commands_that_are_not_run_here_install_what_there_is() -> None:
    of_containers = ("install/container-trial", "reference/images")  # these commands install nothing
    text = "\n".join(manual(page) for page in PAGES if page not in of_containers)
    commands = [line for program in programs_of(text, "sh") for line in program.replace("\\\n", "").splitlines()]
    for command in commands:
        words = shlex.split(command.removeprefix("sudo "), comments=True)
        assert words[0] in {
            "apt",
            "python3",
            "python3.15",
            "micromamba",
            "/opt/tidegate/bin/pip",
            "ln",
            "install",
            "systemctl",
            "tidegate",
            "echo",
            "git",
            "make",
            "gpg",
            "rm",
            "sed",
            "journalctl",
        }, command
        for word in words:
            assert not word.startswith("packaging/") or (ROOT / word).exists(), word
            assert not word.startswith("/opt/tidegate/bin/tidegate") or word == INSTALLED
            for extra in re.findall(r"^\.\[(\w+)\]$", word):
                assert extra in PROJECT["optional-dependencies"]
    assert commands


def test_settings_metrics_and_tables_that_are_named_are_there() -> None:
    known = (ROOT / "docs" / "reference" / "metrics.md").read_text(encoding="utf-8")
    known += (ROOT / "docs/prometheus/prometheus.yml").read_text(encoding="utf-8")
    known += "".join(path.read_text(encoding="utf-8") for path in ROOT.glob("*/tidegate*/**/*.py"))
    known += " ".join(path.stem for path in (*ROOT.glob("tests/**/test_*.py"), *ROOT.glob("packaging/*.py")))
    schema = [Path(sys.executable).with_name("tidegate"), "sink", "postgres", "schema", "--table", "readings"]
    known += " " + subprocess.check_output(list(map(str, schema)), text=True)  # the sink derives its tables' names
    named = {
        name
        for code in re.findall(r"`([^`]+)`", prose_of(TEXT))
        for name in re.findall(r"\b[a-z]+(?:_[a-z0-9]+)+\b", code)
    }
    assert len(named) > 20
    assert named - set(re.findall(r"\w+", known)) == set()
