"""Tests the gateway that other tests run: its wait for the complete time, and its check for leaked sockets."""

import re
import subprocess
import sys

import pytest

from tests.support.commits import CHECKOUT
from tests.support.gateway import Gateway
from tests.support.markdown import manual, programs_of
from tests.support.waiting import NotInTimeError

pytestmark = pytest.mark.slow

TESTS_WITH_SOCKETS = """
import socket
import pytest
from tests.support import socket_leaks
from tests.support.gateway import Gateway

socket_leaks.CLOSING_S = 0.1
kept = []

def connect_to_a_server_that_exits():
    with socket.create_server(("127.0.0.1", 0)) as server:
        client = socket.create_connection(server.getsockname())
        print("addresses: {}:{} -> {}:{}".format(*client.getsockname(), *client.getpeername()))
    return client

@pytest.fixture(scope="module")
def server():
    with socket.create_server(("127.0.0.1", 0)) as server:
        yield server

@pytest.fixture
def closed_later():
    clients = []
    yield clients
    for client in clients:
        client.close()

def test_kept(tmp_path):
    with Gateway(tmp_path):
        kept.append(connect_to_a_server_that_exits())

def test_garbage(tmp_path):
    with Gateway(tmp_path):
        cycle = [socket.create_server(("127.0.0.1", 0))]
        cycle.append(cycle)

def test_after_a_leak(tmp_path):
    with Gateway(tmp_path):
        pass

def test_closed_later(tmp_path, closed_later):
    with Gateway(tmp_path):
        closed_later.append(connect_to_a_server_that_exits())

def test_wider_fixture(tmp_path, request):
    with Gateway(tmp_path):
        kept.append(socket.create_connection(request.getfixturevalue("server").getsockname()))
    request.node.parent.addfinalizer(kept[-1].close)

def test_last():
    pass
"""


def test_settled_waits_for_every_site_and_not_for_an_idle_sites_next_report(tmp_path):
    with Gateway(tmp_path) as gateway:
        near, far = gateway.site, gateway.add_site("far", "reconnect_delay_s_max = 0.2")
        far.add_relay()
        gateway.start("core", "bridge", "edge", "far")
        gateway.settled()  # both have reported, and would now be silent for hours

        far.relay.cut()
        near.publish(3)
        far.publish(200, "meters")
        gateway.settled("edge-1")
        assert near.stored() == near.acknowledged["events"]
        with pytest.raises(NotInTimeError, match=r"last value: \{'far': "):
            gateway.settled(timeout_s=3)

        far.relay.mend()
        gateway.settled()
        assert far.stored() == far.acknowledged["meters"]


def test_a_leaked_socket_fails_the_test_that_opened_it_and_no_other(tmp_path):
    (file := tmp_path / "test_sockets.py").write_text(TESTS_WITH_SOCKETS)
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.socket_leaks", "--disable-plugin-autoload", file]
    printed = subprocess.run(command, cwd=CHECKOUT, capture_output=True, text=True, check=False, timeout=120).stdout
    assert re.findall(r"^ERROR \S*::(\w+)", printed, re.MULTILINE) == ["test_kept", "test_garbage"], printed
    assert "6 passed" in printed
    addresses = re.search(r"^addresses: (.*)", printed, re.MULTILINE)[1]
    assert f"last value: ['{addresses}']" in printed
    assert re.search(r"has leaked: .*unclosed <socket.*laddr=", printed)


def test_the_example_in_the_manual_passes(tmp_path):
    (example,) = programs_of(manual("development/testing", "Write a test with a gateway"))
    exec(example, names := {})
    names["test_a_killed_bridge_loses_nothing"](tmp_path)
