"""A pytest plugin that fails the test which leaks a socket while it runs a gateway.

Python warns of an unclosed socket when it collects it as garbage. That may happen many tests later, and the warning
then fails a test that did nothing wrong. So a gateway notes the open sockets when it starts, and its teardown asks for
a check. The check follows the teardown of the test, because a test or a fixture may close a client after the gateway.

Two kinds of new sockets are no leak. A fixture with a wider scope than a test owns the sockets that it has opened. A
connection whose peer is still alive belongs to such a fixture too, because all that the test started has stopped.
"""

import gc
import os
import socket
import warnings
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.waiting import wait_until

CLOSING_S = 5.0
"""How long another thread may take to close its sockets."""

_TCP_ESTABLISHED = 1
_SO_PEERNAME = 28
"""Unlike getpeername(2), this option also returns the peer of a connection that was reset."""

_at_gateway_starts = []
_of_wider_fixtures = set()


def open_sockets():
    """Return the descriptor of each socket of this process, by the socket's inode."""
    found = {}
    for link in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            if (target := os.readlink(link)).startswith("socket:"):  # noqa: PTH115 # the target is no path
                found[target] = int(link.name)
    return found


def check_after_test(at_start):
    """Fail the current test if a socket that is not in `at_start` outlives it."""
    _at_gateway_starts.append(at_start)


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef):
    if fixturedef.scope == "function":
        return (yield)
    before = open_sockets()
    try:
        return (yield)
    finally:
        _of_wider_fixtures.update(open_sockets().keys() - before.keys())


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown():
    try:
        result = yield
    finally:
        starts = _at_gateway_starts.copy()
        _at_gateway_starts.clear()
    if starts:
        _check(set.intersection(*map(set, starts)) | _of_wider_fixtures)
    return result


def _check(allowed):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", ResourceWarning)
        gc.collect()
    unclosed = [str(warning.message) for warning in caught if warning.category is ResourceWarning]
    assert not unclosed, f"the test has leaked: {unclosed}"
    suspects = open_sockets().keys() - allowed  # a client that keeps reconnecting has a new socket each time

    def leaks():
        return [text for inode, number in open_sockets().items() if inode in suspects and (text := _leak(number))]

    wait_until(leaks, CLOSING_S, "the test closes the sockets that it has opened", holds=lambda found: not found)


def _leak(descriptor):
    """Return the addresses of a TCP socket that has no live peer, and None for any other socket."""
    try:
        view = socket.socket(fileno=descriptor)
    except OSError:  # another thread has closed it
        return None
    try:
        if view.family not in (socket.AF_INET, socket.AF_INET6) or view.type != socket.SOCK_STREAM:
            return None
        if view.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] == _TCP_ESTABLISHED:
            return None
        return "{}:{} -> ".format(*view.getsockname()) + _peer(view)
    except OSError:
        return None
    finally:
        view.detach()


def _peer(view):
    is_v4 = view.family == socket.AF_INET
    try:
        address = view.getsockopt(socket.SOL_SOCKET, _SO_PEERNAME, 16 if is_v4 else 28)
    except OSError:
        return "no peer"
    host = socket.inet_ntop(view.family, address[4:8] if is_v4 else address[8:24])
    return f"{host}:{int.from_bytes(address[2:4])}"
