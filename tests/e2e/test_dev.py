"""A running `tidegate dev`: what it prints works when pasted, and its faults show that nothing is lost."""

import asyncio
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.admin.observe.looking import see, watching
from tests.cli.commands.tidegate import tidegate
from tests.e2e.dev_environment import Dev
from tests.support.peers import require_peer
from tests.support.processes import Process
from tests.support.waiting import wait_until
from tidegate import BlockingConsumer
from tidegate_devtools.dev import control, faults, remote
from tidegate_devtools.dev.data_dir import EdgeLog
from tidegate_sim.plant import equipment_at

pytestmark = pytest.mark.slow

PAYLOAD = '{"celsius": 71.3}'
TRIES = {
    "kcat": r"^kcat .*$",
    "mosquitto_pub": r"^mosquitto_pub .*$",
    "python": r"(?ms)^import asyncio.*?asyncio\.run.*?$",
}


@pytest.fixture(scope="module")
def dev(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dev]:
    """One environment for the tests that leave it as it was."""
    with Dev(tmp_path_factory.mktemp("dev")) as dev:
        seconds = dev.start_and_wait()
        sys.stderr.write(f"\ntidegate dev: up {seconds:.1f} s after it was typed\n")
        yield dev
        assert dev.interrupt() == 0


def printed(dev: Dev, what: str) -> str:
    """What `tidegate dev` printed to be pasted."""
    (found,) = re.findall(TRIES[what], dev.output(), re.MULTILINE)
    return str(found)


def test_it_says_what_runs_where_in_lines_that_fit_a_terminal(dev: Dev) -> None:
    output = dev.output()
    fields = dev.status()
    assert fields["mqtt"] in output
    assert fields["uplink"] in output
    assert fields["kafka"].split(",")[0] in output
    assert re.search(r"up in \d+\.\d s", output)
    assert "\x1b" not in output, "no terminal, no control sequences"
    pasted = [printed(dev, what) for what in TRIES]
    assert all(len(line) <= 80 for lines in pasted for line in lines.splitlines())
    program = printed(dev, "python")
    assert len([line for line in program.splitlines() if line]) == 5


def test_the_printed_lines_work_as_they_are_pasted(dev: Dev, tmp_path: Path) -> None:
    require_peer("kcat")
    require_peer("mosquitto_pub")
    shell = ["/bin/sh", "-c"]
    python = ["/bin/sh", "-c", f"exec {sys.executable} -u - <<'END'\n{printed(dev, 'python')}\nEND"]
    with (
        Process([*shell, f"exec {printed(dev, 'kcat')}"], tmp_path / "kcat.log", env=dev.environment) as kcat,
        Process(python, tmp_path / "python.log", env=dev.environment) as consumer,
    ):
        # Of all partitions: kcat asks each for its last event, and would begin behind one that comes before its answer.
        devices = [equipment_at(position)[0] for position in range(10)]
        wait_until(lambda: all(device in kcat.output() for device in devices), 30, "kcat reads all devices")
        wait_until(lambda: all(device in consumer.output() for device in devices), 30, "Python reads all devices")
        subprocess.run([*shell, printed(dev, "mosquitto_pub")], check=True, timeout=30, env=dev.environment)
        wait_until(lambda: f"boiler  {PAYLOAD}" in kcat.output(), 30, "kcat shows what mosquitto_pub published")
        wait_until(lambda: "boiler sensors/boiler b'{\"celsius\": 71.3}'" in consumer.output(), 30, "Python shows it")
        assert kcat.running(), kcat.output()
        assert consumer.running(), consumer.output()


def test_the_python_lines_work_at_the_prompt_of_an_interactive_python(dev: Dev, tmp_path: Path) -> None:
    lines = tmp_path / "pasted.txt"
    lines.write_text(printed(dev, "python") + "\n", encoding="utf-8")
    prompt = f"exec {sys.executable} -i -u < {lines}"
    with Process(["/bin/sh", "-c", prompt], tmp_path / "prompt.log", env=dev.environment) as python:
        wait_until(lambda: "dev-edge-2/boiler-1" in python.output(), 30, "devices are read")
        assert "SyntaxError" not in python.output()


def test_a_second_one_on_the_same_data_is_refused_and_says_where_the_first_is(dev: Dev) -> None:
    result = dev.command()
    assert result.returncode == 4
    assert f"process {dev.status()['pid']}" in result.stderr
    assert dev.status()["kafka"] in result.stderr
    assert "tidegate dev stop" in result.stderr


def test_other_commands_find_it_without_options(dev: Dev) -> None:
    result = tidegate("tail", "events", "--count", "1", "--from", "earliest", env=dev.environment)
    assert (result.returncode, "dev-edge" in result.stdout) == (0, True), result.stderr


def test_a_sites_events_share_one_partition_as_in_an_installed_gateway(dev: Dev) -> None:
    """So a hub's sensors stay in order when it restarts with a new client id."""
    events = list(BlockingConsumer("events", core=dev.status()["kafka"], start="earliest", until_end=True))
    assert len({event.device for event in events}) >= 10
    assert len({(event.edge, event.partition) for event in events}) == len({event.edge for event in events})


