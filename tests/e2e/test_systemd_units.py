"""Tests that systemd accepts the units in packaging/systemd/, and that the components work within their
restrictions.
"""

import mmap
import re
import shlex
import shutil
import subprocess
import sys
import tomllib
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.machines import INSTALLED, UNITS, unit_setting
from tests.support.peers import require_peer
from tests.support.ports import free_port
from tests.support.processes import TidegatePart
from tests.support.waiting import wait_until
from tidegate_core.settings import CoreSettings
from tidegate_runtime.signals import REPORT_S, STOP_DEADLINE_S

PARTS = ("bridge", "core", "edge")
ALL = (*PARTS, "sink-mqtt", "sink-parquet", "sink-postgres", "alarms")
TIDEGATE = (sys.executable, "-m", "tidegate")
EXPOSURE_MAX = 2.0
"""By systemd's own marks, of 10; what is left is that a part talks over the network and reads its settings."""

SOCKETS = {"AF_INET", "AF_INET6", "AF_UNIX", "AF_NETLINK"}


def text_of(part: str) -> str:
    return (UNITS / f"tidegate-{part}.service").read_text(encoding="utf-8")


def printed_by(*command: str) -> str:
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False, timeout=60)
    assert done.returncode == 0, done.stdout
    return done.stdout


def test_there_is_a_unit_for_each_part() -> None:
    others = {"tidegate-join.service", "tidegate-backup.service", "tidegate-backup.timer"}
    others |= {"tidegate-backup-changes.service", "tidegate-backup-changes.timer"}
    others |= {"tidegate-upgrade.service", "tidegate-upgrade.path"}
    assert {path.name for path in UNITS.iterdir()} == {f"tidegate-{part}.service" for part in ALL} | others


@pytest.mark.parametrize("part", ALL)
def test_systemd_takes_a_unit_without_a_word_and_finds_it_hardened(part: str, tmp_path: Path) -> None:
    analyze = require_peer("systemd-analyze")
    unit = tmp_path / f"tidegate-{part}.service"
    unit.write_text(text_of(part).replace(INSTALLED, str(shutil.which("true"))), encoding="utf-8")
    assert printed_by(analyze, "verify", "--man=no", str(unit)) == ""
    judged = printed_by(analyze, "security", "--offline=true", "--no-pager", str(unit))
    (exposure,) = re.findall(r"Overall exposure level for \S+ (\d+\.\d)", judged)
    assert float(exposure) <= EXPOSURE_MAX


@pytest.mark.parametrize("part", ALL)
def test_a_unit_starts_its_part_with_the_file_that_init_writes_and_keeps_its_data_where_that_says(part: str) -> None:
    words = shlex.split(unit_setting(f"tidegate-{part}", "ExecStart"))
    assert words == [INSTALLED, *part.split("-"), "--config", f"/etc/tidegate/{part}.toml"]
    written = tomllib.loads(printed_by(*TIDEGATE, "init", part, "--output", "-"))
    state = f"/var/lib/{unit_setting(f'tidegate-{part}', 'StateDirectory')}"
    assert written.get("data_dir", state) == state


def test_a_core_node_has_time_to_hand_over_before_it_is_killed() -> None:
    hand_over_s = CoreSettings.model_fields["shutdown_timeout_s"].default
    assert int(unit_setting("tidegate-core", "TimeoutStopSec")) >= 2 * hand_over_s


@pytest.mark.parametrize("part", ["core", "bridge", "edge", "alarms", "sink-postgres", "sink-parquet", "sink-mqtt"])
def test_a_service_reports_a_stop_that_hangs_before_it_is_killed(part: str) -> None:
    assert int(unit_setting(f"tidegate-{part}", "TimeoutStopSec")) > STOP_DEADLINE_S + REPORT_S + 1


def test_the_units_are_hardened_alike() -> None:
    endings = {
        text_of(part)[text_of(part).index("\nDynamicUser=") :].replace(f"tidegate/{part}", "tidegate/PART")
        for part in ALL
        if part not in ("edge", "bridge")
    }
    (common,) = (set(ending.splitlines()) for ending in endings)
    for part in ("edge", "bridge"):
        own = set(
            text_of(part).replace(f"tidegate/{part}", "tidegate/PART").partition("\nDynamicUser=")[2].splitlines()
        )
        differences = {line for line in common ^ own if "=" in line and not line.startswith(("#", "DynamicUser"))}
        assert differences == {"ProtectClock=yes", "SystemCallFilter=adjtimex clock_adjtime clock_adjtime64"}


