"""Finds what needs attention after a loss in the core. Each finding sums up all sites."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final

from tidegate.watermarks.lost_periods import UnknownPeriod
from tidegate_admin.observe.state.finding import Finding, some
from tidegate_admin.observe.state.model import RepairView, Snapshot
from tidegate_admin.observe.state.resends import missing_text, period_text
from tidegate_admin.units import count, number_of, when
from tidegate_runtime import causes
from tidegate_runtime.hints import as_root, where_tidegate_runs
from tidegate_wire.uplink.receipts import Check

_REASONS_MAX: Final = 3


def core_losses(snapshot: Snapshot) -> Iterator[Finding]:
    """Report a loss in the core while it is being repaired, and what stays missing."""
    if (repair := snapshot.repair) is None:
        return
    yield from unknown_sites(repair, snapshot.now_ms)
    if names := sorted({name for name, one in repair.resends if one.waiting}):
        text = (
            f"The core has lost events, and these sites are resending them: {some(names)}. "
            f"So far {count(repair.returned)} came back, and {count(repair.waiting)} are waiting."
        )
        hint = "This ends by itself while the sites are online. `tidegate status` shows the progress."
        yield Finding(causes.RESENDING, _subject(names), text, hint)
    yield from withheld_events(repair)
    gone = [one for one in repair.missing if not one.count or one.count > one.kept]
    if recent := [one for one in gone if snapshot.now_ms - one.at_ms < causes.RECENT_MS]:
        text = f"The core has lost events that no site has any more: {missing_text(recent[0])}"
        if len(recent) > 1:
            total = number_of(sum(one.count - min(one.kept, one.count) for one in recent), "events")
            text += f", and {number_of(len(recent) - 1, 'more ranges')}, with {total} in all"
        subject, hint = _subject(sorted({one.edge for one in recent})), "`tidegate status --all` lists them."
        yield Finding(causes.LOST_IN_CORE, subject, f"{text}.", hint, recent[-1].at_ms)


def unknown_sites(repair: RepairView, now_ms: int) -> Iterator[Finding]:
    """Report the sites of which nobody knows what a restore has lost."""
    if repair.restore is not None and (names := repair.unheard):
        text = (
            f"The core was restored {when(repair.restore.to_ms, now_ms)}, and these sites have not reconnected since: "
            f"{some(names)}. Their events since the backup ({when(repair.restore.from_ms, now_ms)}) may be missing."
        )
        hint = f"A site resends when it reconnects. If it is gone for good, run `tidegate site remove {names[0]}`."
        yield Finding(causes.NOT_CHECKED, _subject(names), text, hint, repair.restore.to_ms)
    by_doubt: defaultdict[str, list[UnknownPeriod]] = defaultdict(list)
    for one in repair.unchecked:
        by_doubt[one.doubt].append(one)
    for doubt, periods in by_doubt.items():
        lost, sites = periods[-1].lost, [one.edge for one in periods]
        text = (
            f"It is not known which events of {some(sites)} the restore has lost, "
            f"{period_text(lost.from_ms, lost.to_ms)}: the edge {doubt}."
        )
        hint = "This warning ends a day after the restore; see also a sink's readings_gaps."
        yield Finding(causes.UNKNOWN_LOSS, _subject(sites), text, hint, lost.to_ms, f"unknown loss: {doubt}")


def withheld_events(repair: RepairView) -> Iterator[Finding]:
    """Report the events that only come back at the operator's command."""
    if withheld := [(name, one) for name, one in repair.resends if one.withheld]:
        names, streams = sorted({name for name, _ in withheld}), sorted({one.stream for _, one in withheld})
        reason = withheld[0][1].withheld_reason[:200]
        text = (
            f"The core has lost {number_of(repair.withheld, 'events')} of "
            f"{'streams' if len(streams) > 1 else 'stream'} "
            f"{some(streams)} that these sites still have and withhold: {some(names)}{reason and f' ({reason})'}."
        )
        sites = " ".join(names) if len(names) <= 3 else "--all"
        hint = (
            f"To get them back, run `tidegate site resend {sites}` before the sites delete them. "
            "To give them up, set the stream's keep_delivered_s to 0 at those sites for a minute."
        )
        yield Finding(causes.WITHHELD, _subject(names), text, hint)


def open_checks(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the sites that can't find out whether the core still has their events."""
    by_trouble: defaultdict[str, list[str]] = defaultdict(list)
    slow = []
    for edge in snapshot.edges:
        if not edge.checks or edge.offline:
            continue
        if any(check != Check.PENDING for check in edge.checks.values()):
            by_trouble[edge.check_trouble[:500].removesuffix(".")].append(edge.name)
        elif snapshot.now_ms - edge.checking_since_ms > causes.CHECK_PENDING_MS:
            slow.append(edge.name)
    for index, (trouble, names) in enumerate(islice(by_trouble.items(), _REASONS_MAX)):
        text = (
            f"It is not known whether the core still has the events that it acknowledged to {some(names)}, "
            f"so no later time is called complete{trouble and f': {trouble}'}."
        )
        where = where_tidegate_runs("the bridge's machine")
        # Released edges report the trouble only as text. One that quotes a command has its own next step.
        hint = "" if "`" in trouble else f"{where}, run `{as_root('tidegate doctor bridge')}`."
        word = f"{causes.CHECK_UNKNOWN.kind} {index + 1}" if index else ""
        yield Finding(causes.CHECK_UNKNOWN, _subject(names), text, hint, word=word)
    if slow:
        text = f"These sites send nothing until the core has confirmed that it has their earlier events: {some(slow)}."
        hint = f"Run `tidegate doctor` and `tidegate site logs {slow[0]}`."
        yield Finding(causes.CHECK_PENDING, _subject(slow), text, hint)


def _subject(sites: Sequence[str]) -> str:
    return f"edge:{sites[0] if len(sites) == 1 else ''}"
