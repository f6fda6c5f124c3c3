"""`tidegate dev` as a person sees it: in a terminal, with keys and Ctrl+C."""

import re
import sys
from pathlib import Path

import pytest

from tests.e2e.dev_environment import Dev
from tests.e2e.terminal import Terminal
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.peer("tmux")]

TIDEGATE = [sys.executable, "-m", "tidegate"]


@pytest.mark.long
def test_a_person_sees_the_welcome_a_line_that_moves_and_faults_as_pictures(tmp_path: Path) -> None:
    with Dev(tmp_path) as dev, Terminal([*TIDEGATE, "dev"], tmp_path, dev.environment, rows=45) as terminal:
        screen = terminal.wait_for("Ctrl+C stops everything")
        assert re.search(r"Tidegate runs here +up in \d", screen)
        terminal.wait_for_match(r" \d waiting", "only the events that are on their way wait")
        terminal.wait_for_match(r"[3-5]\d/s core", "events flow to the core")
        assert "\x1b[" in terminal.screen(colours=True)

        other = tmp_path / "other"
        other.mkdir()
        with Terminal([*TIDEGATE, "dev", "cut-uplink", "5"], other, dev.environment) as cutting:
            cutting.wait_for("━━ ✂ ━━")
            wait_until(lambda: "█" in cutting.screen(), 30, "the bar grows")
            terminal.wait_for("✂")
            cutting.wait_for_match("(?s)✓.*none lost", "it is proved")
            assert cutting.exit_code() == 0

        terminal.press("C-c")
        terminal.wait_for("everything is stopped")
        assert terminal.exit_code() == 0
        assert dev.command("status").returncode == 3


def test_no_color_is_heard(tmp_path: Path) -> None:
    with Dev(tmp_path) as dev:
        environment = dev.environment | {"NO_COLOR": "1"}
        with Terminal([*TIDEGATE, "dev", "--no-devices"], tmp_path, environment, rows=45) as terminal:
            terminal.wait_for("Ctrl+C stops everything")
            colours = re.findall(r"\x1b\[[\d;]*3[0-7][\d;]*m", terminal.screen(colours=True))
            assert colours == []
            terminal.press("C-c")
            assert terminal.exit_code() == 0


def test_the_monitor_opens_on_it_and_all_ends_when_it_is_left(tmp_path: Path) -> None:
    with Dev(tmp_path) as dev:
        command = [*TIDEGATE, "dev", "--tui"]
        with Terminal(command, tmp_path, dev.environment, columns=110) as terminal:
            terminal.wait_for("connected")
            terminal.wait_for_match(r"[3-5]\d/s", "events are seen to flow")
            terminal.press("q")
            assert terminal.exit_code() == 0
            terminal.wait_for("everything is stopped")
        assert dev.command("status").returncode == 3


def test_the_monitor_without_a_terminal_is_refused_in_words(tmp_path: Path) -> None:
    with Dev(tmp_path) as dev:
        result = dev.command("--tui")
        assert result.returncode == 2
        assert "--tui needs a terminal" in result.stderr
        assert dev.pids() == []
