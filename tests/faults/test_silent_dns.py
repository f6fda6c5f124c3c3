"""A service stops cleanly while its name server does not answer."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.peers import require_peer

pytestmark = pytest.mark.peer("ip")

_IN_ITS_OWN_NETWORK = """
import socket, subprocess, sys
subprocess.run([sys.argv[1], "link", "set", "lo", "up"], check=True)
for name in ("resolv.conf", "nsswitch.conf"):
    subprocess.run(["mount", "--bind", name, f"/etc/{name}"], check=True)
name_server = socket.socket(type=socket.SOCK_DGRAM)
name_server.bind(("127.0.0.1", 53))
service = subprocess.Popen(sys.argv[2:])
while b"silent" not in name_server.recv(512):
    pass
service.terminate()
sys.exit(service.wait())
"""


@pytest.mark.parametrize(
    "service",
    [
        "edge --id=plant-7 --data-dir=data --uplink=mqtt://silent.test:1883",
        "bridge --listen=127.0.0.1:1884 --core=silent.test:9092",
        "bridge --broker=mqtt://silent.test:1883 --core=127.0.0.1:9092",
        "sink parquet --to=archive --core=silent.test:9092",
        "sink parquet --to=archive --core=silent.test:9092 --stream=events",
        "sink postgres --dsn=postgresql://silent.test/sensors --core=127.0.0.1:9092",
        "sink mqtt --broker=mqtt://silent.test:1883 --core=127.0.0.1:9092",
    ],
)
def test_a_name_lookup_without_an_answer_does_not_hold_the_stop_up(service, tmp_path):
    (tmp_path / "resolv.conf").write_text("nameserver 127.0.0.1\noptions timeout:30 attempts:5\n")
    (tmp_path / "nsswitch.conf").write_text("hosts: files dns\n")
    namespaces = ["unshare", "--map-root-user", "--net", "--mount-proc", "--pid", "--kill-child"]
    tidegate = Path(sys.executable).with_name("tidegate")
    command = [*namespaces, sys.executable, "-c", _IN_ITS_OWN_NETWORK, require_peer("ip"), tidegate, *service.split()]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
