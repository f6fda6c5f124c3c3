"""The operator's pages: what they tell people to type is typed, in this order, and prints what they say."""

from __future__ import annotations

import json
import re
import shlex
import sqlite3
import tomllib
from collections.abc import Iterator
from contextlib import closing
from itertools import chain
from pathlib import Path

import pytest

from tests.support.machines import INSTALLED, Machines, Step, steps_of
from tests.support.markdown import Block, blocks_of, headings_of, programs_of, prose_of
from tests.support.peers import require_peer
from tidegate_edge.event_log.schema import PAGE_BYTES

ROOT = Path(__file__).parents[2]
PAGES = {
    name: next(chain(ROOT.glob(f"docs/*/{name}.md"), ROOT.glob(f"tests/e2e/pages/{name}.md"))).read_text(
        encoding="utf-8"
    )
    for name in (
        "sizing",
        "install",
        "plain-cluster",
        "streams-and-groups",
        "removal",
        "add-node",
        "cluster",
        "move-partitions",
        "restart-node",
        "replace-disk",
        "voters",
        "replace-node",
        "remove-node",
        "grow-cluster",
        "diverged-records",
        "core-failures",
        "upgrade",
        "edge-disk",
        "alerts",
    )
}
TEXT = "\n".join(PAGES.values())
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
ALERTS = re.findall(r"- alert: (\w+)", (ROOT / "docs" / "prometheus" / "alerts.yml").read_text(encoding="utf-8"))

SECTIONS = re.split(r"^(?=#{2,3} |# [A-Z])", TEXT, flags=re.MULTILINE)
NEEDS_TLS = "## A gateway that was set up by hand"
"""test_server_install.py types this section, on a gateway that has a CA."""
TYPED = [
    section
    for section in SECTIONS
    if any(block.language == "console" for block in blocks_of(section)) and not section.startswith(NEEDS_TLS)
]
OF_MOSQUITTO = {"max_packet_size", "max_queued_messages"}

PEERS = ("mosquitto_pub", "kcat", "curl", "sqlite3")

_FILE = re.compile(r"# (?P<machine>[\w-]+): (?P<path>[\w/.-]+)(?P<appended>, appended)?\n")


def title_of(section: str) -> str:
    return headings_of(section)[0]


@pytest.fixture(scope="module")
def machines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machines]:
    """The page's, as the sections before have left them."""
    for program in PEERS:
        require_peer(program)
    with Machines(tmp_path_factory.mktemp("machines")) as machines:
        yield machines


def write_file(machines: Machines, block: Block) -> None:
    """A file that the page shows; of the first of three core nodes also what it says of the others."""
    file = _FILE.match(block.text)
    assert file is not None, block.text
    machines.write(file["machine"], file["path"], block.text, appended=file["appended"] is not None)
    if (file["machine"], file["path"]) == ("core-1", "/etc/tidegate/core.toml"):
        for number in ("2", "3"):
            own = re.sub(r"^node_id = 1$", f"node_id = {number}", block.text, flags=re.MULTILINE)
            own = re.sub(r'^(\w*listen = "10\.0\.0\.)1', rf"\g<1>{number}", own, flags=re.MULTILINE)
            machines.write(f"core-{number}", file["path"], own)


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("section", TYPED, ids=title_of)
def test_what_a_section_shows_is_what_happens(machines: Machines, section: str) -> None:
    for block in blocks_of(section):
        if block.language == "toml":
            write_file(machines, block)
        elif block.language == "console":
            for step in steps_of(block.text):
                machines.run(step)


@pytest.mark.slow
def test_the_loss_records_add_up_to_what_verify_misses(machines: Machines) -> None:
    """After the sections above: an edge has dropped events."""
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
    """Of an edge's log: bytes in use, events, and the bytes of these with so much more for each."""
    with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True, isolation_level=None)) as log:
        log.execute("BEGIN")
        pages, free = (int(log.execute(f"PRAGMA {name}").fetchone()[0]) for name in ("page_count", "freelist_count"))
        each = f"length(payload) + length(topic) + length(device) + {extra_bytes}"
        count, size_bytes = log.execute(f"SELECT count(*), coalesce(sum({each}), 0) FROM all_events").fetchone()
    return (pages - free) * PAGE_BYTES, int(count), int(size_bytes)


