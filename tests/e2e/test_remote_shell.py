"""Follows the page on a shell behind NAT with OpenSSH, on three hosts that are namespaces of the test.

Each host has its own /etc, /run and /var. In the place of systemd, the test starts sshd and the unit's command.
"""

import os
import re
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.machines import steps_of
from tests.support.markdown import manual, programs_of
from tests.support.netns import CLIENTS, Network
from tests.support.peers import require_peer
from tests.support.processes import Process
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.peer("sshd"), pytest.mark.timeout(900)]

PAGE = "sites/remote-shell"
PATIENCE_S = 120
(UNIT,) = programs_of(manual(PAGE), "ini")
TUNNEL = re.search(r"ExecStart=(.*)", UNIT.replace("\\\n", " "))[1]
_ENTER = (
    'for one in etc run var; do mount --bind "$0/$one" /$one; done; hostname "${0##*/}"; cd /var/home; exec sh -ec "$1"'
)
_NAT = 'table inet nat_like { chain input { type filter hook input priority 0; iif "net0" ct state new drop; }; }'


class Host:
    def __init__(self, folder, wrapper, server_address):
        self.folder, self._wrapper = folder, wrapper
        for name in ("etc/ssh/sshd_config.d", "run/sshd", "var/empty", "var/home/root/.ssh"):
            (folder / name).mkdir(parents=True)
        self.write("/etc/passwd", "root:*:0:0::/var/home/root:/bin/sh\nsshd:*:100:100::/run/sshd:/usr/sbin/nologin\n")
        self.write("/etc/group", "root:*:0:\n")
        self.write("/etc/hosts", f"127.0.0.1 localhost\n{server_address} gw.example.com\n")
        self.write("/etc/nsswitch.conf", "hosts: files\n")

    def write(self, path, text):
        (self.folder / path.lstrip("/")).write_text(text)

    def _command(self, line):
        entering = ["unshare", "--mount", "--uts", "sh", "-ec", _ENTER, str(self.folder), line]
        return [*self._wrapper, "env", "-i", "PATH=/usr/sbin:/usr/bin", *entering]

    def attempt(self, line):
        options = {"stdin": subprocess.DEVNULL, "capture_output": True, "text": True, "timeout": PATIENCE_S}
        return subprocess.run(self._command(line), check=False, **options)

    def run(self, line):
        done = self.attempt(line)
        assert done.returncode == 0, f"{line}\n{done.stderr}"
        return done.stdout

    def start(self, name, line):
        return Process(self._command(f"exec {line}"), self.folder / f"{name}.log")

    def serve_ssh(self, user, key):
        """Start sshd, with an account for the owner of `key`."""
        here = Path(__file__).parents[2] / "build/openssh/bin"
        sshd = shutil.which("sshd", path=here) or require_peer("sshd")
        self.write("/etc/ssh/sshd_config", "Include /etc/ssh/sshd_config.d/*.conf\nPidFile none\n")
        self.run(f"""
            ssh-keygen -q -t ed25519 -N '' -f /etc/ssh/ssh_host_ed25519_key
            useradd --create-home --base-dir /var/home --password '*' {user}
            mkdir /var/home/{user}/.ssh
            echo '{key}' >/var/home/{user}/.ssh/authorized_keys
        """)
        return self.start("sshd", f"{sshd} -D -e -f /etc/ssh/sshd_config -h /etc/ssh/ssh_host_ed25519_key")


def test_a_laptop_reaches_the_site_and_the_sites_key_is_good_for_nothing_else(tmp_path):
    def follow(heading):
        """Return the last command's output. A key that a command prints replaces its placeholder from then on."""
        for step in (step for block in programs_of(manual(PAGE, heading), "console") for step in steps_of(block)):
            if "systemctl" not in step.command:
                line = re.sub(r"[A-Z]+_KEY", lambda name: keys[name[0]], step.command.replace("sudo ", ""))
                printed = hosts[step.machine].run(line)
                keys.update((name, printed.split()[1]) for name in re.findall(r"[A-Z]+_KEY", str(step.quoted)))
        return printed

    def listening():
        return server.run("ss -Hltn 'sport = :22007'")

    def refusal(*change):
        done = site.attempt(TUNNEL.replace(*change))
        assert done.returncode == 255
        return done.stderr

    if os.geteuid():
        pytest.skip("making hosts needs root")
    require_peer("ssh")
    with ExitStack() as stack:
        network, keys = stack.enter_context(Network(2)), {}
        places = {"laptop": CLIENTS, "server": 1, "plant-7": 2}
        hosts = {name: Host(tmp_path / name, network.wrapper(at), network.hosts[1]) for name, at in places.items()}
        laptop, server, site = hosts.values()
        subprocess.run([*network.wrapper(2), "nft", _NAT], check=True)
        laptop.write("/var/home/root/.ssh/config", "StrictHostKeyChecking accept-new\n")
        key = laptop.run("cd root/.ssh; ssh-keygen -q -t ed25519 -N '' -f id_ed25519; cat id_ed25519.pub").strip()
        (settings,) = programs_of(manual(PAGE), "text")
        server.write(settings.split()[1], settings)
        for host, user in ((server, "anna"), (site, "pi")):
            stack.enter_context(host.serve_ssh(user, key)).wait_for_log("listening on 0.0.0.0", PATIENCE_S)
        assert "timed out" in server.attempt(f"ssh -o ConnectTimeout=1 {network.hosts[2]}").stderr

        follow("Prepare the server")
        follow("Connect a site")
        forward = "-N -R 22007:localhost:22"
        assert "forwarding failed for listen port 22008" in refusal(forward, "-N -R 22008:localhost:22")
        assert "forwarding failed for listen port 22007" in refusal(forward, "-N -R 0.0.0.0:22007:localhost:22")
        assert "forwarding failed for listen path" in refusal(forward, "-N -R /run/socket:localhost:22")
        assert "administratively prohibited" in refusal(forward, "-W localhost:22")
        assert "open failed" in refusal(forward, "-T")

        tunnel = stack.enter_context(site.start("tunnel", TUNNEL))
        wait_until(listening, PATIENCE_S, "the tunnel is open", every_s=0.2, show=tunnel.output)
        assert {line.split()[3] for line in listening().splitlines()} <= {"127.0.0.1:22007", "[::1]:22007"}
        assert follow("Log in") == "plant-7\n"

        pid = re.search(r"pid=(\d+)", follow("Revoke a site's key"))[1]
        server.run(f"kill {pid}")
        assert tunnel.wait(PATIENCE_S) == 255
        assert "Permission denied (publickey)" in refusal(forward, forward)


def test_systemd_accepts_the_unit(tmp_path):
    require_peer("ssh")
    (unit := tmp_path / Path(UNIT.split()[1]).name).write_text(UNIT)
    done = subprocess.run(
        [require_peer("systemd-analyze"), "verify", unit], capture_output=True, text=True, check=False
    )
    assert (done.returncode, unit.name in done.stderr) == (0, False), done.stderr
