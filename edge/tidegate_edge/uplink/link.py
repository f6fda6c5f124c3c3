"""Measures the uplink's throughput, round-trip time, liveness and traffic. No I/O: callers pass in the time."""

import math
from collections import deque
from collections.abc import Iterable
from typing import Final, NamedTuple

from tidegate_edge.stream_policy import PRIORITY_DEFAULT, PRIORITY_MAX
from tidegate_runtime.backoff import Backoff

FLIGHT_BYTES_MAX: Final = 8 * 1024 * 1024
"""The most bytes of batches in flight.

It covers a round trip of 100 ms at 600 Mbit/s, and a Raspberry Pi can spare it.
"""
FLIGHT_BYTES_START: Final = 24 * 1024
"""The initial limit.

The first batch takes eight seconds on the slowest link, and a fast link reaches the maximum after five batches.
"""
FLIGHT_BYTES_MIN: Final = 6 * 1024
"""The lowest limit. Batches smaller than a third of it would be mostly headers."""
FLIGHT_MS: Final = 6_000.0
"""The data in flight should take the link this long. A new batch waits no longer than that."""
GROWTH_MAX: Final = 12
"""The limit is at most this multiple of what has passed so far, because traffic shapers let a first burst through at
any speed.
"""
PRIORITY_FLIGHT_MS: Final = 1_000.0
PRIORITY_GROWTH_MAX: Final = 2
"""The same two values for streams that differ in priority.

Nothing overtakes within a TCP connection, so its queue must be short.
"""
CAPPED_BATCH_S: Final = 0.5
CAPPED_BATCH_BYTES_MIN: Final = 1_024
"""Under a rate cap, a batch is sized to take a fixed time on the link, but is large enough not to be mostly headers."""
PASSED_OVER_SHARE: Final = 0.1
"""The part of the link that lower priorities share while a higher one has a backlog."""
CEILING_MS: Final = 3_600_000.0
"""The longest time for which batches stay below a size that seemed to end connections."""

STALL_S: Final = 5.0
"""If an answer is missing for this long and no bytes move, the link is reported as down."""
GIVE_UP_S: Final = 20.0
SLOWEST_BYTES_PER_S: Final = 500
UNSEEN_KEEPALIVES_MAX: Final = 4
"""A packet gets the time that the slowest link needs for it, up to this many keep-alives.

A proxy, as in a satellite modem, may accept bytes at once and forward them slowly.
"""

QUICK_PING_S: Final = 4.0
"""With `STALL_S`, a link failure shows within 10 s. Pinging this often all day would cost about 5 MB."""
QUICK_PINGS_DAY_MAX: Final = 120
"""The most fast pings a day.

They last eight minutes and take 24 kB, which is what keep-alives and reports leave of 0.5 MB.
"""
ATTENTION_GAP_S: Final = 5.0
ATTENTION_S: Final = 15.0
"""Two requests within the gap come from a person and not from a scraper. Pings are then fast for this long."""

_HOUR_S: Final = 3_600
_DAY_S: Final = 24 * _HOUR_S

START_MS: Final = 5_000.0
"""The timeout before the first measurement.

It is generous, because a needless retransmission is costly on a slow link.
"""
MIN_MS: Final = 1_000.0
"""The shortest timeout. A healthy core may need half a second to sync its disks."""
DIRECT_MIN_MS: Final = 5_000.0
"""The same if no other broker can lose a batch. A retransmission would only add to a busy bridge's work."""
MAX_MS: Final = 60_000.0
"""The longest timeout, even after exponential backoff."""


