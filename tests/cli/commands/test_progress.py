"""Progress of long work: a bar on a terminal, lines elsewhere, and nothing about work that is quick."""

import io
import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.cli.commands.tidegate import tidegate, without_progress
from tests.sdk.streams import Core
from tidegate_cli.commands import terminal as progress


def test_elsewhere_a_line_comes_every_few_seconds(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = [100.0]
    monkeypatch.setattr(time, "monotonic", lambda: now_s[0])
    errors = io.StringIO()
    monkeypatch.setattr(sys, "stderr", errors)
    with progress.progress_shown("events") as show:
        show("reading events", 10, 200)
        now_s[0] += 1.9
        show("reading events", 20, 200)
        now_s[0] += 0.2
        show("reading events", 50, 200)
        now_s[0] += 2.0
        show("reading x.jsonl", 1_000, None)
    assert errors.getvalue().splitlines() == [
        "reading events: 50 of 200 events (25 %)",
        "reading x.jsonl: 1,000 events",
    ]


def ledger_of(core: Core, directory: Path, count: int) -> list[str]:
    """A stream of `count` events, and the arguments that verify it."""
    stream = core.new_stream(partitions=1)
    core.produce(stream, count, partitions=1)
    ledger = directory / "ledger.jsonl"
    ledger.write_text("")
    return ["verify", "--core", core.address, "--stream", stream, "--ledger", str(ledger)]


def test_quick_work_says_nothing_of_its_progress(monkeypatch, capsys) -> None:
    monkeypatch.setattr(progress, "PLAIN_INTERVAL_S", 3600)
    with progress.progress_shown("events") as show:
        show("reading", 1, 2)
    assert capsys.readouterr() == ("", "")


@pytest.mark.slow
def test_data_goes_to_stdout_and_nothing_but_progress_to_stderr(core: Core, tmp_path: Path) -> None:
    result = tidegate(*ledger_of(core, tmp_path, 100), "--json")
    assert (result.returncode, without_progress(result.stderr)) == (0, "")
    assert json.loads(result.stdout)["not_in_ledger"] == 100


@pytest.mark.slow
def test_on_a_terminal_there_is_a_bar_and_stdout_has_data_alone(core: Core, tmp_path: Path) -> None:
    main, terminal = os.openpty()
    environment = os.environ | {"TERM": "xterm", "COLUMNS": "120"}
    command = [sys.executable, "-m", "tidegate", *ledger_of(core, tmp_path, 3_000), "--json"]
    shown = b""
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=terminal, env=environment) as process:
        os.close(terminal)
        while True:
            try:
                data = os.read(main, 65_536)
            except OSError:  # the other end is closed
                break
            shown += data
        assert process.stdout is not None
        answer = json.loads(process.stdout.read())
        assert process.wait(30) == 0
    os.close(main)
    assert answer["not_in_ledger"] == 3_000
    assert b"3,000 of 3,000 events" in shown
