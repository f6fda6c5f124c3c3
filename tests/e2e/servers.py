"""Adds servers to a gateway of real services, and loses them."""

import json
import os
import re
import shutil
import signal
from contextlib import suppress

from tidegate_devtools.local.pidfd import pidfd_open, pidfd_send_signal

TWO_STREAMS = "--set=bridge.streams=events,alarms"


def health(server):
    return json.loads(server.run("cluster", "health", "--json").stdout)


def add_server(gateway, machine, role, *options):
    """Run `server add` on the first server and `server join` on the machine, and return what the join printed."""
    return joined(machine, role, added(gateway.server, gateway, role)[0], *options)


def added(operator, stack, role, *options):
    """Return a token, and a descriptor that becomes readable when its signer exits."""
    done = operator.must("server", "add", role, "--host", "127.0.0.1", *options)
    signer = pidfd_open(int(re.search(r"process (\d+)", done.stderr)[1]))
    stack.callback(end, signer)
    return done.stdout.split()[-1], signer


def end(process):
    with suppress(ProcessLookupError):
        pidfd_send_signal(process, signal.SIGKILL)
    os.close(process)


def free_settings(machine, role):
    at = {name: f"127.0.0.1:{port}" for name, port in machine.ports.items()}
    node = {"listen": at["core"], "listeners": f"readers=sasl_ssl://{at['readers']}"}
    return (node if role == "node" else {"listen": at["uplink"], "join_listen": at["join"]}) | {
        "metrics_listen": at["metrics"]
    }


def joined(machine, role, token, *more):
    options = (f"--set={name}={value}" for name, value in free_settings(machine, role).items())
    return machine.must("server", "join", token, *options, *more).stderr


def lose(server):
    """Kill the machine's services, and delete its disk."""
    server.kill()
    for top in ("etc", "var"):
        shutil.rmtree(server.root / top)
