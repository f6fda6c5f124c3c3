"""What a node counts of its clients' requests: one addition or two a request, none a record."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field

from tidegate_wire.observability.histogram import Histogram


@dataclass(slots=True)
class ApiStats:
    """The requests of one API, by its key."""

    seconds: Histogram = field(default_factory=Histogram)
    """From a request's last byte to its answer; a Fetch that waits for records waits in here. Its count is the number
    of requests that were answered."""
    request_bytes: int = 0
    response_bytes: int = 0

    def answered(self, seconds: float, request_bytes: int, response_bytes: int) -> None:
        """Count a request."""
        self.seconds.observe(seconds)
        self.request_bytes += request_bytes
        self.response_bytes += response_bytes


@dataclass(slots=True)
class RequestStats:
    """Since the start. Only APIs that are served get in, so there are no more of them than the core has."""

    by_api: dict[int, ApiStats] = field(default_factory=dict)
    errors: Counter[tuple[int, int]] = field(default_factory=Counter)
    """Answers that hold an error, by API key and the first error's code."""

    def of(self, api_key: int) -> ApiStats:
        """The requests of one API."""
        found = self.by_api.get(api_key)
        if found is None:
            found = self.by_api[api_key] = ApiStats()
        return found
