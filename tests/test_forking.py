"""A forked `tidegate` process can be used like one that was started anew."""

import os
import signal
import subprocess
from pathlib import Path

import psutil
import pytest

from tests.support.forking.client import COMMAND, MODULE
from tests.support.processes import TidegatePart
from tests.support.waiting import wait_until


def core(folder):
    return ["core", "--listen=127.0.0.1:0", f"--data-dir={folder}/data"]


def is_forked(part):
    return psutil.Process(part.pid).ppid() != os.getpid()


@pytest.mark.slow
@pytest.mark.parametrize(
    "words", [["init", "edge"], ["core"], ["device", "password-file", "passwords", "änn"]], ids=lambda one: one[0]
)
def test_a_command_has_the_same_output_exit_code_and_files(tmp_path, words):
    def outcome(program, folder):
        folder.mkdir()
        options = {"cwd": folder, "umask": 0o027, "env": os.environ | {"TIDEGATE_CORE_NODE_ID": "x"}, "timeout": 120}
        done = subprocess.run([*program, *words], input=b"a secret\n", capture_output=True, check=False, **options)
        return done.returncode, done.stdout, done.stderr, {one.name: one.stat().st_mode for one in folder.iterdir()}

    assert outcome(COMMAND, tmp_path / "forked") == outcome(MODULE, tmp_path / "real")


def test_a_service_gets_signals_and_shows_its_command_line(tmp_path, pytestconfig):
    with TidegatePart(core(tmp_path), tmp_path) as part:
        part.wait_ready()
        assert is_forked(part) != pytestconfig.getoption("real_start")
        assert Path(f"/proc/{part.pid}/cmdline").read_text().rstrip("\0").split("\0") == part.command
        part.kill()
        assert part.wait(0) == -signal.SIGKILL
        part.start()
        part.wait_ready()
        assert part.terminate() == 0


@pytest.mark.parametrize(
    "env", [{"PYTHONPATH": "old"}, {"LD_PRELOAD": ""}, pytest.param({}, marks=pytest.mark.real_start)]
)
def test_a_process_starts_anew_where_a_fork_would_differ(tmp_path, env):
    with TidegatePart(core(tmp_path), tmp_path, env=env) as part:
        assert not is_forked(part)


def test_a_command_ends_when_its_stand_in_is_killed(tmp_path):
    with TidegatePart(core(tmp_path), tmp_path, program=COMMAND) as part:
        part.wait_ready()
    words = set(core(tmp_path))
    wait_until(
        lambda: not any(words <= set(one.info["cmdline"] or ()) for one in psutil.process_iter(["cmdline"])),
        30,
        "it ends",
    )
