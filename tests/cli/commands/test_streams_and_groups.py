"""`tidegate stream`, `group` and `status` on the built-in core."""

import os
import pty
import subprocess
import sys
import time

import pytest

from tests.cli.commands.stream_checks import Operator, check_groups, check_streams, check_unread_events
from tests.cli.commands.tidegate import in_process
from tests.support.machine_disk import is_machine_disk_nearly_full
from tidegate_wire.uplink.bridge_report import BridgeReport
from tidegate_wire.uplink.status_report import StatusReport

pytestmark = pytest.mark.slow


def test_streams_are_created_changed_and_deleted(core):
    check_streams(core.address)


def test_a_lower_retention_names_the_unread_events(core):
    check_unread_events(core.address)


def test_groups_are_described_reset_and_deleted(core):
    check_groups(core.address)


@pytest.mark.parametrize("core", ["own"], indirect=True)  # without other tests' sites
@pytest.mark.parametrize(("answer", "code"), [(b"\n", 2), (b"y\n", 0)])
def test_a_terminal_is_asked_before_a_stream_is_deleted(core, answer, code):
    stream = core.new_stream()
    core.produce(stream, 7)
    keyboard, terminal = pty.openpty()
    os.write(keyboard, answer)
    command = [sys.executable, "-m", "tidegate", "stream", "delete", stream, "--core", core.address]
    done = subprocess.run(command, stdin=terminal, capture_output=True, text=True, timeout=60, check=False)
    os.close(keyboard)
    os.close(terminal)
    assert f"holds 7 events.\nNo site reports that it writes to {stream}." in done.stderr
    assert f"as now.\nDelete {stream} on {core.address}? [y/N]" in done.stderr
    assert done.returncode == code
    assert (stream in Operator(core.address).run("stream list").stdout) == bool(code)


@pytest.mark.parametrize(
    "words",
    [
        ["stream", "create", "a/b"],
        ["stream", "describe", "\udcff"],
        ["stream", "alter", "events"],
        ["stream", "move", "events", "0:1"],
        ["group", "describe", ""],
        ["group", "delete", "x" * 40_000],
        ["group", "reset", "g", "--to", "soon"],
    ],
)
def test_bad_input_is_refused_in_words(core, words):
    result = in_process(*words, "--core", core.address)
    assert (result.exit_code, result.stderr[:7]) == (2, "error: ")


def test_status_fits_one_screen_and_names_what_needs_attention(core):
    operator = Operator(core.address)
    producer, now_ms = core.producer(), int(time.time() * 1000)
    operator.run("stream create tidegate.bridges --set cleanup.policy=compact")
    bridge = BridgeReport(bridge="b", online=True, time_ms=now_ms, interval_ms=3_600_000, through_broker=True)
    producer.produce("tidegate.bridges", key="b", value=bridge.encode())
    assert producer.flush(20) == 0
    tolerated = {"disk"} if is_machine_disk_nearly_full() else set()
    if tolerated:
        assert {one["kind"] for one in operator.json("status")["attention"]} <= tolerated
    else:
        assert operator.run("status --check").stdout.endswith("Nothing needs attention.\n")
    operator.run("stream create tidegate.edges --set cleanup.policy=compact")
    for number in range(500):
        name = f"plant-{number}"
        report = StatusReport(
            edge=name, online=number >= 30, session="s", time_ms=now_ms, backlog_events=number, interval_ms=3_600_000
        )
        producer.produce("tidegate.edges", key=name, value=report.encode())
    producer.produce("tidegate.edges", key="foreign", value=b"not a report")
    producer.produce("tidegate.edges", key="plant-499", value=None)
    assert producer.flush(20) == 0
    stream = core.new_stream()
    core.produce(stream, 40)
    for number in range(5):
        operator.run(f"group reset idle-{number}\x1b[2J --stream {stream} --to {number} --yes")

    screen = operator.run("status --check", 3).stdout
    assert f"469 of 499 online, backlog {sum(range(499)):,} events" in screen
    assert "5, lag 160 events" in screen
    assert (len(screen.splitlines()) <= 24, "\x1b" in screen, "status --all" in screen) == (True, False, True)
    assert operator.run("status --all").stdout.count("has been offline") == 30
    fields = operator.json("status")
    problems = [one for one in fields["attention"] if one["kind"] not in tolerated]
    assert (len(fields["sites"]), fields["groups"][0]["lag"], len(problems)) == (499, 40, 35)
