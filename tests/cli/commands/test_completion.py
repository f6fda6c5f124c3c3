"""`tidegate completion`: a real shell completes with what it prints."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.commands.tidegate import tidegate
from tests.support.peers import require_peer

_ASK = """
source <(tidegate completion bash)
COMP_WORDS=("$@") COMP_CWORD=$(($# - 1))
_tidegate_completion tidegate "$2" "$1"
printf '%s\\n' "${COMPREPLY[@]}"
"""


def completed_by_bash(*words: str) -> list[str]:
    bash = shutil.which("bash")
    if bash is None:
        pytest.skip("no bash here")
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    result = subprocess.run(
        [bash, "--norc", "-c", _ASK, "bash", *words],
        capture_output=True,
        text=True,
        check=False,
        timeout=60,
        env=os.environ | {"PATH": path},
    )
    assert (result.returncode, result.stderr) == (0, "")
    return result.stdout.split()


def test_bash_completes_commands() -> None:
    assert completed_by_bash("tidegate", "ver") == ["verify", "version"]


def test_bash_completes_the_options_of_a_command() -> None:
    assert completed_by_bash("tidegate", "verify", "--led") == ["--ledger"]


@pytest.mark.slow
def test_bash_completes_the_options_of_a_part_though_no_other_command_loads_it() -> None:
    assert completed_by_bash("tidegate", "edge", "--ling") == ["--linger-ms"]
    assert completed_by_bash("tidegate", "config", "explain", "edge", "--data") == ["--data-dir"]


@pytest.mark.slow
def test_bash_completes_parts_and_choices() -> None:
    sinks = ["sink-postgres", "sink-parquet", "sink-mqtt"]
    assert completed_by_bash("tidegate", "config", "explain", "") == ["core", "bridge", "edge", "sim", *sinks, "alarms"]
    assert completed_by_bash("tidegate", "sink", "postgres", "--ta") == ["--table"]
    assert completed_by_bash("tidegate", "init", "br") == ["bridge"]


@pytest.mark.parametrize(("shell", "words"), [("zsh", "#compdef tidegate"), ("fish", "complete --command tidegate")])
def test_other_shells_get_their_own_script(shell: str, words: str) -> None:
    result = tidegate("completion", shell)
    assert (result.returncode, result.stderr) == (0, "")
    assert words in result.stdout


@pytest.mark.peer("zsh")
@pytest.mark.parametrize(("shell", "option"), [("zsh", "-n"), ("fish", "--no-execute")])
def test_the_script_is_one_that_its_shell_can_read(shell: str, option: str) -> None:
    program = require_peer(shell)
    script = tidegate("completion", shell).stdout
    result = subprocess.run([program, option], input=script, capture_output=True, text=True, check=False, timeout=30)
    assert (result.returncode, result.stderr) == (0, "")


def test_an_unknown_shell_is_a_usage_error_that_names_the_known_ones() -> None:
    result = tidegate("completion", "tcsh")
    assert result.returncode == 2
    assert "bash" in result.stderr
