"""Two bridges behind a real HAProxy, with the commands and the configuration of docs/operate/load-balancer.md."""

import json
import os
import socket
import ssl
import sys
from contextlib import ExitStack

import pytest
from paho.mqtt import publish

from tests.support.markdown import manual, programs_of
from tests.support.peers import require_peer
from tests.support.ports import free_ports
from tests.support.processes import Process
from tests.support.server import PATIENCE_S, Machine, systemctl

pytestmark = [pytest.mark.long, pytest.mark.peer("haproxy"), pytest.mark.timeout(900)]

BALANCER = "127.0.0.10"
"""No bridge has this address, so a certificate is valid for it only because of the manual's commands."""


def local_page(first, second, uplink, join):
    places = {"lb.example.com:8883": f"{BALANCER}:{uplink}", "lb.example.com:8884": f"{BALANCER}:{join}"}
    for host, ports in (("gw.example.com", first.ports), ("bridge-2.example.com", second.ports)):
        places[f"{host}:8883 check port 9102"] = f"127.0.0.1:{ports['uplink']} check port {ports['metrics']}"
        places[f"{host}:8884"] = f"127.0.0.1:{ports['join']}"
        places[host] = "localhost"
    page = manual("operate/load-balancer")
    for name, local in {**places, "lb.example.com": BALANCER}.items():
        page = page.replace(name, local)
    assert "example.com" not in page
    return page


def logged(machine):
    lines = (machine.root / "tidegate-bridge.log").read_text().split("\n")[:-1]
    return [json.loads(line) for line in lines if line.startswith("{")]


def welcomed(machine):
    return {line["edge"] for line in logged(machine) if line["event"] == "edge_welcomed"}


def add_bridge(first, second, directory, advertise):
    command = [sys.executable, "-m", "tidegate", "server", "add", "bridge", "--host=127.0.0.1", f"--host={BALANCER}"]
    with Process([*command, "--wait"], directory / "signer.log", env=os.environ | first.env) as signer:
        signer.wait_for_log("server join ey", PATIENCE_S)
        token = "ey" + signer.output().partition("server join ey")[2].split()[0]
        listeners = {"listen": "uplink", "join_listen": "join", "metrics_listen": "metrics"}
        options = (f"--set={name}=127.0.0.1:{second.ports[port]}" for name, port in listeners.items())
        second.must("server", "join", token, *options, f"--set=advertise={advertise}")


def test_sites_join_deliver_and_fail_over_through_haproxy(tmp_path):
    with ExitStack() as stack:
        first, second, *sites = (stack.enter_context(Machine(tmp_path / name)) for name in ("gw", "two", "a", "b"))
        uplink, join = free_ports(2)
        # The bridges' own addresses never answer a site, as behind a firewall.
        silent = [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(2)]
        metrics = f"--set=bridge.metrics_listen=127.0.0.1:{first.ports['metrics']}"
        first.must(*first.server_install(metrics, f"--set=bridge.advertise=127.0.0.1:{silent[0]}"))
        page = local_page(first, second, uplink, join)
        first.follow(page)
        (config := tmp_path / "haproxy.cfg").write_text(*programs_of(page, "conf"))
        command = [require_peer("haproxy"), "-db", "-f", str(config)]
        haproxy = stack.enter_context(Process(command, tmp_path / "haproxy.log"))

        haproxy.wait_for_log("uplink/bridge-2 is DOWN", PATIENCE_S)
        haproxy.wait_for_log("join/bridge-2 is DOWN", PATIENCE_S)  # HAProxy logs UP only after DOWN
        add_bridge(first, second, tmp_path, f"127.0.0.1:{silent[1]}")
        haproxy.wait_for_log("uplink/bridge-2 is UP", PATIENCE_S)
        haproxy.wait_for_log("join/bridge-2 is UP", PATIENCE_S)
        for name, site in zip("ab", sites, strict=True):
            site.must(*site.edge_join(first.token(name)))
        sent = []

        def deliver():
            for site in sites:
                sent.append(f"reading-{len(sent)}-end")
                publish.single("meter", sent[-1], qos=1, hostname="127.0.0.1", port=site.ports["devices"])
            read = first.must("tail", "events", "--from=earliest", f"--count={len(sent) + 2}").stdout  # and the joins
            assert {read.count(one) for one in sent} == {1}

        deliver()
        assert not [line for one in (first, second) for line in logged(one) if "refused" in line["event"]]

        context = ssl.create_default_context(cafile=first.etc / "pki/authority.crt")
        with ExitStack() as crowd:  # all from one address
            plain = (socket.create_connection((BALANCER, join), PATIENCE_S) for _ in range(200))
            for client in [crowd.enter_context(context.wrap_socket(one, server_hostname=BALANCER)) for one in plain]:
                client.sendall(b'{"ask": "status"}\n')
                assert "closed" in json.loads(client.recv(1024))

        systemctl(first, "stop", "bridge")
        deliver()
        assert welcomed(second) == {"a", "b"}
        haproxy.wait_for_log("uplink/bridge-1 is DOWN", PATIENCE_S)
        systemctl(first, "start", "bridge")
        haproxy.wait_for_log(
            "uplink/bridge-1 is UP", PATIENCE_S, downs := haproxy.output().count("uplink/bridge-1 is DOWN")
        )
        second.kill()
        deliver()
        assert welcomed(first) == {"a", "b"}

        systemctl(first, "stop", "core")
        haproxy.wait_for_log("uplink/bridge-1 is DOWN", PATIENCE_S, downs + 1)
