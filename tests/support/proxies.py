"""Runs Debian's HTTP proxies. Each context manager yields the proxy's address."""

import os
import socket
import subprocess
import tempfile
from contextlib import contextmanager
from pathlib import Path

from tests.support.peers import require_peer
from tests.support.ports import free_port
from tests.support.waiting import wait_until
from tidegate_runtime.address import Address


@contextmanager
def tinyproxy(directory, *lines, host="127.0.0.1"):
    """Run tinyproxy with these lines of configuration. It logs to tinyproxy.log in the directory."""
    address, file = Address(host, free_port()), directory / "tinyproxy.conf"
    file.write_text("\n".join([f"Listen {host}", f"Port {address.port}", "LogLevel Connect", *lines, ""]))
    with _running([require_peer("tinyproxy"), "-d", "-c", file], address, directory / "tinyproxy.log"):
        yield address


@contextmanager
def squid(username, password, *lines, host="127.0.0.1"):
    """Run squid with a login, in which it allows any character."""
    address = Address(host, free_port())
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        directory.chmod(0o755)  # squid gives up root
        digest = subprocess.check_output(
            [require_peer("openssl"), "passwd", "-apr1", "-stdin"], input=password.encode()
        )
        (directory / "users").write_bytes(f"{username}:".encode() + digest)
        configuration = [
            *(f"http_port {address}", "pid_filename none", "access_log none", "cache_log /dev/null", "cache_mem 0"),
            *("pinger_enable off", "visible_hostname localhost", "dns_nameservers 127.0.0.1", "netdb_filename none"),
            f"auth_param basic program /usr/lib/squid/basic_ncsa_auth {directory}/users",
            *("acl users proxy_auth REQUIRED", *lines, "http_access allow users", "http_access deny all", ""),
        ]
        (directory / "squid.conf").write_text("\n".join(configuration))
        own_name = f"test{os.getpid()}"  # it names squid's shared memory
        command = [require_peer("/usr/sbin/squid"), "-N", "-d1", "-n", own_name, "-f", directory / "squid.conf"]
        with _running(command, address, directory / "squid.log"):
            yield address
        for leftover in Path("/dev/shm").glob(f"{own_name}-*"):
            leftover.unlink()


@contextmanager
def _running(command, address, log):
    def listens():
        assert process.poll() is None, log.read_text()
        with socket.socket() as probe:
            return probe.connect_ex((address.host, address.port)) == 0

    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
        try:
            wait_until(listens, 60, "the proxy listens")
            yield
        finally:
            process.kill()
