"""Runs the README and the tutorial exactly as they are printed, in a network namespace where their ports are free."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

from tests.support.markdown import programs_of
from tests.support.netns import Network
from tests.support.peers import require_peer
from tests.support.processes import Process, accepts_connections, wait_until

ROOT = Path(__file__).parents[2]
TEXT = (ROOT / "README.md").read_text(encoding="utf-8")
PAYLOAD = '{"temperature": 71.3}'


def wait_printed(process, expected):
    wait_until(lambda: not process.running() or expected in process.output(), 60, f"{expected} is printed")
    assert expected in process.output()


def test_what_is_pasted_shows_the_event_to_tail_kcat_and_a_consumer(tmp_path):
    require_peer("mosquitto_pub")
    require_peer("kcat")
    (block,), (program,), (kcat,) = programs_of(TEXT, "bash"), programs_of(TEXT), re.findall("`(kcat .*)`", TEXT)
    script = f"trap 'kill -9 $(jobs -p)' EXIT\n{block}\nwait"
    environment = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "TMPDIR": str(tmp_path)}
    with (
        Network(0) as network,
        network.inside(),
        Process(["bash", "-c", script], tmp_path / "shell.log", environment) as shell,
    ):
        try:
            wait_until(lambda: accepts_connections(9092), 60, "the core listens")
            with Process([sys.executable, "-c", program], tmp_path / "consumer.log") as consumer:
                wait_printed(shell, f"sensors/boiler {PAYLOAD}")
                wait_printed(consumer, f"sensors/boiler {PAYLOAD}")
                assert "oslo-3" in consumer.output()
            printed = subprocess.check_output(["bash", "-c", kcat], text=True, timeout=60)
        finally:
            shell.terminate()
    assert re.search(r"edge=oslo-3,topic=sensors/boiler,sequence=1,received=\d+ " + re.escape(PAYLOAD), printed)


def test_the_tutorial_plots_readings_that_were_taken_during_an_outage(tmp_path):
    page = (ROOT / "docs" / "tutorial" / "first-reading.md").read_text(encoding="utf-8")
    start, *steps = programs_of(page, "sh")
    for name, program in zip(re.findall(r"Save this program as `(.*?)`", page), programs_of(page), strict=True):
        (tmp_path / name).write_text(program)
    environment = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "XDG_STATE_HOME": str(tmp_path)}
    with (
        Network(0) as network,
        network.inside(),
        Process(shlex.split(start), tmp_path / "dev.log", environment) as dev,
    ):
        wait_printed(dev, "mosquitto_pub")
        first, outage, plot = (
            subprocess.check_output(
                ["bash", "-ec", step], text=True, timeout=100, cwd=tmp_path, env=os.environ | environment
            )
            for step in steps
        )
        dev.terminate()
    assert first.count("thermometer office/temperature") == outage.count("the edge has stored") == 3
    assert [plot] == programs_of(page, "text")


def test_the_commands_for_make_are_targets_of_the_makefile():
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    targets = set(re.findall(r"(?: {4}|`)make ([\w-]+)", TEXT + (ROOT / "docs" / "contributing.md").read_text()))
    assert {"demo", "test", "check", "bench"} <= targets
    assert all(re.search(rf"^{target}:", makefile, re.MULTILINE) for target in targets)
