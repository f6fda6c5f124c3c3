"""The SDK and the client commands work without Linux, against a gateway that runs on it.

Windows and macOS are imitated. To use a real Python for Windows instead, set WINDOWS_PYTHON to a command that starts it
under Wine, with Tidegate and the extras `tui`, `frames` and `pki`.
"""

import os
import shlex
import subprocess
import sys

import pytest

from tests.support.certificates import Authority
from tests.support.commits import CHECKOUT
from tests.support.gateway import Gateway
from tests.support.homes import clean_environment, private_home

pytestmark = pytest.mark.slow

WINDOWS_PYTHON = shlex.split(os.environ.get("WINDOWS_PYTHON", ""))

PROGRAM = """
import asyncio, sys
from pathlib import Path
from tidegate import *
from tidegate.frames import to_pandas
from tidegate_runtime.kafka_client.client_files import KeyStore

core, certificate, key = sys.argv[1:]
assert Login(identity=KeyStore((Path(certificate), Path(key)))).tls_context()
events = BlockingConsumer("events", core=core, group="g", auto_commit=True, until_end=True, completeness=True)
print(*set(to_pandas(events, rows="values")["edge"]))

async def main():
    async with Table("events", core=core) as table, Gateway(core) as gateway:
        print(len(table), len(await gateway.sites()))

asyncio.run(main())
"""


@pytest.fixture(scope="module")
def gateway(tmp_path_factory):
    with Gateway(tmp_path_factory.mktemp("gateway")) as gateway:
        gateway.start("core", "bridge", "edge")
        gateway.end_fleet(gateway.start_fleet(devices=1, rate_hz=20))
        gateway.settled()
        yield gateway


@pytest.fixture
def python(tmp_path):
    def run(platform, *arguments, code=0):
        imitation = [sys.executable, "-P", CHECKOUT / "tests/support/other_system.py", platform]
        done = subprocess.run(
            [*(WINDOWS_PYTHON or imitation), *arguments],
            input="",
            capture_output=True,
            text=True,
            check=False,
            timeout=120,
            cwd=tmp_path,
            env=clean_environment() | private_home(tmp_path),
        )
        assert done.returncode == code, done.stdout + done.stderr
        assert "Traceback" not in done.stderr
        return done.stdout + done.stderr

    return run


def test_the_sdk_reads(gateway, python, tmp_path):
    own = Authority(tmp_path / "pki").identity("anna")
    output = python("win32", "-c", PROGRAM, gateway.address("core"), own.certificate, own.key)
    assert output.startswith("edge-1\n1 1\n")


def test_commands_talk_to_a_gateway(gateway, python, tmp_path):
    for command, expected in {
        "status": "1 of 1 online",
        "tail events --from earliest --count 1": " edge-1 ",
        "stream describe events": "retention",
        "group list": "group",
        "site logs edge-1": "uplink",
        "command send edge-1 valve open --id order-17 --wait 0": "order-17",
    }.items():
        output = python("win32", "-m", "tidegate", *command.split(), "--core", gateway.address("core"))
        assert expected in output.lower(), command


def test_the_monitor_writes_a_screenshot(gateway, python, tmp_path):
    script = f"import runpy, sys; sys.path.append({str(CHECKOUT)!r}); "
    script += "runpy.run_module('tests.support.screenshots', run_name='__main__')"
    command = ["tui", "--screenshot", "monitor.svg", "--seconds", "0.5", "--core", gateway.address("core")]
    assert "written" in python("win32", "-c", script, "edge-1", *command)
    assert "edge-1" in (tmp_path / "monitor.svg").read_text(encoding="utf-8")


def test_a_context_is_saved_and_used(gateway, python):
    core = gateway.address("core")
    python("darwin", "-m", "tidegate", "context", "add", "lab", "--core", core)  # only Windows has its file locks
    assert "events" in python("win32", "-m", "tidegate", "stream", "list", "--context", "lab")


@pytest.mark.parametrize("command", ["edge", "bridge", "dev", "cluster backup"])
def test_other_commands_report_that_they_need_linux(python, command):
    output = python("win32", "-m", "tidegate", *command.split(), "--unknown", code=2)
    assert output.startswith(f"error: `tidegate {command}` needs Linux, and this is Windows\nhint: ")


def test_macos_refuses_only_what_needs_linux(python):
    assert "--broker" in python("darwin", "-m", "tidegate", "sink", "mqtt", "--help")
    assert "needs Linux" in python("darwin", "-m", "tidegate", "sink", "mqtt", "install", code=2)


@pytest.mark.parametrize("words", [[], ["server", "remove"]])
def test_the_help_is_shown(python, words):
    assert "Examples:" in python("win32", "-m", "tidegate", *words, "--help")


def test_server_remove_asks_the_gateway_from_windows(gateway, python):
    output = python("win32", "-m", "tidegate", "server", "remove", "9", "--core", gateway.address("core"), code=2)
    assert "no server named 9" in output