@pytest.mark.slow
def test_an_event_takes_as_much_of_the_edges_disk_as_the_page_says(machines: Machines) -> None:
    (extra,) = re.findall(r"payload \+ topic \+ client id \+ (\d+) bytes", TEXT)
    log = machines.home("plant-7") / "var/lib/tidegate/edge/event-log.db"
    machines.run(Step("core-1", "systemctl stop tidegate-bridge", ()))
    empty_bytes, _, _ = backlog(log, 0)
    fleet = "tidegate sim --target mqtt://10.0.1.7:1883 --devices 10 --rate 150 --seconds 2 --name size"
    machines.run(Step("", fleet, ()))
    full_bytes, count, expected_bytes = backlog(log, int(extra))
    assert count >= 2_000
    assert 0.4 < (full_bytes - empty_bytes) / expected_bytes < 1.33  # a busy edge packs its events more tightly
    machines.run(Step("core-1", "systemctl start tidegate-bridge", ()))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("part", "machine"), [("edge", "plant-7"), ("bridge", "core-2"), ("core node", "core-3")], ids=lambda value: value
)
def test_a_part_takes_about_as_much_memory_as_the_page_says(machines: Machines, part: str, machine: str) -> None:
    (said,) = re.findall(rf"^\| {part} \| (\d+) MB \|", TEXT, re.MULTILINE)
    process = machines.service(machine, f"tidegate-{part.split(maxsplit=1)[0]}")
    (found,) = re.findall(r"^VmRSS:\s+(\d+) kB", Path(f"/proc/{process.pid}/status").read_text(), re.MULTILINE)
    assert int(said) / 2 < int(found) / 1000 < int(said) * 1.6


# What is not typed.


def test_every_alert_has_a_section_and_no_section_is_of_none() -> None:
    alerts_page = PAGES["alerts"]
    assert headings_of(alerts_page)[1:] == ALERTS
    for section in re.split(r"^## ", alerts_page, flags=re.MULTILINE)[1:]:
        assert len(section.split("\n", 1)[1].split()) >= 10, f"it says nothing: {section}"


def test_the_severity_of_an_alert_is_the_one_in_the_rules() -> None:
    rules = (ROOT / "docs" / "prometheus" / "alerts.yml").read_text(encoding="utf-8")
    for alert in ALERTS:
        rule = rules[rules.index(f"- alert: {alert}\n") :]
        (section,) = re.findall(rf"^## {alert}\n\n(.*?)(?=\n#|\Z)", TEXT, re.MULTILINE | re.DOTALL)
        is_critical = re.search(r"severity: (\w+)", rule)[1] == "critical"  # type: ignore[index]  # each has one
        assert section.startswith("Critical: ") == is_critical, alert


def test_the_extras_are_those_of_the_project_with_what_they_bring() -> None:
    rows = dict(re.findall(r"^\| `([\w-]+)` \| .*? \|(.*)\|$", TEXT[TEXT.index("| extra |") :], re.MULTILINE))
    extras = {name: words for name, words in PROJECT["optional-dependencies"].items() if name not in {"dev", "all"}}
    for name, requirements in extras.items():
        plain = {re.split(r"[>=<\[]", one)[0] for one in requirements if not one.startswith("tidegate[")}
        nested = {name for one in requirements for name in re.findall(r"tidegate\[(.*)\]", one)}
        named = set(re.findall(r"[\w-]+", rows[name])) - {"and"}
        assert named == plain | {each for one in nested for each in one.split(",")}, name
    assert set(rows) & (set(extras) | {"all"}) == set(extras) | {"all"}


def test_commands_that_are_not_run_here_install_what_there_is() -> None:
    commands = [line for program in programs_of(TEXT, "sh") for line in program.replace("\\\n", "").splitlines()]
    for command in commands:
        words = shlex.split(command.removeprefix("sudo "))
        assert words[0] in {
            "apt",
            "python3",
            "/opt/tidegate/bin/pip",
            "ln",
            "install",
            "systemctl",
            "tidegate",
            "echo",
            "make",
            "gpg",
            "rm",
        }, command
        for word in words:
            assert not word.startswith("packaging/") or (ROOT / word).exists(), word
            assert not word.startswith("/opt/tidegate/bin/tidegate") or word == INSTALLED
            for extra in re.findall(r"^\.\[(\w+)\]$", word):
                assert extra in PROJECT["optional-dependencies"]
    assert commands


def test_settings_metrics_and_tables_that_are_named_are_there() -> None:
    known = (ROOT / "docs" / "reference" / "metrics.md").read_text(encoding="utf-8")
    known += "".join(path.read_text(encoding="utf-8") for path in ROOT.glob("*/tidegate*/**/*.py"))
    known += " ".join(path.stem for path in ROOT.glob("tests/**/test_*.py"))
    named = {
        name
        for code in re.findall(r"`([^`]+)`", prose_of(TEXT))
        for name in re.findall(r"\b[a-z]+(?:_[a-z0-9]+)+\b", code)
    }
    assert len(named) > 20
    assert named - set(re.findall(r"\w+", known)) <= OF_MOSQUITTO
