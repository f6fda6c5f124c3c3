"""What an operator should know of an uplink: kept for metrics, `/readyz` and presence, and logged when it changes."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Final

import structlog

from tidegate_edge.uplink.link import Meter
from tidegate_wire.address import Address
from tidegate_wire.uplink.event import CLOCK_UNSET
from tidegate_wire.uplink.messages import TWIN_MS, Welcome

CLOCK_OFFSET_MS_MAX: Final = 10_000
"""Beyond it no time service is at work."""
TIME_S_MIN: Final = 1_735_689_600
"""2025: a clock that shows less was never set."""
TIME_SYNCHRONIZED: Final = Path("/run/systemd/timesync/synchronized")
"""systemd-timesyncd has the folder while it runs, and makes the file once it has set the clock."""
REASONS_MAX: Final = 100
"""That are remembered as logged."""

NO_BRIDGE: Final = "connected, but no bridge answers: is one running, does it reach the core, does the broker let it?"
STALLED: Final = "the link seems to be cut: what was sent is not answered"

log = structlog.get_logger()


class Condition:
    """One uplink, since the edge started."""

    def __init__(self, address: Address) -> None:
        self.trouble = "not connected yet"
        """Why events do not get to the core; empty while they do."""
        self.connects = 0
        self.address = ""
        """Where the uplink comes from, as the bridge sees it."""
        self.sent = Meter(time.monotonic())
        self.received = Meter(time.monotonic())
        self._uplink = str(address)
        self._logged: set[tuple[str, str]] = set()
        self._twin = ""
        self._twin_until_s = 0.0
        self._bridge_clock_ms: tuple[float, float] | None = None
        """How far the bridge's clock is ahead of the monotonic one here, at least and at most."""
        self._is_clock_off = False
        self._awaits_time = TIME_SYNCHRONIZED.parent.is_dir()

    @property
    def twin_address(self) -> str:
        """Where another edge with this id connects from; empty: none did lately."""
        return self._twin if time.monotonic() < self._twin_until_s else ""

    @property
    def clock_offset_ms(self) -> int | None:
        """How far this machine's clock is certainly ahead of the bridge's; None before a bridge told the time."""
        if self._bridge_clock_ms is None:
            return None
        least, most = self._bridge_clock_ms
        own = 1000 * (time.time() - time.monotonic())
        return round(own - min(max(own, least), most))

    @property
    def bytes_per_day(self) -> tuple[int, int]:
        """Sent, and received."""
        now_s = time.monotonic()
        return self.sent.per_day(now_s), self.received.per_day(now_s)

    def carried(self, sent_bytes: int, received_bytes: int) -> None:
        """The link carried so many bytes."""
        now_s = time.monotonic()
        self.sent.add(now_s, sent_bytes)
        self.received.add(now_s, received_bytes)

    def fails(self, event: str, reason: str) -> None:
        """Events do not get to the core."""
        self.trouble = reason
        self.warn(event, reason)

    def warn(self, event: str, reason: str) -> None:
        """Each reason is logged once, until the uplink has come back."""
        if (event, reason) not in self._logged:
            if len(self._logged) >= REASONS_MAX:
                self._logged.clear()
            self._logged.add((event, reason))
            log.warning(event, address=self._uplink, reason=reason)

    def works(self) -> None:
        """A bridge answers."""
        if self.trouble in (NO_BRIDGE, STALLED):
            log.info("uplink.answered_again", address=self._uplink)
        if self.trouble:
            self.trouble = ""
            self._logged.clear()

    def welcomed(self, welcome: Welcome, asked_ms: float, answered_ms: float) -> None:
        """Take what a bridge says of this edge; it did so between the two monotonic times."""
        self.address = welcome.address or self.address
        self.has_twin(welcome.twin_address)
        if welcome.time_ms is not None:
            self._bridge_clock_ms = (welcome.time_ms - answered_ms, welcome.time_ms + 1 - asked_ms)

    def has_twin(self, twin_address: str) -> None:
        """A bridge says where another edge with this id is; empty: it knows of none."""
        if not twin_address:
            return
        if not self.twin_address:
            log.error(
                "uplink.twin",
                reason="another edge has this id",
                address=self.address,
                twin_address=twin_address,
                hint="a copied card? Give one of the two another id and an empty data directory",
            )
        self._twin, self._twin_until_s = twin_address, time.monotonic() + TWIN_MS / 1000

    def clock_header(self) -> str:
        """What an event that arrives now says of its time; empty while nothing speaks against the clock."""
        offset_ms = self.clock_offset_ms
        if offset_ms is not None:
            return str(offset_ms) if abs(offset_ms) > CLOCK_OFFSET_MS_MAX else ""
        self._awaits_time = self._awaits_time and not TIME_SYNCHRONIZED.exists()
        return CLOCK_UNSET if self._awaits_time or time.time() < TIME_S_MIN else ""

    def check_clock(self) -> None:
        """Say when the clock has become wrong, or right."""
        offset_ms = self.clock_offset_ms or 0
        was_off, self._is_clock_off = self._is_clock_off, abs(offset_ms) > CLOCK_OFFSET_MS_MAX
        if self._is_clock_off and not was_off:
            way = "ahead of" if offset_ms > 0 else "behind"
            log.warning(
                "uplink.clock_off",
                offset_ms=offset_ms,
                reason=f"this clock is {abs(offset_ms) / 1000:.0f} s {way} the bridge's, and so are the events' times",
                hint="timedatectl set-ntp true",
            )
        elif was_off and not self._is_clock_off:
            log.info("uplink.clock_right", offset_ms=offset_ms)
