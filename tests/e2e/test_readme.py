"""Runs the tutorial exactly as it is printed, in a network namespace where its ports are free."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

from tests.support.examples import EXAMPLES
from tests.support.markdown import manual, programs_of
from tests.support.netns import Network
from tests.support.peers import require_peer
from tests.support.processes import Process, wait_until

ROOT = Path(__file__).parents[2]
TEXT = (ROOT / "README.md").read_text(encoding="utf-8")


def wait_printed(process, expected):
    wait_until(lambda: not process.running() or expected in process.output(), 60, f"{expected} is printed")
    assert expected in process.output()


def test_the_tutorial_plots_readings_that_were_taken_during_an_outage(tmp_path):
    page = manual("start/tutorial")
    (kcat,) = re.findall("`(kcat .*)`", page)
    require_peer("kcat")
    start, *steps = programs_of(page, "sh")
    (tmp_path / "examples").symlink_to(EXAMPLES)
    environment = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "XDG_STATE_HOME": str(tmp_path)}
    with (
        Network(0) as network,
        network.inside(),
        Process(shlex.split(start), tmp_path / "dev.log", environment) as dev,
    ):
        wait_printed(dev, "mosquitto_pub")
        first, outage, plot, records = (
            subprocess.check_output(
                ["bash", "-ec", step], text=True, timeout=100, cwd=tmp_path, env=os.environ | environment
            )
            for step in (*steps, kcat)
        )
        dev.terminate()
    assert first.count("thermometer office/temperature") == outage.count("the edge has stored") == 3
    assert "the uplink is back: 3 events wait" in outage
    assert [plot] == programs_of(page, "text")
    assert re.search(r'edge=dev-edge,topic=office/temperature,sequence=1,received=\d+.* {"celsius": 18.0}', records)


def test_the_commands_for_make_are_targets_of_the_makefile():
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    targets = set(re.findall(r"(?: {4}|`)make ([\w-]+)", TEXT + manual("development/contributing")))
    assert {"demo", "test", "check", "bench"} <= targets
    assert all(re.search(rf"^{target}:", makefile, re.MULTILINE) for target in targets)
