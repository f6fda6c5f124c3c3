"""Tests the choice between requested, saved and default ports, and what happens when they are in use."""

import socket
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate_devtools.dev.errors import PortTakenError
from tidegate_devtools.dev.options import STEP, USUAL, RequestedPorts, choose_ports, is_free
from tidegate_devtools.dev.state import Ports


def free_but(*taken: int) -> Callable[[int], bool]:
    return lambda port: port not in taken


def test_where_everything_is_free_the_usual_ports_are_taken() -> None:
    assert choose_ports(RequestedPorts(), None, free_but()) == (USUAL, [])


def test_saved_ports_come_before_the_usual_ones() -> None:
    saved = Ports(kafka=(20_001, 20_002, 20_003), mqtt=20_004, uplink=20_005)
    assert choose_ports(RequestedPorts(), saved, free_but()) == (saved, [])


def test_a_port_that_is_taken_is_moved_and_that_is_said() -> None:
    ports, moved = choose_ports(RequestedPorts(), None, free_but(19_093, 11_883, 11_983))
    assert ports.kafka == (19_092, 19_093 + STEP, 19_094)
    assert ports.mqtt == 11_883 + 2 * STEP
    assert moved == [("core-2", 19_093, 19_193), ("the edge", 11_883, 12_083)]


def test_a_port_that_was_asked_for_is_never_moved() -> None:
    wishes = RequestedPorts(kafka=(1111, 2222, 3333), mqtt=4444, uplink=5555)
    assert choose_ports(wishes, USUAL, free_but())[0] == Ports(kafka=(1111, 2222, 3333), mqtt=4444, uplink=5555)
    with pytest.raises(PortTakenError, match="2222"):
        choose_ports(wishes, USUAL, free_but(2222))
    with pytest.raises(PortTakenError, match="twice"):
        choose_ports(RequestedPorts(mqtt=7777, uplink=7777), None, free_but())


@given(st.sets(st.sampled_from([*USUAL.kafka, USUAL.mqtt, USUAL.uplink, *(USUAL.mqtt + STEP * n for n in range(5))])))
def test_ports_are_free_and_all_different_whatever_is_taken(taken: set[int]) -> None:
    ports, moved = choose_ports(
        RequestedPorts(uplink=USUAL.mqtt + STEP), None, lambda port: port not in taken or port == 11_983
    )
    chosen = [*ports.kafka, ports.mqtt, ports.uplink]
    assert len(set(chosen)) == len(chosen)
    assert all(port not in taken or port == ports.uplink for port in chosen)
    assert ports.uplink == 11_983
    assert {what for what, _, _ in moved} <= {"core-1", "core-2", "core-3", "the edge"}


def test_where_nothing_nearby_is_free_it_is_said() -> None:
    with pytest.raises(PortTakenError, match="core-1"):
        choose_ports(RequestedPorts(), None, lambda _: False)


def test_a_port_with_a_listener_is_not_free() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        assert not is_free(port)
    assert is_free(port)
