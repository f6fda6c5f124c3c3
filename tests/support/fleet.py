"""Machines for a page to be typed on: each a network namespace with the page's address, and a directory as its root.

Commands run in bash as they stand. `ssh`, `scp`, `sudo`, `systemctl` and `journalctl` are this rig's; `systemctl` is
`tests/support/systemctl.py`. What the page exports or defines holds for its later commands. All share `/mnt`.
"""

import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.support.forking.running import search_path
from tests.support.homes import private_home
from tests.support.netns import CLIENTS, Network

COMMAND_TIMEOUT_S = 600

_PROGRAMS = {
    "ssh": """home=$(realpath "$FLEET/$1"); shift; line=$*; cd "$home"; unset ${!TIDEGATE_*}
        export TIDEGATE_EDGE_CONFIG=$home/etc/tidegate/edge.toml TIDEGATE_CORE_CONFIG=$home/etc/tidegate/core.toml
        export XDG_CONFIG_HOME=$home/home/.config XDG_STATE_HOME=$home/home/.local/state
        line=${line// \\/mnt\\// $FLEET/mnt/}
        TIDEGATE_ROOT=$home exec nsenter --net=netns bash -ec "${line//\\/etc\\//$home/etc/}" """,
    "scp": 'to=${!#}; cp "${@:1:$#-1}" "$FLEET/${to/://}"',
    "sudo": 'exec "$@"',
    "systemctl": f'exec {sys.executable} -IS {Path(__file__).with_name("systemctl.py")} "$@"',
    "journalctl": 'cat "$TIDEGATE_ROOT/$2.log"',
}

_WITH_OWN_HOSTS = (
    *("unshare", "--mount", "--propagation", "slave"),
    *("sh", "-ec", 'mount --no-mtab --bind "$FLEET/hosts" /etc/hosts; exec "$@"', "sh"),
)
"""Runs a command, and all that it starts, with the fleet's host names. The machine's own file is not touched."""


class Fleet:
    def __init__(self, directory, network, addresses, hosts):
        self.directory, self._network, self._profile = directory, network, ""
        own = {name: value for name, value in os.environ.items() if not re.match(r"(?i)TIDEGATE_|.*_proxy$", name)}
        path = f"{directory / 'bin'}:{search_path()}"
        self._environment = own | private_home(directory) | {"FLEET": str(directory), "PATH": path, "COLUMNS": "200"}
        (directory / "bin").mkdir()
        for name, text in _PROGRAMS.items():
            (directory / "bin" / name).write_text(f"#!/bin/bash -e\n{text}\n")
            (directory / "bin" / name).chmod(0o755)
        lines = [f"{addresses[machine]} {host}\n" for host, machine in hosts.items()]
        (directory / "hosts").write_text("".join(["127.0.0.1 localhost\n", *lines]))
        for host, machine in hosts.items():
            (directory / host).symlink_to(machine)  # for ssh
        self.must("ip addr add 10.0.9.9/16 dev switch")
        for place, (name, address) in enumerate(addresses.items(), 1):
            (directory / name / "run/systemd/system").mkdir(parents=True)
            (directory / name / "netns").symlink_to(f"/run/netns/{network.namespace(place)}")
            self.must(f"ip addr add {address}/16 dev net0", name)

    def type(self, command, machine=""):
        """Exit code and output; without a machine on the operator's own."""
        words = ["ssh", machine, command] if machine else ["bash", "-ec", self._profile + command]
        if re.match(r"export |\w+\(\)", command):
            self._profile += f"{command}\n"
        done = subprocess.run(
            [*self._network.wrapper(CLIENTS), *_WITH_OWN_HOSTS, *words],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            cwd=self.directory,
            env=self._environment,
            text=True,
            check=False,
            timeout=COMMAND_TIMEOUT_S,
        )
        return done.returncode, done.stdout.replace(f"{self.directory / machine}/", "/")

    def inside(self):
        """A context in which this thread, and those that it starts, are on the operator's machine."""
        return self._network.inside(CLIENTS)

    def drop_in(self, machine, unit, environment):
        """Variables of a service, from its next start on."""
        folder = self.directory / machine / f"etc/systemd/system/{unit}.service.d"
        folder.mkdir(parents=True, exist_ok=True)
        with (folder / "override.conf").open("a") as file:
            file.write("[Service]\n" + "".join(f"Environment={name}={text}\n" for name, text in environment.items()))

    def must(self, command, machine=""):
        code, printed = self.type(command, machine)
        assert code == 0, f"{machine}$ {command}\n{printed}"
        return printed


@contextmanager
def fleet_of(directory, addresses, hosts):
    """`addresses` has the machines by name, and `hosts` their names by DNS name.

    Whatever runs in their namespaces at the end is killed.
    """
    with Network(len(addresses)) as network:
        try:
            yield Fleet(directory, network, addresses, hosts)
        except BaseException:
            for log in sorted(directory.glob("*/*.log")):
                if log.parent.is_symlink():
                    continue
                sys.stderr.write(f"--- {log}\n{log.read_text()[-2000:]}\n")
            raise
        finally:
            for place in range(len(addresses) + 1):
                for pid in subprocess.check_output(["ip", "netns", "pids", network.namespace(place)]).split():
                    with suppress(ProcessLookupError):
                        os.kill(int(pid), signal.SIGKILL)
