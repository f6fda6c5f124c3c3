"""Sums up a loss in the core and its repair, from the edges' reports and loss records. It does no I/O."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from typing import Final

from tidegate.watermarks.lost_periods import Doubt, LostPeriod, UnknownPeriod
from tidegate_admin.observe.state.edges import NoticedLoss
from tidegate_admin.observe.state.finding import some
from tidegate_admin.observe.state.model import EdgeView, LossView, RepairView
from tidegate_admin.units import count, number_of, utc, when
from tidegate_wire.uplink.receipts import Resend, Shortfall

REPORTED_MS: Final = 86_400_000
"""For how long a repair is shown after it has ended."""


def net_losses(records: Iterable[LossView]) -> tuple[LossView, ...]:
    """Return the loss records, less the withheld events that later records report as resent."""
    losses: list[LossView] = []
    withheld: dict[tuple[str, str, int, int], list[int]] = {}
    emptied: set[int] = set()
    for record in records:
        if not record.recovered:
            if record.kept:
                withheld.setdefault(record.key, []).append(len(losses))
            losses.append(record)
            continue
        for index in withheld.get(record.key, ()):
            loss = losses[index]
            resent = min(loss.kept, record.recovered)
            losses[index] = replace(loss, count=max(0, loss.count - resent), kept=loss.kept - resent)
            if 0 < loss.count <= resent:
                emptied.add(index)
    return tuple(loss for index, loss in enumerate(losses) if index not in emptied)


def repair_of(
    edges: Sequence[EdgeView],
    unreported: Sequence[str],
    restores: Sequence[LostPeriod],
    unknown: Sequence[UnknownPeriod],
    losses: Sequence[LossView],
    *,
    noticed: NoticedLoss,
    is_rolled_back: bool,
    now_ms: int,
) -> RepairView | None:
    """Return None unless the core has lost events lately, or some may still come back.

    `is_rolled_back` means that the offsets have jumped again since the last restore.
    """
    unheard = {one.edge for one in unknown if one.doubt is Doubt.NOT_HEARD}
    is_recent = bool(restores) and now_ms - _latest_ms(restores[-1]) < REPORTED_MS
    restore = restores[-1] if is_recent or unheard else None
    unchecked = {
        one.edge: one
        for one in unknown
        if one.doubt is not Doubt.NOT_HEARD and now_ms - _latest_ms(one.lost) < REPORTED_MS
    }
    unheard.update(unreported if is_recent else ())
    resends = tuple(
        (edge.name, one)
        for edge in edges
        for one in edge.resends
        if edge.name not in unheard and _is_current(one, edge, restore, now_ms)
    )
    open_streams = {(name, one.stream) for name, one in resends if one.withheld}
    missing = tuple(
        one
        for one in losses
        if one.cause and (now_ms - one.at_ms < REPORTED_MS or (one.kept and (one.edge, one.stream) in open_streams))
    )
    if not (restore or resends or missing):
        return None
    has_other_cause = is_rolled_back or any(one.cause != Shortfall.ROLLED_BACK for _, one in resends)
    is_of_restore = restore is not None and not has_other_cause
    unproven = () if is_of_restore else _unproven(edges, noticed, skipped={*unheard, *unchecked})
    unsure = {*unproven, *(edge.name for edge in edges if edge.checks)}
    return RepairView(
        restore=restore,
        sites=len({*(edge.name for edge in edges), *unreported, *unchecked}),
        checked=sum(not (edge.name in unheard or edge.name in unchecked or edge.name in unsure) for edge in edges),
        unheard=tuple(sorted(unheard)),
        unchecked=tuple(unchecked[name] for name in sorted(unchecked)),
        unproven=unproven,
        resends=resends,
        missing=missing,
    )


def _latest_ms(restore: LostPeriod) -> int:
    """A slow clock can date a restore before its backup."""
    return max(restore.from_ms, restore.to_ms)


def _unproven(edges: Sequence[EdgeView], noticed: NoticedLoss, *, skipped: Collection[str]) -> tuple[str, ...]:
    """A rollback leaves no time in the core. The sites that have noticed it show when it was over."""

    def has_checked(edge: EdgeView) -> bool:
        if any(one.noticed_ms > noticed.lost_ms for one in edge.resends):
            return True
        is_heard = not edge.offline or (edge.last_online_ms or 0) > noticed.noticed_ms
        return is_heard and edge.has_receipts and edge.name not in noticed.blind

    return tuple(edge.name for edge in edges if edge.name not in skipped and not has_checked(edge))


def _is_current(resend: Resend, edge: EdgeView, restore: LostPeriod | None, now_ms: int) -> bool:
    """The last report of an offline edge can be old, and an edge still reports a repair from before a restore."""
    if resend.waiting or resend.withheld:
        return True
    is_earlier = restore is not None and resend.noticed_ms < min(restore.from_ms, restore.to_ms)
    return now_ms - edge.reported_at_ms < REPORTED_MS and not is_earlier


def progress_text(repair: RepairView, now_ms: int) -> str:
    """Describe a repair in one line."""
    counts = ((repair.waiting, "waiting"), (repair.withheld, "withheld"), (repair.lost, "lost"))
    parts = [f"{number_of(repair.returned, 'events')} came back", *(f"{count(n)} {word}" for n, word in counts if n)]
    if repair.is_whole:
        parts.append("none is missing")
    elif repair.unknown:
        parts.append(f"unknown for {some(repair.unknown)}")
    if repair.restore is None:
        is_deleted = {one.cause for _, one in repair.resends} == {Shortfall.DELETED}
        return f"after {'a stream was deleted' if is_deleted else 'a loss in the core'}, {', '.join(parts)}"
    checked = f"{repair.checked:,} of {number_of(repair.sites, 'sites')} checked"
    return f"{checked} since the restore ({when(repair.restore.to_ms, now_ms)}); {', '.join(parts)}"


def missing_text(loss: LossView) -> str:
    """Describe the events of a loss record by their site, stream, sequences and period."""
    events = number_of(loss.count, "events") if loss.count else "an unknown number of events"
    text = f"{events} of site {loss.edge} in stream {loss.stream}"
    if loss.first_sequence:
        among = "" if loss.count == loss.last_sequence - loss.first_sequence + 1 else "among "
        text += f", {among}sequences {loss.first_sequence} to {loss.last_sequence}"
    text += f", received {period_text(loss.from_ms, loss.to_ms or loss.at_ms)}"
    return f"{text} ({count(loss.kept)} withheld)" if loss.kept else text


def period_text(from_ms: int | None, to_ms: int) -> str:
    """Format a period whose start may be unknown."""
    end = f"{utc(to_ms, '%F %T')} UTC"
    return f"between {utc(from_ms, '%F %T')} and {end}" if from_ms else f"before {end}"
