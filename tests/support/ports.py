"""TCP ports for programs that can't listen on port 0, or that come back on the port they had."""

import contextlib
import itertools
import os
import random
import socket
from collections.abc import Iterator
from typing import Final

_PORTS: Final = range(20_000, 32_000)
"""Below those that the kernel takes for outgoing connections: a port stays free until its program is there, and while
it is down. Above those that `tidegate dev` takes by itself."""
_PORTS_EACH: Final = 1_000
"""For each of the processes that tests run in, so that no two of them choose the same."""


def _own_ports() -> Iterator[int]:
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) % (len(_PORTS) // _PORTS_EACH)
    own = list(_PORTS[worker * _PORTS_EACH : (worker + 1) * _PORTS_EACH])
    random.SystemRandom().shuffle(own)
    return itertools.cycle(own)


_in_turn: Final = _own_ports()
"""So that a port comes again only after all others: a test asks for several before its programs are there."""


def free_port() -> int:
    """A port on 127.0.0.1 that was free a moment ago, and that was not given out lately."""
    for port in itertools.islice(_in_turn, _PORTS_EACH):
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(("127.0.0.1", port))
            return port
    raise AssertionError("no free ports")


def free_ports(count: int) -> list[int]:
    """As many, all different."""
    return [free_port() for _ in range(count)]