@pytest.mark.parametrize("part", ALL)
def test_a_unit_waits_for_the_disk_on_which_systemd_keeps_its_data(part: str) -> None:
    state = unit_setting(f"tidegate-{part}", "StateDirectory")
    assert unit_setting(f"tidegate-{part}", "RequiresMountsFor") == f"/var/lib/private/{state}"


def allowed_calls(analyze: str, *names: str) -> set[str]:
    """The system calls with these names, and those in systemd's groups with these names."""
    calls: set[str] = set()
    for name in map(str.strip, names):
        if name.startswith("@"):
            calls |= allowed_calls(analyze, *printed_by(analyze, "syscall-filter", "--no-pager", name).splitlines()[1:])
        elif name and not name.startswith("#"):
            calls.add(name)
    return calls


@pytest.mark.slow
def test_no_part_does_what_its_unit_forbids(tmp_path: Path) -> None:
    strace, analyze = require_peer("strace"), require_peer("systemd-analyze")
    ports = {part: free_port() for part in PARTS}
    listen = {part: ["--listen", f"127.0.0.1:{port}"] for part, port in ports.items()}
    metrics = ["--metrics-listen", "127.0.0.1:0"]
    arguments = {
        "core": [*listen["core"], "--data-dir", str(tmp_path / "core"), "--node-id", "1"],
        "bridge": [*listen["bridge"], "--core", f"localhost:{ports['core']}"],
        "edge": [*listen["edge"], "--uplink", f"mqtt://localhost:{ports['bridge']}", "--id", "e"],
    }
    arguments["edge"] += ["--data-dir", str(tmp_path / "edge")]
    with ExitStack() as stack:
        parts = {}
        for part in ("core", "bridge", "edge"):
            # -D: the part is our child, and strace its grandchild, so that signals reach the part.
            tracer = [strace, "-D", "-f", "-q", "-o", str(tmp_path / f"{part}.trace")]
            parts[part] = stack.enter_context(
                TidegatePart([part, *arguments[part], *metrics], tmp_path, wrapper=tracer)
            )
            parts[part].wait_ready(60)
        publish_and_read(tmp_path, ports)
        for part in ("edge", "bridge", "core"):
            assert parts[part].terminate() == 0, parts[part].output()

    for part in PARTS:
        unit = (UNITS / f"tidegate-{part}.service").read_text(encoding="utf-8")
        allowed = allowed_calls(analyze, *" ".join(re.findall(r"(?m)^SystemCallFilter=(.*)$", unit)).split())
        trace = tmp_path / f"{part}.trace"
        wait_until(lambda trace=trace: "+++ exited with 0 +++" in trace.read_text(), 20, "strace has written all")  # type: ignore[misc]  # the default argument binds the loop's value
        text = trace.read_text(encoding="utf-8", errors="replace")
        calls = set(re.findall(r"^\d+ +([a-z_0-9]+)\(", text, re.MULTILINE))
        assert {"fdatasync", "accept4"} & calls, f"{part}: it has not been traced"
        assert calls <= allowed, part
        assert set(re.findall(r"\bsocket(?:pair)?\((AF_\w+)", text)) <= SOCKETS, part
        # Importing ctypes asks libffi for one executable page for callbacks, and goes on if that is refused.
        executable = re.findall(r"(?m)^\d+ +(mmap\(.*PROT_WRITE\|PROT_EXEC|mprotect\(.*PROT_EXEC)", text)
        assert executable in ([], [f"mmap(NULL, {mmap.PAGESIZE}, PROT_READ|PROT_WRITE|PROT_EXEC"]), part


def publish_and_read(directory: Path, ports: dict[str, int]) -> None:
    """Events go all the way, so that every part does its work."""
    ledger = str(directory / "ledger.jsonl")
    fleet = ["--devices", "2", "--rate", "20", "--seconds", "2", "--ledger", ledger]
    printed_by(*TIDEGATE, "sim", "--target", f"mqtt://127.0.0.1:{ports['edge']}", *fleet)
    verify = (*TIDEGATE, "verify", "--core", f"127.0.0.1:{ports['core']}", "--ledger", ledger)
    wait_until(lambda: subprocess.run(verify, capture_output=True, check=False).returncode == 0, 30, "all is read")
