"""Decides how large a recipient's next message may be, and how soon it may go. It does no I/O."""

from enum import Enum, auto
from typing import Final, NamedTuple

from tidegate_runtime.backoff import Backoff
from tidegate_runtime.token_bucket import TokenBucket

BURST_MESSAGES: Final = 10
RETRY_MS: Final = Backoff(first=1_000, longest=60_000)
BYTES_MIN: Final = 140
_SUMMARY_BYTES_MIN: Final = 500
_DOUBTS_BEFORE_PROBE: Final = 4


class Limits(NamedTuple):
    """What a recipient accepts and asks for. A time of 0 turns its feature off."""

    records_max: int = 10_000
    bytes_max: int = 32_768
    """The limit of the text."""
    messages_per_hour_max: int = 60
    carries_records: bool = False
    """Whether a message has each record in full, so that only fewer records make it much smaller."""
    takes_clears: bool = True
    remind_ms: int = 0
    refresh_ms: int = 0
    """How often open alarms are sent again to a recipient that would forget them."""
    hold_ms: int = 0
    """How long a late alarm is shown as open to a recipient that ignores ended ones."""


class Fault(Enum):
    """What a failure is due to."""

    DOWN = auto()
    """The destination or its URL. No other message would have passed."""
    REFUSED = auto()
    """The message's size or content, according to the destination."""
    UNCLEAR = auto()
    """Either of them, as with a timeout or HTTP status 500."""


class Failure(NamedTuple):
    """Why a message was not confirmed."""

    fault: Fault
    reason: str
    """A sentence without secrets."""
    size_bytes: int = 0
    """The size of the message's text, if it is known."""
    wait_s: int = 0
    """The pause that the destination has asked for."""


class Pacing:
    """The rate limit, the delay of retries, and the size of messages.

    After several unclear failures, every second attempt is a probe with a single alarm. If a probe passes and the
    rest fails again, the fault is in the message.
    """

    def __init__(self, limits: Limits) -> None:
        self.alarms_max, self.bytes_max = limits.records_max, limits.bytes_max
        self._limits, per_hour = limits, limits.messages_per_hour_max
        self._bucket = TokenBucket(burst=min(BURST_MESSAGES, per_hour), rate=per_hour / 3_600_000)
        self._wall_ms = self._steady_ms = self._retry_at_ms = self._delay_ms = self._doubts = 0
        self._has_probe_passed = False

    @property
    def is_probing(self) -> bool:
        """Whether the next message is a probe."""
        return self._doubts >= _DOUBTS_BEFORE_PROBE and self._doubts % 2 == 0

    def is_ready(self, now_ms: int) -> bool:
        """Whether a message may go now."""
        steady_ms = self._steady(now_ms)
        return steady_ms >= self._retry_at_ms and self._bucket.wait(steady_ms) < 1

    def is_refusal(self, failure: Failure) -> bool:
        """Whether another message could pass."""
        return failure.fault is Fault.REFUSED or (failure.fault is Fault.UNCLEAR and self._has_probe_passed)

    def confirm(self, now_ms: int, *, is_counted: bool) -> None:
        """Let the next message be larger, and count this one against the rate limit."""
        self._bucket.refill(self._steady(now_ms))
        self._bucket.take(int(is_counted))
        self._has_probe_passed |= self.is_probing
        self._delay_ms = self._doubts = 0
        self.alarms_max = min(2 * self.alarms_max, self._limits.records_max)
        self.bytes_max = min(2 * self.bytes_max, self._limits.bytes_max)

    def back_off(self, failure: Failure, now_ms: int) -> None:
        """Wait after a failure that is no refusal."""
        self._doubts = self._doubts + 1 if failure.fault is Fault.UNCLEAR else 0
        self._wait(now_ms)

    def shrink(self, alarms: int, size_bytes: int) -> bool:
        """Halve a refused message, and return whether that was possible. A shorter summary delays no alarm."""
        self._doubts = 0
        if alarms > 1 and (self._limits.carries_records or size_bytes <= _SUMMARY_BYTES_MIN):
            self.alarms_max = alarms // 2
        elif size_bytes > BYTES_MIN:
            self.bytes_max = max(size_bytes // 2, _SUMMARY_BYTES_MIN if alarms > 1 else BYTES_MIN)
        else:
            return False
        return True

    def start_over(self, now_ms: int) -> None:
        """The smallest message was refused too, so the size was not the cause."""
        self.rest()
        self._wait(now_ms)

    def rest(self) -> None:
        """Let the next message have the full size."""
        self.alarms_max, self.bytes_max = self._limits.records_max, self._limits.bytes_max
        self._doubts, self._has_probe_passed = 0, False

    def _wait(self, now_ms: int) -> None:
        self._delay_ms = RETRY_MS.after(self._delay_ms)
        self._retry_at_ms = self._steady(now_ms) + self._delay_ms

    def _steady(self, now_ms: int) -> int:
        """Return a time that never goes back."""
        self._steady_ms, self._wall_ms = self._steady_ms + max(0, now_ms - self._wall_ms), now_ms
        return self._steady_ms
