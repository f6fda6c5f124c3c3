"""Explains why an edge has not carried out a command that was addressed to the edge itself. No I/O."""

from __future__ import annotations

from datetime import UTC, datetime

from tidegate_wire.uplink.commands import UNKNOWN_HANDLER, Outcome
from tidegate_wire.uplink.status_report import StatusReport


def takes_no_commands(report: StatusReport | None) -> bool:
    """Whether the edge is of version 0.1, which never fetches a command. Only its reports lack `linger_ms`."""
    return report is not None and report.online and report.linger_ms is None


def too_old(report: StatusReport | None) -> str:
    """Return the message for an edge whose version lacks a feature."""
    software = f" ({report.software})" if report is not None and report.software else ""
    return f"its edge is too old for this{software}; upgrade Tidegate at the site"


def why_refused(outcome: Outcome, report: StatusReport | None) -> str:
    """Return the reason for a final outcome that is not an answer."""
    return too_old(report) if outcome.reason.startswith(UNKNOWN_HANDLER) else outcome.reason or outcome.status.value


def why_offline(report: StatusReport | None) -> str:
    """Return what the core knows about a site that is not online."""
    if report is None:
        return "the site has not connected yet"
    try:
        return f"the site has been offline since {datetime.fromtimestamp(report.time_ms / 1000, UTC):%F %T} UTC"
    except (OverflowError, ValueError, OSError):
        return "the site is offline"