class RetransmissionTimeout:
    """Computes the retransmission timeout from measured round trips."""

    __slots__ = ("_smoothed_ms", "_variation_ms", "is_direct")

    def __init__(self) -> None:
        self.is_direct = False
        self._smoothed_ms: float | None = None
        self._variation_ms = 0.0

    @property
    def smoothed_ms(self) -> float | None:
        """The smoothed round-trip time, or None before the first measurement."""
        return self._smoothed_ms

    def measured(self, round_trip_ms: float) -> None:
        """Take the round trip of something that was sent only once."""
        if self._smoothed_ms is None:
            self._smoothed_ms = round_trip_ms
            self._variation_ms = round_trip_ms / 2
            return
        self._variation_ms += (abs(self._smoothed_ms - round_trip_ms) - self._variation_ms) / 4
        self._smoothed_ms += (round_trip_ms - self._smoothed_ms) / 8

    def timeout_ms(self, retries: int = 0) -> float:
        """How long to wait for the answer to the transmission number `retries` + 1."""
        timeout_ms = START_MS
        if self._smoothed_ms is not None:
            timeout_ms = max(DIRECT_MIN_MS if self.is_direct else MIN_MS, self._smoothed_ms + 4 * self._variation_ms)
        return Backoff(first=timeout_ms, longest=MAX_MS).delay(retries) if retries else min(MAX_MS, timeout_ms)


class RateCap:
    """Spaces messages out, so that the uplink keeps to an average rate.

    A large event is followed by a long pause. Higher priorities skip most of that pause, and make up for it by leaving
    a tenth of the rate unused.
    """

    _MESSAGE_OVERHEAD_BYTES: Final = 250
    _PACKET_OVERHEAD: Final = 1.05
    """The bytes of MQTT, TLS and TCP/IP around a message, and of the acknowledgements that the edge sends for it."""
    _CREDIT_MS: Final = 100.0
    """How much lost time may be made up after a late timer."""
    _YIELD_MS: Final = 1_000.0
    """The longest pause that one message causes for higher priorities."""

    def __init__(self, bytes_per_s: int | None, priorities: Iterable[int]) -> None:
        self.bytes_per_s = bytes_per_s
        self.free_at_ms = dict.fromkeys(sorted(priorities), -math.inf)
        """When the next batch of each priority may be sent."""

    def spend(self, now_ms: float, size_bytes: int, priority: int = PRIORITY_MAX) -> None:
        """A message was sent."""
        if self.bytes_per_s is None:
            return
        cost_ms = 1000 * (self._MESSAGE_OVERHEAD_BYTES + self._PACKET_OVERHEAD * size_bytes) / self.bytes_per_s
        lower_ms = math.inf
        for level, free_at_ms in self.free_at_ms.items():
            pause_ms = cost_ms if lower_ms == math.inf else cost_ms / (1 - PASSED_OVER_SHARE)
            if level > priority:
                pause_ms = min(pause_ms, self._YIELD_MS)
            self.free_at_ms[level] = lower_ms = min(lower_ms, max(free_at_ms, now_ms - self._CREDIT_MS) + pause_ms)


