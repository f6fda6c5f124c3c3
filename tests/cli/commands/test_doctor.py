"""`tidegate doctor` as a process, on real disks, ports and peers."""

import asyncio
import itertools
import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.cli.commands.tidegate import tidegate
from tests.sdk.streams import Core
from tests.support.ports import free_port
from tests.support.processes import TidegatePart
from tests.support.tmpfs import small_disk
from tidegate.kafka_admin import KafkaAdmin
from tidegate_admin.observe.doctor.core import judge_core, measure_core
from tidegate_edge.configuration import desired
from tidegate_wire.uplink.desired_config import Document


def examine(*arguments: str, cwd: Path | None = None, exit_code: int | None = None) -> dict[str, dict[str, Any]]:
    result = tidegate("doctor", *arguments, "--json", cwd=cwd, timeout_s=60)
    answer = json.loads(result.stdout)
    assert "Traceback" not in result.stderr
    assert result.returncode == answer["exit_code"]
    if exit_code is not None:
        assert result.returncode == exit_code, answer
    return {finding["check"]: finding for finding in answer["findings"]}


@contextmanager
def answering(data: bytes) -> Iterator[int]:
    """A server that says `data` to whoever connects, whatever it was asked, and hangs up."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(30)

        def serve() -> None:
            for _ in range(20):
                try:
                    connection, _ = server.accept()
                except OSError:
                    return
                with connection:
                    connection.recv(1024)
                    connection.sendall(data)

        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        try:
            yield server.getsockname()[1]
        finally:
            server.shutdown(socket.SHUT_RDWR)
            thread.join(10)


def test_a_disk_of_ram_is_told_from_a_real_one(tmp_path: Path) -> None:
    with small_disk(tmp_path, 64 * 1024 * 1024) as disk:
        found = examine("--data-dir", str(disk.path), exit_code=0)
        assert list(disk.path.iterdir()) == []
    assert "tmpfs" in found["file system"]["found"]
    assert found["file system"]["verdict"] == "warning"
    assert "RAM" in found["disk sync"]["found"]
    assert found["disk sync"]["verdict"] == "warning"
    assert found["disk space"]["verdict"] == "warning"


def test_a_full_disk_is_refused_and_nothing_is_left_behind(tmp_path: Path) -> None:
    with small_disk(tmp_path, 1024 * 1024) as disk:
        disk.fill()
        found = examine("--data-dir", str(disk.path), exit_code=4)
        assert [file.name for file in disk.path.iterdir()] == ["ballast"]
    assert found["data directory"]["found"].endswith("No space left on device")
    assert found["disk space"]["verdict"] == "failed"
    assert found["disk sync"]["verdict"] == "skipped"


def test_a_read_only_disk_is_refused(tmp_path: Path) -> None:
    with small_disk(tmp_path, 1024 * 1024) as disk:
        subprocess.run(["mount", "-o", "remount,ro", str(disk.path)], check=True)
        found = examine("--data-dir", str(disk.path / "edge"), exit_code=4)
    assert found["data directory"]["found"].endswith("Read-only file system")
    assert found["data directory"]["remedy"]


def test_a_file_in_the_place_of_the_directory_is_refused(tmp_path: Path) -> None:
    (tmp_path / "data").write_text("")
    found = examine("--data-dir", str(tmp_path / "data"), exit_code=4)
    assert "is not a directory" in found["data directory"]["found"]


def test_a_port_that_is_taken_is_told_with_who_has_it() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        found = examine("edge", "--listen", address, exit_code=4)[f"port {address}"]
    assert found["verdict"] == "failed"
    assert str(os.getpid()) in found["found"]
    assert "--listen HOST:PORT" in found["remedy"]


def test_an_address_of_another_machine_can_not_be_listened_on() -> None:
    found = examine("edge", "--listen", "192.0.2.1:1883", exit_code=2)
    assert "no such address" in found["port 192.0.2.1:1883"]["found"]


@pytest.mark.slow
def test_nobody_at_the_port_is_unreachable() -> None:
    address = f"127.0.0.1:{free_port()}"
    found = examine("--uplink", f"mqtt://{address}", "--core", address, exit_code=3)
    assert "Connection refused" in found[f"uplink {address}"]["found"]
    assert "tidegate bridge --listen" in found[f"uplink {address}"]["remedy"]
    assert "can't be reached" in found[f"core {address}"]["found"]


def test_a_web_server_at_the_port_is_no_broker() -> None:
    with answering(b"HTTP/1.1 400 Bad Request\r\n\r\n") as port:
        found = examine("--uplink", f"mqtt://127.0.0.1:{port}", exit_code=4)
    assert "does not speak MQTT" in found[f"uplink 127.0.0.1:{port}"]["found"]


def test_a_broker_that_refuses_is_told_with_its_reason() -> None:
    with answering(b"\x20\x02\x00\x05") as port:
        found = examine("--uplink", f"mqtt://127.0.0.1:{port}", exit_code=4)
    assert "refuses: not authorized" in found[f"uplink 127.0.0.1:{port}"]["found"]


@pytest.mark.slow
def test_a_web_server_is_no_core() -> None:
    with answering(b"HTTP/1.1 400 Bad Request\r\n\r\n") as port:
        found = examine("--core", f"127.0.0.1:{port}", exit_code=3)
    assert found[f"core 127.0.0.1:{port}"]["verdict"] == "failed"


@pytest.mark.slow
@pytest.mark.parametrize(("answers_without_leader", "verdict"), [(1, "ok"), (1_000, "failed")])
async def test_a_new_partition_gets_a_moment_to_have_a_leader(core, monkeypatch, answers_without_leader, verdict):
    stream, describe, answers = await asyncio.to_thread(core.new_stream), KafkaAdmin.describe_cluster, itertools.count()

    async def as_during_its_creation(*arguments, **options):
        cluster = await describe(*arguments, **options)
        if next(answers) >= answers_without_leader or stream not in cluster.topics:
            return cluster
        topic = cluster.topics[stream]
        partitions = tuple(replace(partition, leader=None) for partition in topic.partitions)
        return replace(cluster, topics={**cluster.topics, stream: replace(topic, partitions=partitions)})

    monkeypatch.setattr(KafkaAdmin, "describe_cluster", as_during_its_creation)
    findings = judge_core(await measure_core(core.address))
    assert [finding.verdict.value for finding in findings if finding.check == "partitions"] == [verdict]


@pytest.mark.slow
def test_a_real_core_and_a_real_bridge_answer(core: Core, tmp_path: Path) -> None:
    core.new_stream()
    arguments = ["bridge", "--listen", "127.0.0.1:0", "--core", core.address]
    with TidegatePart(arguments, tmp_path) as bridge:
        listen = bridge.wait_ready()["listen"]
        found = examine("--core", core.address, "--uplink", f"mqtt://{listen}", exit_code=0)
        assert bridge.terminate() == 0
    assert found[f"core {core.address}"]["verdict"] == "ok"
    assert "all with a leader" in found["partitions"]["found"]
    assert found[f"uplink {listen}"]["verdict"] == "ok"


def test_the_settings_of_a_file_are_checked_and_say_what_to_look_at(tmp_path: Path) -> None:
    port = free_port()
    (tmp_path / "edge.toml").write_text(
        f'id = "a"\nuplink = "mqtt://127.0.0.1:{port}"\ndata_dir = "data"\nlisten = "127.0.0.1:0"\n'
    )
    found = examine("edge", "--config", "edge.toml", cwd=tmp_path, exit_code=3)
    assert found["settings"]["verdict"] == "ok"
    assert found["port 127.0.0.1:0"]["verdict"] == "ok"
    assert found["data directory"]["found"] == f"{tmp_path}/data does not exist yet, and can be created"
    assert found["disk sync"]["verdict"] in {"ok", "warning"}
    assert f"uplink 127.0.0.1:{port}" in found
    assert not (tmp_path / "data").exists()


@pytest.mark.slow
def test_an_edge_is_examined_with_the_wanted_settings_that_it_keeps(tmp_path: Path) -> None:
    own, applied = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
    (tmp_path / "edge.toml").write_text(f'id = "a"\nuplink = "mqtt://{own}"\ndata_dir = "."\nlisten = "127.0.0.1:0"\n')
    kept = Document(version=1, settings={"uplink": f"mqtt://{applied}"})
    (tmp_path / desired.FILE_NAME).write_bytes(desired.Stored(kept=kept).encode())
    found = examine("edge", "--config", "edge.toml", cwd=tmp_path, exit_code=3)
    assert f"uplink {applied}" in found
    assert f"uplink {own}" not in found


def test_a_mistake_in_the_file_is_told_with_its_line_and_the_rest_is_checked(tmp_path: Path) -> None:
    (tmp_path / "edge.toml").write_text('id = "a"\nlisen = "127.0.0.1:0"\n')
    result = tidegate("doctor", "edge", "--config", "edge.toml", cwd=tmp_path)
    assert result.returncode == 2
    assert "failed   settings: edge.toml:2: lisen is not a setting of edge; did you mean listen?" in result.stdout
    assert "-> tidegate config explain edge --config edge.toml" in result.stdout
    assert "versions: tidegate" in result.stdout
    assert "\x1b" not in result.stdout + result.stderr
    assert "checks: " in result.stderr.splitlines()[-1]


def test_a_file_without_a_part_is_a_usage_error() -> None:
    result = tidegate("doctor", "--config", "edge.toml")
    assert result.returncode == 2
    assert result.stderr.splitlines()[1] == "hint: tidegate doctor edge --config edge.toml"


def test_an_edges_doctor_needs_no_kafka_protocol() -> None:
    script = (
        "import sys, tidegate_cli.commands\n"
        "for name in ('kio', 'confluent_kafka'):\n    sys.modules[name] = None\n"
        "tidegate_cli.commands.main()\n"
    )
    command = [sys.executable, "-c", script, "doctor", "edge", "--listen", "127.0.0.1:0", "--core", "127.0.0.1:1"]
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert result.returncode == 0, result.stderr
    assert "skipped  core 127.0.0.1:1: the package kio is not installed" in result.stdout


@pytest.mark.slow
@pytest.mark.parametrize("no_color", [False, True])
def test_on_a_terminal_it_says_what_it_waits_for_and_no_color_is_obeyed(tmp_path: Path, no_color: bool) -> None:
    main, terminal = os.openpty()
    environment = {name: value for name, value in os.environ.items() if name not in {"NO_COLOR", "TERM"}}
    environment |= {"TERM": "xterm"} | ({"NO_COLOR": "1"} if no_color else {})
    command = [sys.executable, "-m", "tidegate", "doctor", "--data-dir", str(tmp_path)]
    with subprocess.Popen(command, stdin=terminal, stdout=terminal, stderr=terminal, env=environment) as process:
        os.close(terminal)
        shown = b""
        while True:
            try:
                data = os.read(main, 65_536)
            except OSError:  # the other end is closed
                break
            shown += data
        os.close(main)
        assert process.wait(30) == 0
    assert b"timing fdatasync" in shown
    assert (b"\x1b[" in shown) is not no_color


def test_doctor_shows_the_pauses_of_a_metered_site(tmp_path):
    settings = f'id = "a"\nuplink = "mqtt://127.0.0.1:1"\ndata_dir = "{tmp_path}"\nsd_card_bytes = 0\nmetered = true'
    (tmp_path / "edge.toml").write_text(settings)
    result = tidegate("doctor", "edge", "--config", "edge.toml", cwd=tmp_path, timeout_s=60)
    assert "at a site that saves traffic, events wait up to 200 ms" in result.stdout
