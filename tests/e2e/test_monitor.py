"""The real monitor on a real cluster, as an operator sees it: an outage, a leader's death, the end of the core."""

import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.dev_environment import Dev
from tests.e2e.terminal import Terminal
from tests.support.machine_disk import is_machine_disk_nearly_full
from tests.support.waiting import wait_until
from tidegate_devtools.dev.data_dir import DataDir

pytestmark = [pytest.mark.slow, pytest.mark.peer("tmux")]

TIDEGATE = [sys.executable, "-m", "tidegate"]
ELECTION = r"\S+-\d+ +node \d"


def _all_is_well() -> str:
    """Return the pattern of a healthy gateway's screen, on which a full disk's warning replaces the usual line."""
    only_disk = r"|(?s:\A(?!.*has been offline).*its disk is \d+ % full)"
    return "All is well" + (only_disk if is_machine_disk_nearly_full() else "")


@pytest.mark.timeout(300)
def test_an_operator_watches_an_outage_and_a_leaders_death_and_sees_that_nothing_is_lost(tmp_path: Path) -> None:
    with Dev(tmp_path) as dev:
        (data_dir := DataDir(dev.data_dir)).path.mkdir()
        data_dir.prepare()
        data_dir.alarm_rules.write_text('status_after = "30s"\n')  # The usual rule's alarm would come and go.
        dev.start_and_wait()
        fields = dev.status()
        command = [*TIDEGATE, "tui", "--core", fields["kafka"]]
        with Terminal(command, tmp_path, dev.environment, columns=140) as terminal:
            terminal.wait_for("connected")
            terminal.wait_for_match(r"20 connected", "the devices are counted")
            terminal.wait_for_match(r"[3-5]\d/s", "events are seen to flow")
            terminal.wait_for_match(_all_is_well(), "all is well")

            with _acting(dev, "cut-uplink", "12") as cutting:
                terminal.wait_for_match(r"dev-edge has been offline since", "the edge is said to be offline")
                terminal.wait_for_match(r"holds about [\d,]+ events?", "what it buffers is estimated, and said to be")
                assert cutting.wait(90) == 0
            terminal.wait_for_match(_all_is_well(), "all is well again", 90)

            terminal.press("0")
            for site in ("dev-edge", "dev-edge-2"):  # the partitions are read in no particular order
                terminal.wait_for_match(rf"{site} +boiler-1 .*temperature +\d+(\.\d)? Cel", f"{site} has a boiler")
            terminal.press("g")  # the cursor has stayed on whichever sensor arrived first
            terminal.wait_for_match(r"[▸>] dev-edge +boiler-1 .*temperature", "the first sensor is selected")
            terminal.press("p")
            terminal.wait_for_match(r"1 dev-edge boiler-1 temperature +last \d", "its history is read and plotted")

            terminal.press("7")
            terminal.wait_for_match(r"dev-edge +events", "the edge's events are audited")
            terminal.wait_for_match("Every acknowledged event is accounted for", "it is compared")

            terminal.press("8")
            # A busy machine may have had elections of its own.
            screen = terminal.wait_for_match(f"No leader has changed|{ELECTION}", "elections are shown")
            before = re.findall(ELECTION, screen)
            with _acting(dev, "kill-leader") as killing:
                terminal.wait_for_match(r"(?i)down|unreachable", "a node is seen to be down")
                assert killing.wait(90) == 0
            wait_until(lambda: re.findall(ELECTION, terminal.screen()) not in ([], before), 60, "an election is listed")
            terminal.wait_for_match(r"events-\d +node \d", "it is one of the stream's")

            terminal.press("7")
            terminal.wait_for_match(r"(?i)every acknowledged event is accounted for", "nothing was lost", 90)
            terminal.press("q")
            assert terminal.exit_code() == 0


class _acting(subprocess.Popen[bytes]):  # noqa: N801  # used as a context
    """`tidegate dev ARGUMENTS` while something else is looked at."""

    def __init__(self, dev: Dev, *arguments: str) -> None:
        command = [*TIDEGATE, "dev", *arguments]
        with (dev.directory / f"{arguments[0]}.log").open("wb") as log:
            super().__init__(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=dev.environment)

    def __exit__(self, *error: object) -> None:
        if self.poll() is None:
            self.send_signal(signal.SIGINT)
        self.wait(30)
