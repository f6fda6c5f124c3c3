"""Services and consumers stop cleanly while their name server does not answer."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.peers import require_peer

pytestmark = pytest.mark.peer("ip")

_FILES = {
    "resolv.conf": "nameserver 127.0.0.1\n" * 3 + "options timeout:30 attempts:5\n",  # a lookup outlasts the test
    "nsswitch.conf": "hosts: files dns\n",
    "hosts": "127.0.0.1 localhost silent-later.test\n",
}

_NAME_SERVER = f"""
import socket, subprocess, sys
_, ip, command, *arguments = sys.argv
subprocess.run([ip, "link", "set", "lo", "up"], check=True)
for name in {list(_FILES)}:
    subprocess.run(["mount", "--bind", name, "/etc/" + name], check=True)
name_server = socket.socket(type=socket.SOCK_DGRAM)
name_server.bind(("127.0.0.1", 53))

def wait_for_a_lookup():
    while b"silent" not in name_server.recv(512):
        pass
"""

_STOP_A_SERVICE = """
service = subprocess.Popen([command, *arguments])
wait_for_a_lookup()
service.terminate()
sys.exit(service.wait())
"""

_CLOSE_A_CONSUMER = """
import asyncio, contextlib, pathlib, time
from tidegate import Consumer
from tidegate.errors import UnreachableError

address = "silent-later.test:9092"
options = ["--data-dir=data", "--listen=127.0.0.1:9092", f"--advertise={address}", "--ready-file=ready"]
core = subprocess.Popen([command, "core", *options])
while not pathlib.Path("ready").exists():
    time.sleep(0.1)
subprocess.run([command, "stream", "create", "events", f"--core={address}"], check=True)

async def consume():
    async with Consumer("events", core=address, completeness=True) as consumer:
        await consumer.cluster_id()
        pathlib.Path("hosts").write_text("")
        core.kill()
        wait_for_a_lookup()
        with contextlib.suppress(UnreachableError):
            await consumer.cluster_id()

asyncio.run(consume())
"""


def run_in_its_own_network(script, folder, *arguments):
    for name, text in _FILES.items():
        (folder / name).write_text(text)
    namespaces = ["unshare", "--map-root-user", "--net", "--mount-proc", "--pid", "--kill-child"]
    programs = require_peer("ip"), Path(sys.executable).with_name("tidegate")
    command = [*namespaces, sys.executable, "-c", _NAME_SERVER + script, *programs, *arguments]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=120, check=False)


@pytest.mark.parametrize(
    "service",
    [
        "edge --id=plant-7 --data-dir=data --uplink=mqtt://silent.test:1883",
        "bridge --listen=127.0.0.1:1884 --core=silent.test:9092",
        "bridge --broker=mqtt://silent.test:1883 --core=127.0.0.1:9092",
        "sink parquet --to=archive --core=silent.test:9092",
        "sink postgres --dsn=postgresql://silent.test/sensors --core=127.0.0.1:9092",
        "sink mqtt --broker=mqtt://silent.test:1883 --core=127.0.0.1:9092",
    ],
)
def test_a_name_lookup_without_an_answer_does_not_hold_the_stop_up(service, tmp_path):
    done = run_in_its_own_network(_STOP_A_SERVICE, tmp_path, *service.split())
    assert done.returncode == 0, done.stderr


def test_a_consumer_closes_after_its_core_and_its_name_server_have_gone(tmp_path):
    done = run_in_its_own_network(_CLOSE_A_CONSUMER, tmp_path)
    assert done.returncode == 0, done.stderr
