"""Which ports a dev environment gets: those asked for, else those it had, else the usual ones, else others nearby."""

from __future__ import annotations

import socket
from collections.abc import Callable
from typing import Final

from tidegate_cli.dev.errors import PortTakenError
from tidegate_cli.dev.options import PortWishes
from tidegate_cli.dev.state import Ports
from tidegate_cli.local.topology import NODES

USUAL: Final = Ports(kafka=(19_092, 19_093, 19_094), mqtt=11_883, uplink=11_884)
"""The protocols' own ports and 10,000: they are free where a broker runs, and below those the kernel gives out."""

STEP: Final = 100
"""From a port that is taken to the next one that is tried."""

_TRIES: Final = 50


def choose_ports(
    wishes: PortWishes, saved: Ports | None, is_free: Callable[[int], bool]
) -> tuple[Ports, list[tuple[str, int, int]]]:
    """The ports to use, and what is elsewhere than it would usually be: (what, the taken port, its port now).

    Raises:
        PortTakenError: a port that was asked for is taken, or there for two, or nothing nearby is free.
    """
    chooser = _Chooser(is_free)
    before = saved or USUAL
    wished = wishes.kafka or (None,) * NODES
    for wish in (*wished, wishes.mqtt, wishes.uplink):
        chooser.reserve(wish)
    kafka = tuple(
        chooser.choose(f"core-{number}", wish, usual)
        for number, (wish, usual) in enumerate(zip(wished, before.kafka, strict=True), start=1)
    )
    ports = Ports(
        kafka=kafka,
        mqtt=chooser.choose("the edge", wishes.mqtt, before.mqtt),
        uplink=chooser.choose("the uplink", wishes.uplink, before.uplink),
    )
    return ports, chooser.moved


class _Chooser:
    def __init__(self, is_free: Callable[[int], bool]) -> None:
        self.moved: list[tuple[str, int, int]] = []
        self._is_free = is_free
        self._given: set[int] = set()

    def reserve(self, port: int | None) -> None:
        if port is None:
            return
        if port in self._given:
            raise PortTakenError(f"port {port} is asked for twice", hint="give each its own")
        if not self._is_free(port):
            raise PortTakenError(
                f"port {port} of 127.0.0.1 is taken by another program",
                hint=f"see which with `ss -ltnp sport = :{port}`, or leave the option away to get a free one",
            )
        self._given.add(port)

    def choose(self, what: str, wish: int | None, usual: int) -> int:
        if wish is not None:
            return wish
        for port in range(usual, min(usual + _TRIES * STEP, 65_536), STEP):
            if port not in self._given and self._is_free(port):
                self._given.add(port)
                if port != usual:
                    self.moved.append((what, usual, port))
                return port
        raise PortTakenError(f"no port near {usual} is free for {what}", hint="give one with an option; see --help")


def is_free(port: int) -> bool:
    """Whether something could listen on the port of 127.0.0.1 now."""
    try:
        socket.create_server(("127.0.0.1", port)).close()
    except OSError:
        return False
    return True
