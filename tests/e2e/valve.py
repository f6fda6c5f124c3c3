"""A device that receives commands."""

from tests.support.peers import require_peer
from tests.support.processes import Process

TIMEOUT_S = 120


def valve(parts):
    address = ["-h", "127.0.0.1", "-p", str(parts.ports["edge"])]
    command = [require_peer("mosquitto_sub"), *address, "-i", "valve-3", "-q", "1", "-t", "tidegate/commands/valve-3/+"]
    return Process(command, parts.directory / "valve.log")
