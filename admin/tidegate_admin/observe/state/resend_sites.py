"""Decides which sites have to account for a restore. It does no I/O.

The restored core does not know the sites that joined or were revoked after the backup. The CA's folder does.
"""

from collections.abc import Sequence

from tidegate.watermarks.lost_periods import Doubt, UnknownPeriod
from tidegate_admin.observe.state.edges import EdgeTracker, NoticedLoss
from tidegate_admin.observe.state.model import CaFolderView, EdgeView
from tidegate_admin.trust.ca.revocations import REVOCATION_MS


def sites_of_restore(
    tracker: EdgeTracker,
    edges: Sequence[EdgeView],
    unreported: Sequence[str],
    folder: CaFolderView,
    noticed: NoticedLoss,
) -> tuple[Sequence[EdgeView], Sequence[str], Sequence[UnknownPeriod]]:
    """Return the edges that count, the awaited sites without a report, and the periods that are not accounted for."""
    unknown = tracker.unknown_periods()
    if not tracker.restores:
        return edges, unreported, unknown
    restore, views = tracker.restores[-1], {edge.name: edge for edge in edges}
    # A backup of a server that was rolled back lacks events from before its own time.
    periods = [*tracker.restores[:-1], restore._replace(from_ms=min(restore.from_ms, noticed.held_ms or restore.to_ms))]
    unheard = {one.edge for one in unknown if one.doubt is Doubt.NOT_HEARD}
    awaited, gone, revoked = {*unreported, *folder.joins_in_doubt}, set[str](), list[UnknownPeriod]()
    unfinished = unheard | {
        edge.name for edge in edges if edge.checks or any(one.waiting or one.withheld for one in edge.resends)
    }
    for name, site in folder.memberships.items():
        view = views.get(name)
        is_back = view is not None and view.reported_at_ms > site.locked_out_ms + REVOCATION_MS and name not in unheard
        is_gone = bool(site.locked_out_ms) and not is_back and name not in folder.joins_in_doubt
        if is_gone:
            gone.add(name)
        elif site.joined_ms:
            awaited.add(name)
        is_open = name in unfinished or not tracker.had_reported(name)
        for lost in periods:
            if not (first_ms := site.revoked_after(lost.from_ms)):
                continue
            # The CA's folder has only times. They decide for a site whose reports don't show what it has checked.
            may_precede = site.joined_ms < lost.to_ms or lost.to_ms < lost.from_ms or name in unheard
            is_unchecked = (
                is_open if is_gone and lost is periods[-1] else first_ms < lost.to_ms or (is_gone and is_open)
            )
            if may_precede and is_unchecked:
                revoked.append(UnknownPeriod(name, None, lost, Doubt.REVOKED))

    def counts(one: UnknownPeriod) -> bool:
        """A revoked site is not waited for, and has lost nothing if it was revoked before the backup."""
        if one.edge not in gone:
            return True
        return one.doubt is not Doubt.NOT_HEARD and bool(folder.memberships[one.edge].revoked_after(one.lost.from_ms))

    return (
        [edge for edge in edges if edge.name not in gone or edge.name not in unfinished],
        sorted(awaited - gone - views.keys()),
        sorted([*filter(counts, unknown), *revoked], key=lambda one: one.lost.to_ms),
    )
