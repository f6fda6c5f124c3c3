"""Words why a PostgreSQL sink gets no connection to its database. It does no I/O.

libpq reports no error code for a failed connection, so only its text tells the cases apart. A text that is not listed
here is shown as the reason why the sink is stuck.
"""

import re
from typing import Final

from tidegate.sink_report import SinkReport
from tidegate_admin.observe.state.model import GroupView
from tidegate_admin.units import size
from tidegate_runtime import causes

_STATES: Final = {
    "Connection refused|on socket .*No such file|server closed the connection": "is down",
    "the database system is|server login has been failing": "is starting, recovering or shutting down",
    "timeout expired|timed out|No route to host|is unreachable|resolve host|translate host": "can't be reached",
}
_FULL_BYTES: Final = 16 * 1024**2
"""With less, PostgreSQL can't add a file to its write-ahead log."""


def database_outage(group: GroupView, now_ms: int) -> tuple[SinkReport, str, str] | None:
    """Return the report of an outage, the end of a sentence about the database, and a hint.

    A sink that has started during the outage reports without being a member of its group.
    """
    for report in group.sink_reports[: max(1, len(group.members))]:
        is_fresh = group.members or now_ms - report.time_ms < causes.SINK_STUCK_MS
        state = next((text for pattern, text in _STATES.items() if re.search(pattern, report.problem)), None)
        if report.sink != "postgres" or not is_fresh or state is None:
            continue
        reason = report.problem.partition(" Is the server running")[0].rstrip(".")
        if (usage := report.usage) and usage.disk.free_bytes < _FULL_BYTES:
            hint = (
                f"Free at least {size(4 * _FULL_BYTES)} on that disk or enlarge it, and start PostgreSQL. "
                "Never delete files in pg_wal. See `tidegate manual operate/disk-space`."
            )
            has = "has" if group.members else "last had"
            return report, f"{state}, and {has} only {size(usage.disk.free_bytes)} free on its disk: {reason}", hint
        return report, f"{state}: {reason}", "Check that PostgreSQL runs and can be reached, and read its log."
    return None