class Ceiling:
    """A limit on the compressed size of batches, inferred from connections that ended. No peer has announced it.

    The link may just have been bad for a while, so the limit rises with the bytes that one connection delivers. If the
    larger batches fail again, the cause is probably their size, and the limit then rises much more slowly.
    """

    _PROOF_FIRST: Final = 2
    _PROOF_GROWTH: Final = 16
    """A connection must deliver this multiple of a size before batches of that size are tried."""

    def __init__(self) -> None:
        self._failed_bytes = self._size_bytes = self._delivered_bytes = 0
        self._proof = self._PROOF_FIRST
        self._until_ms = -math.inf

    def size_bytes(self, now_ms: float) -> int:
        """The size that a batch of several events should not exceed."""
        return self._size_bytes if now_ms < self._until_ms else 2**31

    def failed(self, now_ms: float, size_bytes: int) -> None:
        """Record that connections end whenever a batch of this size is sent."""
        if now_ms >= self._until_ms:
            self._proof = self._PROOF_FIRST
        elif self._size_bytes > self._failed_bytes // 2:
            self._proof *= self._PROOF_GROWTH
        self._size_bytes = min(self.size_bytes(now_ms), size_bytes // 2)
        self._failed_bytes, self._until_ms = size_bytes, now_ms + CEILING_MS

    def delivered(self, size_bytes: int) -> None:
        """Record that the core has stored a batch."""
        self._delivered_bytes += size_bytes
        self._size_bytes = max(self._size_bytes, self._delivered_bytes // self._proof)
        if size_bytes >= self._failed_bytes:
            self._until_ms = -math.inf

    def disconnected(self) -> None:
        """Begin to count for the next connection."""
        self._delivered_bytes = 0


class FlowLimit:
    """Derives the limit on bytes in flight, and the batch size, from how fast the broker's PUBACKs arrive."""

    def __init__(self, priorities: Iterable[int] = (PRIORITY_DEFAULT,), bytes_per_s_max: int | None = None) -> None:
        self.cap = RateCap(bytes_per_s_max, priorities)
        self.ceiling = Ceiling()
        self.has_priorities = len(self.cap.free_at_ms) > 1
        self.bytes_max = self._start_bytes = FLIGHT_BYTES_MIN if self.has_priorities else FLIGHT_BYTES_START
        self.slow_bytes_per_s: float | None = bytes_per_s_max
        """The link's rate, while batches queue for it."""
        self.passed_bytes_max = 0
        """The largest batch that the broker has confirmed."""
        self._fastest_ms = math.inf
        self._share_bytes = FLIGHT_BYTES_MAX

    @property
    def batch_bytes(self) -> int:
        """The target batch size. Several batches fit in the limit, so that the link does not idle between them."""
        if self.cap.bytes_per_s is None:
            return self.bytes_max // 3
        return min(self.bytes_max // 3, max(CAPPED_BATCH_BYTES_MIN, int(CAPPED_BATCH_S * self.cap.bytes_per_s)))

    def confirmed(self, size_bytes: int, queued_bytes: int, after_ms: float, planned_bytes: int = 0) -> None:
        """Record a PUBACK, and how long it took for the `queued_bytes` that were unconfirmed up to this batch.

        The batch used `planned_bytes` of the limit. That exceeds its size if it compressed better than expected.
        """
        self.passed_bytes_max = max(self.passed_bytes_max, size_bytes)
        self._fastest_ms = min(self._fastest_ms, after_ms)
        flight_ms, slow_ms, growth = FLIGHT_MS + 2 * self._fastest_ms, FLIGHT_MS / 2, GROWTH_MAX
        if self.has_priorities:
            flight_ms, growth = PRIORITY_FLIGHT_MS + self._fastest_ms, PRIORITY_GROWTH_MAX
            slow_ms = flight_ms - PRIORITY_FLIGHT_MS / 2
        bytes_per_ms = queued_bytes / max(after_ms, 1.0)
        fitting = int(min(bytes_per_ms * flight_ms, growth * max(queued_bytes, planned_bytes)))
        if after_ms < flight_ms:  # little was sent, so this does not show that more would fail
            fitting = max(fitting, self.bytes_max)
        self.bytes_max = max(FLIGHT_BYTES_MIN, min(self._share_bytes, fitting))
        rates = (1000 * bytes_per_ms if after_ms > slow_ms else None, self.cap.bytes_per_s)
        self.slow_bytes_per_s = min(filter(None, rates), default=None)

    def keep_to(self, share_bytes: int | None) -> None:
        """Stay within a share of the bridge's memory. With None, the limit may grow again."""
        self._share_bytes = FLIGHT_BYTES_MAX if share_bytes is None else min(share_bytes, FLIGHT_BYTES_MAX)
        self.bytes_max = max(FLIGHT_BYTES_MIN, min(self.bytes_max, self._share_bytes))

    def disconnected(self) -> None:
        """Forget the measured rate, because the next connection may use another link."""
        self.bytes_max = min(self.bytes_max, self._start_bytes)
        self._fastest_ms = math.inf
        self.ceiling.disconnected()


class TcpState(NamedTuple):
    """The kernel's state of a connection's sending side."""

    acked_bytes: int = 0
    has_queue: bool = False
    is_retransmitting: bool = False


class Liveness:
    """Distinguishes a slow connection from a dead one. It is alive while answers arrive or queued bytes move.

    `patience` multiplies the time that a packet may be in transit without a sign of progress.
    """

    def __init__(self, keepalive_s: int, patience: int = 1) -> None:
        self.keepalive_s = keepalive_s
        self.is_stalled = False
        """The link is probably down. That is reported, but the connection is kept for now."""
        self.is_dead = False
        self._patience = patience
        self._asked_s = 0.0
        self._still_since_s: float | None = None
        self._usual_wait_s = 0.0
        self._tcp = TcpState()

    def asked(self, now_s: float) -> None:
        """Record that a packet was sent that needs an answer."""
        self._asked_s = now_s
        if self._still_since_s is None:
            self._still_since_s = now_s

    def answered(self, now_s: float, *, is_waiting: bool) -> None:
        """Record an answer. `is_waiting` says whether other packets are still unanswered."""
        if self._still_since_s is not None:
            self._usual_wait_s = max(now_s - self._still_since_s, 0.8 * self._usual_wait_s)
        self._still_since_s = now_s if is_waiting else None
        self.is_stalled = False

    def is_quiet(self, now_s: float, for_s: float) -> bool:
        """Whether nothing has been sent for this long, and no answer is pending."""
        return self._still_since_s is None and now_s - self._asked_s >= for_s

    def wants_ping(self, now_s: float) -> bool:
        """Whether a ping is needed, because nothing else shows that the connection is alive."""
        return self.is_quiet(now_s, self.keepalive_s)

    def look(self, now_s: float, tcp: TcpState, oldest_bytes: int) -> None:
        """Check the connection again. The oldest unanswered packet has `oldest_bytes`."""
        before, self._tcp = self._tcp, tcp
        if self._still_since_s is None:
            return
        if before.has_queue and tcp.acked_bytes > before.acked_bytes:
            self._still_since_s = now_s
        still_s = now_s - self._still_since_s
        unseen_s = min(oldest_bytes / SLOWEST_BYTES_PER_S, UNSEEN_KEEPALIVES_MAX * self.keepalive_s)
        give_up_s = min(GIVE_UP_S, self.keepalive_s) + (0 if tcp.is_retransmitting else unseen_s * self._patience)
        self.is_stalled = still_s > max(STALL_S, 2 * self._usual_wait_s)
        self.is_dead = still_s > max(give_up_s, 2 * self._usual_wait_s)


class FastPings:
    """Tracks whether anyone is checking the uplink's state, and how many fast pings are left for that."""

    def __init__(self) -> None:
        self._asked_s = self._until_s = self._counted_s = self._watched_until_s = -math.inf
        self._pings = 0.0

    def asked(self, now_s: float) -> None:
        """Somebody has read the edge's metrics or its readiness."""
        if now_s - self._asked_s <= ATTENTION_GAP_S:
            self._until_s = now_s + ATTENTION_S
        self._asked_s = now_s

    def watched(self, now_s: float, for_s: float) -> None:
        """Note that a monitor is watching.

        Pings are not counted then, because they are small compared with its reports.
        """
        self._watched_until_s = max(self._watched_until_s, now_s + for_s)

    def take_ping(self, now_s: float) -> bool:
        """Whether to ping a connection that has been quiet for `QUICK_PING_S`."""
        if now_s < self._watched_until_s:
            return True
        earned = (now_s - self._counted_s) * QUICK_PINGS_DAY_MAX / _DAY_S
        self._pings, self._counted_s = min(QUICK_PINGS_DAY_MAX, self._pings + earned), now_s
        is_granted = now_s < self._until_s and self._pings >= 1
        self._pings -= is_granted
        return is_granted


class Meter:
    """Counts the bytes of one direction, in total and per day."""

    def __init__(self, now_s: float) -> None:
        self.total_bytes = 0
        self._hours = deque([(now_s, 0)], maxlen=25)
        """When each of the last hours began, and the total by then."""

    def add(self, now_s: float, size_bytes: int) -> None:
        """Count the bytes that the link has carried."""
        if now_s - self._hours[-1][0] >= _HOUR_S:
            self._hours.append((now_s, self.total_bytes))
        self.total_bytes += size_bytes

    def per_day(self, now_s: float) -> int:
        """Return the daily rate over the last 24 hours.

        The period counts as at least ten minutes, so that a handshake does not inflate it.
        """
        since_s, before = next((hour for hour in self._hours if now_s - hour[0] <= _DAY_S), (now_s, self.total_bytes))
        return round((self.total_bytes - before) * _DAY_S / max(now_s - since_s, 600))
