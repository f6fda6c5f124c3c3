"""Checks the edges' status reports before they are written to the core."""

from dataclasses import replace

from tidegate_bridge.status.edge_reports import EdgeReports, read_edges_report
from tidegate_bridge.status.report_pacing import Report, ReportPacing
from tidegate_bridge.status.site_status import SiteStatus
from tidegate_bridge.status.unchecked_reports import without_claims
from tidegate_bridge.status.uplink_stats import RefusalLog, UplinkStats
from tidegate_bridge.uplink.rollback_fence import RollbackFence
from tidegate_wire.uplink.bridge_list import MOVED
from tidegate_wire.uplink.messages import UplinkMessageError
from tidegate_wire.uplink.status_report import STATUS_REPORT_BYTES_MAX
from tidegate_wire.uplink.topics import UplinkKind


class ReportIntake:
    """Passes status reports to `edge_reports`, as fast as `pacing` allows."""

    def __init__(
        self,
        edge_reports: EdgeReports,
        *,
        fence: RollbackFence,
        sites: SiteStatus,
        refusal_log: RefusalLog,
        stats: UplinkStats,
    ) -> None:
        self.pacing = ReportPacing(self._read_report)
        self._edge_reports = edge_reports
        self._fence = fence
        self._sites = sites
        self._refusal_log = refusal_log
        self._stats = stats

    def receive(self, edge: str, payload: bytes, *, is_retained: bool) -> None:
        """Take a status report. Raises `UplinkMessageError` if it is too large."""
        if len(payload) > STATUS_REPORT_BYTES_MAX:
            raise UplinkMessageError(f"presence: {len(payload)} bytes; the limit is {STATUS_REPORT_BYTES_MAX}")
        self.pacing.put(Report(edge, self._checked_claims(edge, payload), is_retained))

    def withdraw_claims(self) -> None:
        """Remove the claims of held edges from the reports that wait, because the core has lost events."""
        self.pacing.amend(self._checked_claims)
        self._edge_reports.writer.amend(self._checked_claims)

    def _checked_claims(self, edge: str, report: bytes) -> bytes:
        return without_claims(report) if self._fence.edges.is_held(edge) else report

    def _note_move(self, edge: str) -> None:
        """Stop counting the edge here, and write nothing: its new bridge has its last will, and gets its reports."""
        roster = self._edge_reports.roster
        if (state := roster.state_of(edge)) is not None:
            roster.note(replace(state.last, online=False), state.heard_s or 0.0)
            state.has_moved = True

    def _read_report(self, report: Report) -> None:
        if report.edge in self._sites.shut_out:  # it was removed while the report waited
            return
        if report.payload == MOVED:
            self._note_move(report.edge)
            return
        try:
            presence = read_edges_report(report.edge, report.payload)
        except UplinkMessageError as error:
            self._refusal_log.unreadable(report.edge, UplinkKind.STATUS_REPORT, error)
        else:
            self._stats.passed_over += not self._edge_reports.put(
                presence, report.payload, is_retained=report.is_retained
            )