def test_status_names_every_process(dev: Dev) -> None:
    result = dev.command("status")
    assert result.returncode == 0
    for name in ("core-1", "core-2", "core-3", "bridge", "dev-edge", "dev-edge-2", "devices", "alarms"):
        assert re.search(rf"^{name} +up ", result.stdout, re.MULTILINE), result.stdout


@pytest.mark.timeout(300)
async def test_the_monitor_gets_an_alarm_of_the_simulated_plant(dev: Dev) -> None:
    assert "alarms.toml" in dev.output()
    async with watching(dev.status()["kafka"]) as feed:
        seen = await see(feed, lambda seen: bool(seen.alarms.beyond_alerts) and not seen.alarms.unknown_because, 200)
    assert {(one.rule, "boiler" in one.topic) for one in seen.alarms.beyond_alerts} == {("boiler too hot", True)}
    await asyncio.to_thread(wait_until, lambda: "ALARM: boiler too hot" in dev.output(), 60, "the alarm is printed")
    assert "No destination" not in tidegate("status", env=dev.environment).stdout


def test_kill_leader_shows_who_takes_over_and_proves_that_nothing_is_lost(dev: Dev) -> None:
    before = {part["name"]: part["pid"] for part in dev.status()["parts"]}
    result = dev.command("kill-leader")
    assert result.returncode == 0, result.stdout + result.stderr
    killed = re.findall(r"(core-\d) is killed with kill -9", result.stdout)
    assert len(killed) == 1
    assert re.search(r"\d+\.\d\d s later core-\d leads partition", result.stdout)
    assert f"{killed[0]} is in sync again" in result.stdout
    assert re.search(
        r"✓ .*All [\d,]+ events that dev-edge acknowledged meanwhile were read once and in order", result.stdout
    )
    after = {part["name"]: part["pid"] for part in dev.status()["parts"]}
    assert {name for name in before if before[name] != after[name]} == {killed[0]}


def test_kill_leader_of_a_stream_that_is_not_there_names_those_that_are(dev: Dev) -> None:
    result = dev.command("kill-leader", "nope")
    assert result.returncode == 4
    assert "no stream nope" in result.stderr
    assert "events" in result.stderr


def test_cut_uplink_fills_the_edge_drains_it_and_proves_that_nothing_is_lost(dev: Dev) -> None:
    result = dev.command("cut-uplink", "4")
    assert result.returncode == 0, result.stdout + result.stderr
    waiting = [int(count.replace(",", "")) for count in re.findall(r"edge's disk +([\d,]+)", result.stdout)]
    assert max(waiting) > 20, "a second of events, at least"
    assert re.search(r"the uplink is back: [\d,]+ events wait", result.stdout)
    assert re.search(
        r"✓ .*All [\d,]+ events that dev-edge acknowledged meanwhile were read once and in order", result.stdout
    )
    assert not dev.status()["uplink_cut"]


@pytest.mark.parametrize(
    ("seconds", "program", "error"),
    [
        ("300", "false", "failed with exit code 1"),
        ("300", "./missing", "can't run"),
        ("1", "sleep 300", "stopped after 1 s"),
    ],
)
def test_cut_uplink_reports_a_failed_program_and_restores_the_uplink(dev: Dev, seconds, program, error) -> None:
    result = dev.command("cut-uplink", seconds, "--during", program)
    assert (result.returncode, error in result.stderr) == (2, True), result.stderr
    assert not dev.status()["uplink_cut"]


def test_cut_uplink_that_is_interrupted_mends_the_uplink(dev: Dev) -> None:
    command = [sys.executable, "-m", "tidegate", "dev", "cut-uplink", "300"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=dev.environment) as cutting:
        try:
            assert cutting.stdout is not None
            # The status shows the outage before the command has read the supervisor's answer.
            assert any("the uplink is down" in line for line in cutting.stdout)
            assert dev.status()["uplink_cut"]
            cutting.send_signal(signal.SIGINT)
            assert cutting.wait(20) == 130
        finally:
            cutting.kill()
    assert not dev.status()["uplink_cut"]


async def test_cut_uplink_that_is_interrupted_before_the_supervisors_answer_mends_the_uplink(dev: Dev, monkeypatch):
    ask = remote.ask

    async def interrupted(socket, command):
        answer = await ask(socket, command)
        if isinstance(command, control.CutUplink):
            cutting.cancel()
            await asyncio.sleep(0)
        return answer

    monkeypatch.setattr(remote, "ask", interrupted)
    cutting = asyncio.create_task(faults.cut_uplink(dev.data_dir, 300))
    with pytest.raises(asyncio.CancelledError):
        await cutting
    assert not dev.status()["uplink_cut"]


def test_a_part_that_dies_is_started_again_and_that_is_said(dev: Dev) -> None:
    (bridge,) = (part for part in dev.status()["parts"] if part["name"] == "bridge")
    os.kill(bridge["pid"], signal.SIGKILL)
    wait_until(lambda: "bridge is up again" in dev.output(), 60, "the bridge is started again")
    assert "bridge exited (signal 9" in dev.output()
    wait_until(lambda: EdgeLog(Path(dev.status()["edge_log"])).read().buffered < 40, 30, "events flow again")
