"""Runs the tutorial exactly as it is printed, in a network namespace where its ports are free."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.examples import EXAMPLES
from tests.support.markdown import manual, programs_of
from tests.support.netns import Network
from tests.support.peers import require_peer
from tests.support.processes import Process
from tests.support.waiting import wait_until
from tidegate_devtools.dev.data_dir import DataDir, EdgeLog

ROOT = Path(__file__).parents[2]
TEXT = (ROOT / "README.md").read_text(encoding="utf-8")


@pytest.mark.timeout(300)
def test_the_tutorial_plots_readings_that_were_taken_during_an_outage_whatever_ran_before(tmp_path):
    page = manual("start/tutorial")
    (kcat,) = re.findall("`(kcat .*)`", page)
    require_peer("kcat")
    start, *steps = programs_of(page, "sh")
    (tmp_path / "examples").symlink_to(EXAMPLES)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = {"PATH": path, "HOME": str(tmp_path), "XDG_STATE_HOME": str(tmp_path)}
    edge_log = EdgeLog(DataDir(tmp_path / "tidegate-tutorial").edge_log)

    def run(step):
        command = ["bash", "-ec", step]
        return subprocess.check_output(command, text=True, timeout=100, cwd=tmp_path, env=os.environ | environment)

    with Network(0) as network, network.inside():
        with Process(["tidegate", "dev"], tmp_path / "try-it.log", environment) as earlier:
            earlier.wait_for_log("mosquitto_pub", 60)
            run("tidegate tail events --from earliest --count 3")
            assert "another tidegate dev is running, which `tidegate dev stop` stops" in run(f"exec 2>&1; ! {start}")
            run("tidegate dev stop")
        with Process(["bash", "-c", f"exec {start.strip()} --yes"], tmp_path / "dev.log", environment) as dev:
            dev.wait_for_log("mosquitto_pub", 60)
            first = run(steps[0])
            # A consumer can read an event before its ack reaches the edge, which would count it in the backlog.
            wait_until(lambda: edge_log.read().committed == 3, 60, "the edge has the acks of the first readings")
            outage, plot, records = map(run, (*steps[1:], kcat))
            assert f"add --data-dir {tmp_path / 'tidegate-tutorial'}" in run("! tidegate dev status 2>&1")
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
