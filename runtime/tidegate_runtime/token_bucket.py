"""Allows a burst, and then an even rate (token bucket). It does no I/O."""


class TokenBucket:
    """Starts with `burst` tokens, and gains `rate` tokens in each unit of the caller's clock, up to `burst`.

    The caller decides when it has enough tokens. If it takes more than there are, later tokens pay that debt first.
    """

    __slots__ = ("_burst", "_rate", "_refilled_at", "tokens")

    def __init__(self, *, burst: float, rate: float) -> None:
        self.tokens = burst
        """The tokens at the last `refill`, less those that were taken since. A debt is negative."""
        self._burst = burst
        self._rate = rate
        self._refilled_at = 0.0

    def tokens_at(self, now: float) -> float:
        """Return the tokens that a `refill` at this time would leave."""
        return min(self._burst, self.tokens + (now - self._refilled_at) * self._rate)

    def refill(self, now: float) -> float:
        """Add the tokens that were gained since the last refill, and return how many there are."""
        tokens = self.tokens + (now - self._refilled_at) * self._rate  # no calls, because this may run for each event
        self.tokens, self._refilled_at = tokens if tokens < self._burst else self._burst, now
        return self.tokens

    def take(self, tokens: float, debt_max: float | None = None) -> None:
        """Take tokens as of the last `refill`. A debt beyond `debt_max` is forgiven."""
        self.tokens -= tokens
        if debt_max is not None:
            self.tokens = max(self.tokens, -debt_max)

    def wait(self, now: float) -> float:
        """Return how long it takes until there is a whole token, or 0 if there is one."""
        return max(0.0, (1 - self.tokens_at(now)) / self._rate)
