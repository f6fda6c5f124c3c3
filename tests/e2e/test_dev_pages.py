"""Follows the pages of the pump station and of your own data, where their ports are free."""

import os
import re
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.e2e.terminal import Terminal
from tests.support.examples import EXAMPLES
from tests.support.markdown import manual, programs_of
from tests.support.netns import Network
from tests.support.peers import require_peer
from tests.support.processes import Process
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.peer("psql"), pytest.mark.timeout(600)]


class Terminals:
    """The terminals of a user, all in an empty home that only this user may enter."""

    def __init__(self, home, stack):
        self.home, self._stack = Path(home), stack
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self.environment = {"HOME": home, "XDG_STATE_HOME": home, "PATH": path}

    def start(self, command, until):
        """Type a command that keeps running, and wait until it prints these words."""
        log = self.home / f"{len(list(self.home.glob('*.log')))}.log"
        process = self._stack.enter_context(Process(["bash", "-c", f"cd; exec {command}"], log, self.environment))
        process.wait_for_log(until, 180)
        return process

    def run(self, command):
        options = {"env": os.environ | self.environment, "cwd": self.home, "text": True, "timeout": 100}
        return subprocess.check_output(["bash", "-ec", command], **options)

    def wait_for(self, command, quoted, shape=str.split):
        wait_until(lambda: shape(self.run(command)) == shape(quoted), 120, f"{command} prints\n{quoted}")


@pytest.fixture
def terminals():
    # The paths of pytest's folders can be too long for PostgreSQL's socket.
    with tempfile.TemporaryDirectory() as home, Network(0) as network, network.inside(), ExitStack() as stack:
        Path(home, "examples").symlink_to(EXAMPLES)
        yield Terminals(home, stack)


def without_times(output):
    return re.sub(r"\d{4}-\d\d-\d\d( [\d:]+)?", "", output).split()


def test_the_pump_station_leads_to_values_an_alarm_a_setpoint_a_report_and_plots(terminals, tmp_path):
    require_peer("tmux")
    page = manual("start/pump-station")
    start, simulate, current, alarms, setpoint, report = programs_of(page, "sh")
    started, values, alarm, delivered, days = programs_of(page, "text")
    gateway, station = terminals.start(start, "Ctrl+C stops"), terminals.start(simulate, started)

    def without_totals(output):
        return re.sub(r"(volume|level) +\| +[\d.]+|-+\+.*", "", output).split()

    terminals.wait_for(current, values, without_totals)
    terminals.wait_for(alarms, alarm, without_times)
    gateway.wait_for_log("ALARM: pump runs dry", 60)
    assert "Your rules have 1 open alarm." in terminals.run("tidegate status")
    assert terminals.run(setpoint) == delivered
    station.wait_for_log(re.findall("`(The setpoint.*?)`", page)[0], 60)
    running = values.replace(" 0.00", " 30.00").replace("STOP", "RUN")
    terminals.wait_for(current, running, without_totals)
    terminals.wait_for(report, days, lambda output: without_times("\n".join(output.splitlines()[:8])))
    assert "Nothing needs attention" in terminals.run("tidegate status")
    with Terminal([sys.executable, "-m", "tidegate", "tui"], tmp_path, os.environ | terminals.environment) as monitor:
        monitor.wait_for("connected")
        monitor.press("0")
        monitor.wait_for("volume")
    assert gateway.terminate(60) == 0


def test_your_own_data_reaches_sql_and_a_changed_mapping_can_be_applied_to_it(terminals):
    require_peer("mosquitto_pub")
    page = manual("start/your-own-data")
    for file in programs_of(page, "toml"):
        (terminals.home / file.split()[1]).write_text(file)
    (start, publish, query), (rows,) = programs_of(page, "sh"), programs_of(page, "text")
    gateway = terminals.start(start, "Ctrl+C stops")
    terminals.run(publish)
    terminals.wait_for(query, rows)
    gateway.wait_for_log("ALARM: tank is low at farm", 120)
    assert "FILLING" in terminals.run(re.findall("`(tidegate mapping try.*?)`", page)[0])
    terminals.run("tidegate mapping set others/+ --time taken")
    assert (gateway.terminate(60), "remap" in gateway.output()) == (0, False)

    terminals.run("sed -i 's/unit = \"%\"/&, scale = 2/' mappings.toml")
    output = terminals.start(start, "Ctrl+C stops").output()
    assert "`tidegate mapping remove`: 'others/+'" in output
    terminals.run(re.findall("run: (.* remap .*)", output)[0])
    terminals.wait_for(query, rows.replace("12.5", "25"))
