"""Chooses which status reports a single snapshot needs. It does no I/O.

A site's earlier reports give its rates, the figures that a last will lacks, and the history of its receipts. A single
snapshot uses the rates only to judge a backlog and to estimate that of a site which is not online, and the history only
after the core has lost events. Most sites of a large fleet need none of that, and decoding takes most of the time.
"""

from collections.abc import Iterator, Mapping, Sequence

from tidegate import Event
from tidegate.site_state import BridgeRecord, SiteRecord, SiteRule, SiteState
from tidegate_admin.observe.state.reports import EdgeReport, decode_edge


def needed_reports(
    events: Sequence[Event], bridges: Mapping[str, BridgeRecord] | None, now_ms: int, *, was_restored: bool
) -> Iterator[tuple[Event, EdgeReport | None]]:
    """Yield the needed records of `tidegate.edges` in their order, each with its report if that can be read."""
    newest = {event.device: event for event in events}
    reports = {id(event): _decode(event) for event in newest.values()}
    records = {
        name: SiteRecord(report.status, report.written_ms, report.writer)
        for name, event in newest.items()
        if (report := reports[id(event)]) and report.status.edge == name
    }
    rule = SiteRule(records.values(), bridges, now_ms)
    at_rest = {name for name, one in records.items() if _is_settled(one) and rule.judge(one).state is SiteState.ONLINE}
    reports |= {id(one): _decode(one) for one in events if one.device not in at_rest and id(one) not in reports}
    needs_all = was_restored or any(report and report.status.resends for report in reports.values())

    def lacks_accounts(name: str) -> bool:
        """An older bridge does not mark the reports of a site that has had accounts."""
        return records[name].report.accounts != "present"

    for event in events:
        if id(event) in reports:
            yield event, reports[id(event)]
        elif needs_all or not event.payload or (lacks_accounts(event.device) and b'"present"' in event.payload):
            yield event, _decode(event)


def _decode(event: Event) -> EdgeReport | None:
    return decode_edge(event.payload, event.event_time_ms, event.headers) if event.payload else None


def _is_settled(record: SiteRecord) -> bool:
    """Whether the report shows that nothing waits at the site, and proves its complete time by itself."""
    report = record.report
    is_empty = not report.backlog_events and all(stream.freed == stream.stored for stream in report.streams)
    return (
        report.time_ms > 0
        and report.complete_ms is not None
        and is_empty
        and not (report.checks or report.twin_address)
    )
