"""Defines what becomes of a request at a site, in the words that every command prints. No I/O."""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final


class Status(StrEnum):
    """The result at one site. The values appear in `--json` output."""

    ANSWERED = "answered"
    """The site has carried out the request. A job that reads the answer turns this into one of the next five."""
    APPLIED = "applied"
    IN_SYNC = "in sync"
    DIFFERS = "differs"
    UPGRADED = "upgraded"
    RESTARTED = "restarted"
    UNKNOWN = "unknown"
    """Nothing shows what the site has."""
    QUEUED = "queued"
    """The site is not online, and gets the request when it reconnects."""
    REVOKED = "revoked"
    """The site can't connect. It gets the request only if it is admitted again."""
    OFFLINE = "offline"
    """The site is not online, so the request was not sent."""
    NO_ANSWER = "no answer"
    """The site is online, and has not answered in time. The request stays valid until it expires."""
    REFUSED = "refused"
    FAILED = "failed"
    """The site accepted the request, but could not carry it out, and is unchanged."""
    ROLLED_BACK = "rolled back"
    CANCELLED = "cancelled"
    LEFT_OUT = "left out"
    """The request was not sent, because the site would refuse it."""
    SKIPPED = "skipped"
    """The rollout stopped before the request was sent to this site."""


FAILURES: Final = frozenset({Status.REFUSED, Status.NO_ANSWER, Status.FAILED, Status.ROLLED_BACK})
"""The results that count towards stopping a rollout."""


@dataclass(frozen=True, slots=True)
class SiteOutcome:
    """What became of the request at one site."""

    site: str
    status: Status
    reason: str = ""
    answers: Sequence[bytes] = ()
    """For `ANSWERED`, the answer to each of the site's payloads."""


@dataclass(frozen=True, slots=True)
class WaveSent:
    """The core has stored the request for these sites."""

    sites: Sequence[str]
    remaining: int
    """How many sites are in later waves."""
