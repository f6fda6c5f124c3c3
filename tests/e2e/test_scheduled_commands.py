"""Follows the page on scheduled commands. systemd checks the units, and the test runs their command itself."""

import os
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.support.machines import is_quoted, steps_of
from tests.support.markdown import manual, programs_of
from tests.support.peers import require_peer
from tests.support.processes import Process
from tests.support.server import PATIENCE_S, Machine
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.peer("systemd-analyze"), pytest.mark.timeout(900)]

PAGE = manual("sites/scheduled-commands")
SCRIPT = programs_of(PAGE, "sh")[0]
PATH = SCRIPT.splitlines()[1].removeprefix("# ")


def zone_where_it_is(hour):
    """Return a time zone in which it is now this many hours after the midnight with which the day began in UTC."""
    behind_min = int(time.time() % 86_400 / 60 - 60 * hour)
    return "AAA{}{}:{:02}".format("-" if behind_min < 0 else "+", *divmod(abs(behind_min), 60))


def save(file, text):
    file.write_text(text)
    file.chmod(0o755)
    return file


def test_the_timer_and_cron_run_the_script_at_the_same_time_of_day(tmp_path):
    analyze, script = require_peer("systemd-analyze"), save(tmp_path / "script", SCRIPT)
    units = {Path(text.split()[1]).name: text for text in programs_of(PAGE, "ini")}
    for name, text in units.items():
        (tmp_path / name).write_text(text.replace(PATH, str(script)))
    done = subprocess.run([analyze, "verify", *(tmp_path / name for name in units)], capture_output=True, check=False)
    assert (done.returncode, b"flush-valves" in done.stderr) == (0, False), done.stderr
    assert programs_of(PAGE, "sh")[1].split()[-1] in units
    calendar = re.search("OnCalendar=(.*)", PAGE)[1]
    times = subprocess.check_output([analyze, "calendar", "--base-time=2027-01-05 07:00", calendar], text=True)
    assert "Next elapse: Wed 2027-01-06 06:00:00" in times
    assert programs_of(PAGE, "text")[0].splitlines()[1].split() == ["0", "6", "*", "*", "*", "root", PATH]


def test_a_site_that_was_offline_gets_only_todays_command_and_gets_it_once(tmp_path):
    def start(day, text=SCRIPT):
        """A timer gives its service no home and no terminal."""
        path = f"{Path(sys.executable).parent}:{os.defpath}"
        variables = [f"PATH={path}", f"TZ={day}", f"TIDEGATE_ROOT={server.root}"]
        (log := tmp_path / "script.log").unlink(missing_ok=True)
        return Process(["env", "-i", *variables, str(save(tmp_path / "script", text))], log)

    def finish(script):
        with script:
            assert script.wait(PATIENCE_S) == 0
            return script.output().splitlines()[0]

    def systemctl(machine, *words):
        subprocess.run([machine.systemctl, *words], env=os.environ | machine.env, check=True)

    def wait_for_list(quoted):
        def printed():
            return server.must("command", "list").stdout

        wait_until(printed, PATIENCE_S, str(quoted), every_s=1, holds=lambda text: is_quoted(quoted, text))

    yesterday, today, tomorrow = map(zone_where_it_is, (-0.5, 12, 24.5))  # no midnight passes during the test
    by_hand, listed = (next(steps_of(block)).quoted for block in programs_of(PAGE, "console"))
    with Machine(tmp_path / "server") as server, Machine(tmp_path / "plant-7") as plant:
        server.must(*server.server_install())
        plant.must(*plant.edge_join(server.token("plant-7", "--host", "127.0.0.1")), "--set=allow_anonymous=true")
        systemctl(plant, "stop", "tidegate-edge")

        stale = finish(start(yesterday, SCRIPT.replace("2h", "1s")))
        wait_for_list([f"...{stale} ... expired..."])
        systemctl(server, "stop", "tidegate-core")
        waiting = start(today)
        systemctl(server, "start", "tidegate-core")
        fresh = finish(waiting)
        assert re.sub(r"\d", "0", fresh) == re.sub(r"\d", "0", *by_hand)
        finish(start(today))

        systemctl(plant, "start", "tidegate-edge")
        topic, port = "tidegate/commands/valve-3/", str(plant.ports["devices"])
        valve = [require_peer("mosquitto_sub"), "-h", "127.0.0.1", "-p", port, "-i", "valve-3", "-q", "1", "-v"]
        with Process([*valve, "-t", f"{topic}+"], tmp_path / "valve.log") as device:
            device.wait_for_log(fresh, PATIENCE_S)
            rows = zip(listed, (stale, fresh), strict=True)
            wait_for_list([re.sub(r"flush-\S+", name, line) for line, name in rows])
            finish(start(today))
            last = finish(start(tomorrow))  # commands keep their order, so a duplicate would come before this one
            device.wait_for_log(last, PATIENCE_S)
            assert device.output() == f"{topic}{fresh} flush\n{topic}{last} flush\n"
