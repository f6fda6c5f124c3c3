"""Follows the cold chain's page as a user other than root, and tries its reports on a whole month."""

import csv
import os
import re
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import psutil
import pytest

from tests.support.examples import EXAMPLES, example
from tests.support.markdown import manual, programs_of
from tests.support.netns import Network
from tests.support.peers import require_peer
from tests.support.processes import Process
from tests.support.waiting import wait_until
from tidegate_devtools.local.processes import identify

pytestmark = [pytest.mark.slow, pytest.mark.peer("psql")]

PAGE = manual("start/cold-chain")
# Unlike a real other user, this one can read the checkout wherever it is.
SHELL = ["unshare", "--map-user=65534", "--map-group=65534", "bash", "-ec"]

# Berlin's October 2025 has 745 hours. The readings go on for a day before and after it.
OCTOBER = """
    CREATE TEMPORARY TABLE readings_fields (LIKE public.readings_fields);
    CREATE TEMPORARY TABLE readings_gaps (LIKE public.readings_gaps);
    INSERT INTO readings_fields (edge, device, topic, field, plain_field, source, event_time, value, quality)
    SELECT site, device, topic, field, plain_field, source, time, -18, 'good'
    FROM readings_series, unnest('{shop-7, shop-8}'::text[]) AS site,
        generate_series(timestamptz '2025-09-30 00:00Z', '2025-11-02 00:00Z', '30 minutes') AS time;
    CREATE TEMPORARY TABLE readings_complete AS
    SELECT 'shop-7' AS edge, timestamptz '2025-10-31 23:00Z' AS complete_up_to;
"""
FREEZERS = [f"freezer-{number} freezers/{number}" for number in (1, 2, 3)]


@pytest.fixture(scope="module")
def shell():
    """Start the cold chain where its ports are free, and yield a function that types a command beside it."""

    def run(command, *arguments):
        options = {"env": os.environ | environment, "cwd": home, "text": True, "timeout": 100}
        return subprocess.run([*inside, command, *arguments], stdout=subprocess.PIPE, check=False, **options)

    require_peer("psql")
    # The paths of pytest's folders can be too long for PostgreSQL's socket.
    with tempfile.TemporaryDirectory() as home, Network(0) as network:
        Path(home, "examples").symlink_to(EXAMPLES)
        environment = {
            "HOME": home,
            "XDG_STATE_HOME": home,
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        }
        inside = [*network.wrapper(0), *SHELL]
        start = f"cd; exec env --default-signal=INT {programs_of(PAGE, 'sh')[0]}"
        with Process([*inside, start], Path(home, "run.log"), environment) as script:
            try:
                wait_until(lambda: "Ctrl+C" in script.output() or not script.running(), 120, "the script prints")
                assert programs_of(PAGE, "text")[0] in script.output()
                programs = psutil.Process(script.pid).children(recursive=True)
                yield run
            finally:
                script.send_signal(signal.SIGINT)
                code = script.wait(120)
            assert code == 0
            wait_until(lambda: not any(identify(one.pid) for one in programs), 20, "the script's programs are gone")


def shape_of(output):
    """Return the words of an output, without what depends on the time and on chance."""
    output = re.sub(r"up to .*|nothing is confirmed yet|CES?T|days?|peak", "", output)
    return re.findall(r"[a-zA-Z_]+(?:[/-]\d)?|(?<=s: )\d$", output, re.MULTILINE)


def report(shell, file, change="", month="2025-10"):
    """Run a report in a session in which temporary tables with October's rows hide the sink's tables."""
    variables = f"-v site=shop-7 -v zone=Europe/Berlin -v month={month}"
    return shell(f'psql -Xq --csv -h ~/cold-chain sensors {variables} -c "$0" -f "$1"', OCTOBER + change, file)


def test_the_page_leads_to_rows_an_alarm_and_a_report(shell):
    start, current, alarms, *reports = programs_of(PAGE, "sh")
    wait_until(lambda: "It goes to" in shell(alarms).stdout, 120, "an alarm is listed with its recipients")
    for command, quoted in zip((current, alarms, *reports), programs_of(PAGE, "text")[1:], strict=True):
        done = shell(command)
        assert (done.returncode, shape_of(done.stdout)) == (0, shape_of(quoted))

    def are_warm():
        return [float(celsius) > -15 for celsius in re.findall(r" (-[\d.]+) ", shell(current).stdout)]

    wait_until(lambda: are_warm() == [False, False, True], 60, "only freezer 3 is warm in the database")
    assert shell("tidegate alarms list --core 127.0.0.1:29092").stdout.startswith("ALARM: freezer too warm")
    assert "already running" in shell(f"exec 2>&1; {start}").stdout


def test_the_export_has_exactly_the_local_month_and_both_hours_of_the_clock_change(shell):
    rows = list(csv.DictReader(report(shell, example("cold-chain/month-as-csv.sql")).stdout.splitlines()))
    times = [row["local_time"] for row in rows if row["sensor"] == FREEZERS[0]]
    assert (len(rows), len(set(times))) == (3 * 2 * 745, 2 * 745)
    assert (times[0], times[-1]) == ("2025-10-01 00:00:00+02:00", "2025-10-31 23:30:00+01:00")


@pytest.mark.parametrize("name", ["month-as-csv.sql", "month-is-complete.sql"])
def test_a_wrong_month_is_an_error(shell, name):
    done = report(shell, example(f"cold-chain/{name}"), month="2025-13")
    assert (done.returncode, done.stdout) == (3, "")


@pytest.mark.parametrize(
    ("change", "failed"),
    [
        ("", []),
        ("UPDATE readings_complete SET complete_up_to = '2025-10-31 22:59Z'", ["site has delivered"]),
        ("UPDATE readings_complete SET edge = 'shop-8'", ["site has delivered"]),
        ("INSERT INTO readings_gaps (edge, to_time) VALUES ('shop-7', '2025-10-02')", ["nothing was lost"]),
        ("INSERT INTO readings_gaps DEFAULT VALUES", ["nothing was lost"]),
        ("INSERT INTO readings_gaps (edge, to_time) VALUES ('shop-7', '2025-09-02'), ('shop-8', NULL)", []),
        ("INSERT INTO readings_gaps (edge, from_time) VALUES ('shop-7', '2025-11-02')", []),
        ("DELETE FROM readings_fields WHERE edge = 'shop-7' AND topic = 'freezers/1'", FREEZERS[:1]),
        ("DELETE FROM readings_fields WHERE event_time < '2025-10-02'", FREEZERS),
        ("DELETE FROM readings_fields WHERE event_time > '2025-10-30'", FREEZERS),
        ("UPDATE readings_fields SET quality = 'bad' WHERE event_time = '2025-10-15 12:00Z'", FREEZERS),
        ("CREATE TEMPORARY TABLE readings_series (LIKE readings_series)", ["site has sensors"]),
    ],
)
def test_a_month_is_complete_only_if_nothing_is_missing(shell, change, failed):
    *checks, verdict = csv.DictReader(
        report(shell, example("cold-chain/month-is-complete.sql"), change).stdout.splitlines()
    )
    assert [check["subject"] for check in checks if check["ok"] != "yes"] == failed
    assert (verdict["subject"], verdict["ok"]) == ("month is complete", "NO" if failed else "yes")
