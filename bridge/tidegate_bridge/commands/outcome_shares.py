"""Bounds how much each edge can write to `tidegate.outcomes`, and so to every bridge's ledger. No I/O.

A command bounds its own outcomes, because each status is stored once. A command to all devices does not, because the
edge names the devices, so it has a budget. Everything else is charged to the edge's allowance. An honest edge needs
that only after the core was restored, or while a bridge that has just started is still reading the commands.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable, Sequence
from typing import Final

from tidegate_bridge.uplink.allowance import Allowance
from tidegate_wire.uplink.commands import ALL, Outcome

BROADCAST_BYTES_MAX: Final = 16 * 1024 * 1024
"""For one command to all devices of an edge. It is enough for 10,000 devices that answer with a kilobyte each."""
BROADCASTS_MAX: Final = 200_000
"""The budgets that are remembered. The one that was used longest ago is dropped, and is full again."""
ALLOWANCE_BYTES: Final = 8 * 1024 * 1024
"""An edge may use this much at once, and as much again each day. It covers a full queue of commands."""


class OutcomeShares:
    """The shares of all edges at one bridge."""

    def __init__(self) -> None:
        self._allowance = Allowance(burst=ALLOWANCE_BYTES, per_s=ALLOWANCE_BYTES / 86_400)
        self._broadcast_bytes: OrderedDict[tuple[str, str], int] = OrderedDict()

    def admit(
        self, edge: str, outcomes: Sequence[Outcome], device_of: Callable[[str, str], str | None], now_s: float
    ) -> bool:
        """Charge the new outcomes of one poll, or return False if the edge has to wait. `now_s` is monotonic.

        `device_of(edge, id)` returns the device of a command, or None if there is no such command.
        """
        broadcasts: Counter[tuple[str, str]] = Counter()
        other_bytes = 0
        for outcome in outcomes:
            device, command = device_of(edge, outcome.id), (edge, outcome.id)
            if device == ALL != outcome.device and self._broadcast_bytes.get(command, 0) < BROADCAST_BYTES_MAX:
                broadcasts[command] += len(outcome.encode())
            elif device != outcome.device:
                other_bytes += len(outcome.encode())
        if other_bytes:
            if self._allowance.wait_s(edge, now_s):
                return False
            self._allowance.take(edge, now_s, other_bytes)
        for command, size_bytes in broadcasts.items():
            self._broadcast_bytes[command] = self._broadcast_bytes.pop(command, 0) + size_bytes
        while len(self._broadcast_bytes) > BROADCASTS_MAX:
            self._broadcast_bytes.popitem(last=False)
        return True
