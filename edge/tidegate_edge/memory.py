"""Estimates the most memory that an edge needs, and keeps its process from holding memory that it has freed."""

from __future__ import annotations

import asyncio
import ctypes
import mmap
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import structlog

from tidegate_broker.budget import memory_plan, with_reserve
from tidegate_broker.limits import EndpointLimits
from tidegate_broker.storage.journal import Row
from tidegate_edge.settings import EdgeSettings

DEFAULT_PEAK_BYTES: Final = 480 * 2**20
"""The resident memory of an edge with all default limits reached at once, with a margin. A long test measures it."""

_FORMER_DEFAULTS: Final = {"sessions_max": 20_000, "retained_messages_max": 100_000, "retained_bytes_max": 32 * 2**20}
_CHECK_INTERVAL_S: Final = 0.25
_GROWTH_BYTES: Final = 8 * 2**20
_M_ARENA_MAX: Final = -8

log = structlog.get_logger()


def peak_bytes(limits: Mapping[str, Any]) -> int:
    """Return the measured peak with default limits, adjusted by what these settings change in the broker's plan."""
    own, usual = (
        sum(memory_plan(EdgeSettings.model_construct(**one).endpoint_limits).values()) for one in (limits, {})
    )
    return DEFAULT_PEAK_BYTES + own - usual


def limits_for_stored_state(settings: EdgeSettings, kept: Mapping[str, Sequence[Row]]) -> EndpointLimits:
    """Return the broker's limits. Where a site has stored more than a default now allows, it keeps the former default.

    An upgrade therefore drops no session, and no retained message.
    """
    limits = settings.endpoint_limits
    retained_bytes = sum(len(topic) + len(payload) for topic, _, _, payload, *_ in kept["retained"])
    is_exceeded = {
        "sessions_max": len(kept["sessions"]) > limits.sessions_max
        or len(kept["subscriptions"]) > with_reserve(limits.subscriptions_max),
        "retained_messages_max": len(kept["retained"]) > with_reserve(limits.retained_messages_max),
        "retained_bytes_max": retained_bytes > with_reserve(limits.retained_bytes_max),
    }
    former = {
        name: value
        for name, value in _FORMER_DEFAULTS.items()
        if is_exceeded[name] and name not in settings.model_fields_set
    }
    if former:
        hint = "the site has stored more than today's defaults allow, and may need more than 512 MB; set these limits"
        log.warning("edge.former_limits_kept", **former, hint=hint)
    return settings.model_copy(update=former).endpoint_limits


async def keep_returning_freed_memory() -> None:
    """Whenever the process has grown, make glibc give the free pages inside its heap back to the kernel.

    Large messages leave holes between long-lived objects, which took 150 MB with 1,000 TLS connections. A low mmap
    threshold would prevent them, but it doubles the CPU time of a large message.
    """
    libc = ctypes.CDLL(None)
    if not hasattr(libc, "malloc_trim") or not _resident_bytes():
        return
    libc.mallopt(_M_ARENA_MAX, 1)  # every thread can then reuse what the others have freed
    trimmed_bytes = _resident_bytes()
    while True:
        await asyncio.sleep(_CHECK_INTERVAL_S)
        if _resident_bytes() > trimmed_bytes + _GROWTH_BYTES:
            libc.malloc_trim(0)
            trimmed_bytes = _resident_bytes()


def _resident_bytes() -> int:
    """Return 0 if the kernel does not report it, or the process can't open another file."""
    try:
        return int(Path("/proc/self/statm").read_bytes().split()[1]) * mmap.PAGESIZE
    except OSError:
        return 0
