"""Tests the `tidegate tui` command line, and that each error says what to do next."""

import asyncio
import os
import re
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

import aiohttp
import psutil
import pytest
from textual.binding import Binding

from tests.support.markdown import manual
from tests.support.ports import free_port
from tidegate_tui.navigation import SCREENS
from tidegate_tui.screens.base import MonitorScreen
from tidegate_tui.widgets.table import LiveTable


def tidegate_tui(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tidegate", "tui", *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, stdin=subprocess.DEVNULL, check=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["--core", "nowhere"], "error: --core: 'nowhere' is not HOST:PORT"),
        (["--core", "127.0.0.1:1"], "hint: serve it to a browser with --web 8000"),
        (["--core", "127.0.0.1:1", "--theme", "plaid"], "hint: there are tide, ebb, colour-blind, high-contrast, and"),
        (["--core", "127.0.0.1:1", "--screen", "attic"], "hint: the screens are overview, sensors, alarms, sites"),
        (["--core", "127.0.0.1:1", "--web", "x:y"], "hint: for example --web 8000"),
        (["--core", "127.0.0.1:1", "--web", "0", "--screenshot", "a.svg"], "hint: leave one of them out"),
        (["--core", "127.0.0.1:1", "--screenshot", "a.png"], "hint: it writes SVG"),
    ],
)
def test_what_is_wrong_is_said_with_what_to_type_next(arguments: list[str], said: str) -> None:
    ended = tidegate_tui(*arguments)
    assert ended.returncode == 2
    assert said in ended.stderr
    assert ended.stdout == ""


@pytest.mark.slow
def test_a_picture_of_a_core_that_does_not_answer_is_refused_with_exit_code_3(tmp_path: Path) -> None:
    file = tmp_path / "monitor.svg"
    ended = tidegate_tui("--core", f"127.0.0.1:{free_port()}", "--screenshot", str(file), "--seconds", "1")
    assert ended.returncode == 3
    assert "did not answer within 1 s" in ended.stderr
    assert not file.exists()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["edges", "sites"])
def test_the_screen_of_the_sites_has_both_of_its_names(name: str) -> None:
    assert "the monitor needs a terminal" in tidegate_tui("--core", "127.0.0.1:1", "--screen", name).stderr


def test_help_shows_examples_first() -> None:
    ended = tidegate_tui("--help")
    assert ended.returncode == 0
    assert ended.stdout.index("tidegate tui --core 127.0.0.1:9092") < ended.stdout.index("Options:")


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_the_web_server_ends_cleanly_on_a_signal(number: signal.Signals) -> None:
    port = free_port()
    command = [sys.executable, "-m", "tidegate", "tui", "--core", "127.0.0.1:1", "--web", str(port)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as server:
        url = re.search(rf"the monitor is at (http://127.0.0.1:{port}/\S{{32}}/)", server.stderr.readline())[1]
        with urllib.request.urlopen(url, timeout=40) as page:
            assert page.status == 200
        os.kill(server.pid, number)
        _, stderr = server.communicate(timeout=30)
        assert server.returncode == 0
        assert "Traceback" not in stderr


@pytest.mark.long
@pytest.mark.slow
async def test_when_the_web_server_ends_so_do_the_monitors_of_its_open_tabs() -> None:
    port = free_port()
    command = [sys.executable, "-m", "tidegate", "tui", "--core", "127.0.0.1:1", "--web", str(port)]
    server = await asyncio.create_subprocess_exec(*command, stderr=asyncio.subprocess.PIPE)
    assert server.stderr is not None
    try:
        url = re.search(r"http://\S+", (await asyncio.wait_for(server.stderr.readline(), 40)).decode())[0]
        async with aiohttp.ClientSession() as client:
            tab = await client.ws_connect(
                f"{url}ws?width=100&height=30", headers={"Origin": f"http://127.0.0.1:{port}"}
            )
            drawn = b""
            while b"TIDEGATE" not in drawn:
                drawn += await asyncio.wait_for(tab.receive_bytes(), 40)
            monitors = psutil.Process(server.pid).children(recursive=True)
            assert monitors
            server.terminate()
            await asyncio.wait_for(server.communicate(), 30)
            await tab.close()
        _, alive = psutil.wait_procs(monitors, timeout=20)
        assert not alive
    finally:
        if server.returncode is None:
            server.kill()
            await server.communicate()


def test_the_manual_names_each_screen_and_key_and_only_real_options() -> None:
    text = manual("operate/monitor")
    named = set(re.findall(r"(?:`|tidegate tui )(--[a-z-]+)", text + manual("reference/monitor")))
    assert named
    assert named <= set(re.findall(r"--[a-z-]+", tidegate_tui("--help").stdout))
    for place in SCREENS:
        assert f"| `{place.key}` | {place.title} |" in text
    for binding in (*MonitorScreen.BINDINGS, *LiveTable.BINDINGS):
        assert isinstance(binding, Binding)
        if binding.show:
            assert f"`{(binding.key_display or binding.key).replace('^p', 'Ctrl+P')}`" in text
