"""Tests the texts of `tidegate dev`: the welcome, and the conclusions of its fault demonstrations."""

import json
import shlex
from dataclasses import replace
from pathlib import Path

import pytest

from tidegate_admin.trust.contexts.running_dev import default_data_dir
from tidegate_devtools.dev.data_dir import DataDir, EdgeLog, Stored
from tidegate_devtools.dev.faults import proof
from tidegate_devtools.dev.options import USUAL
from tidegate_devtools.dev.placement import Placement
from tidegate_devtools.dev.plan import Plan
from tidegate_devtools.dev.sites import usual_sites
from tidegate_devtools.dev.verifying_consumer import VerifyingConsumer
from tidegate_devtools.dev.welcome import WIDTH, Welcome


@pytest.fixture
def welcome(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Welcome:
    program = tmp_path / "bin" / "tidegate"
    program.parent.mkdir()
    program.touch(mode=0o755)
    monkeypatch.setenv("PATH", str(program.parent))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_STATE_HOME", raising=False)
    own = Placement.own(USUAL)
    return Welcome(
        plan=Plan(
            ports=USUAL, placement=own, data_dir=DataDir(default_data_dir()), sites=usual_sites(USUAL, own.names)
        ),
        devices=20,
        rate_hz=2.0,
        seconds=3.21,
        resumed_events=0,
        alarm_rules=default_data_dir() / "alarms.toml",
    )


def test_the_welcome_names_the_monitors_key_if_the_monitor_opens(welcome: Welcome) -> None:
    assert "Ctrl+C" in welcome.text().plain
    assert "Ctrl+C" not in (text := replace(welcome, opens_monitor=True).text().plain)
    assert "The key q" in text


def test_the_welcome_fits_a_terminal_that_nobody_made_wider(welcome: Welcome) -> None:
    text = welcome.text().plain
    assert [line for line in text.splitlines() if len(line) > WIDTH and "python" not in line] == []
    assert len(text.splitlines()) <= 31
    assert "up in 3.2 s" in text
    assert "20 devices, 40 events/s" in text
    assert "~/.local/state/tidegate/dev" in text
    assert "~/.local/state/tidegate/dev/alarms.toml" in text
    assert "  tidegate dev kill-leader" in text


def test_what_is_pasted_begins_at_the_lines_edge(welcome: Welcome) -> None:
    lines = welcome.text().plain.splitlines()
    for start in ("kcat -b 127.0.0.1:19092 ", "mosquitto_pub -p 11883 ", "import asyncio;", "asyncio.run(main())"):
        assert any(line.startswith(start) for line in lines), start


def test_commands_name_a_data_directory_that_is_not_the_usual_one(welcome: Welcome) -> None:
    plan = replace(welcome.plan, data_dir=DataDir(Path("/tmp/with a space")))
    elsewhere = replace(welcome, plan=plan, devices=0, resumed_events=12_345)
    (line,) = (line for line in elsewhere.text().plain.splitlines() if "kill-leader" in line)
    assert shlex.split(line)[:5] == ["tidegate", "dev", "kill-leader", "--data-dir", "/tmp/with a space"]
    assert "no devices: publish yourself" in elsewhere.text().plain
    assert "resumed, 12,345 events so far" in elsewhere.text().plain


def test_where_the_command_is_not_on_the_path_its_file_is_named(
    welcome: Welcome, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", "/nonexistent")
    monkeypatch.setattr("sys.executable", "/opt/my venv/bin/python")
    (line,) = (line for line in welcome.text().plain.splitlines() if "kill-leader" in line)
    assert shlex.split(line)[0] == "/opt/my venv/bin/tidegate"


def test_the_endpoints_as_json(welcome: Welcome) -> None:
    fields = json.loads(welcome.to_json())
    assert fields["kafka"] == "127.0.0.1:19092,127.0.0.1:19093,127.0.0.1:19094"
    assert fields["mqtt"] == "mqtt://127.0.0.1:11883"
    assert fields["uplink"] == "mqtt://127.0.0.1:11884"
    assert fields["ready_after_s"] == 3.21


def witness(*sequences: int) -> VerifyingConsumer:
    """Ten events were stored before; these were read since."""
    witness = VerifyingConsumer(EdgeLog(Path("nowhere.db")), Stored(last_sequence=10))
    for sequence in sequences:
        witness.check.take("a", sequence)
    return witness


def test_a_proof_holds_where_everything_was_read_once_and_in_order() -> None:
    assert proof(witness(11, 12, 13), 13) == (
        True,
        "All 3 events that dev-edge acknowledged meanwhile were read once and in order: none lost.",
    )


@pytest.mark.parametrize(
    ("read", "word"), [((11, 13), "1 lost"), ((11, 12, 13, 13), "1 duplicated"), ((11, 13, 12), "1 read out of order")]
)
def test_one_fault_breaks_a_proof(read: tuple[int, ...], word: str) -> None:
    holds, words = proof(witness(*read), 13)
    assert not holds
    assert words == f"Of 3 events that dev-edge acknowledged meanwhile: {word}."


def test_where_nothing_was_published_nothing_is_claimed() -> None:
    holds, words = proof(witness(), 10)
    assert holds
    assert "no events to check" in words
