"""Decides which destinations get an alarm. It does no I/O."""

from __future__ import annotations

import fnmatch
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

from tidegate.alarms import STATUS_RULE, Alarm
from tidegate_alarms.notify import Notify
from tidegate_alarms.wording import listing
from tidegate_runtime.desired.scope import Labels


class Route(NamedTuple):
    """One `[[notify]]` table among all of them."""

    table: Notify
    tables: Sequence[Notify]

    def wants(self, alarm: Alarm, labels: Labels) -> bool:
        """Whether the destination gets an alarm of a site with these labels."""
        rank = _rank(self.table, alarm, labels)
        if not rank:
            return rank is not None
        return not any(_rank(other, alarm, labels) in range(rank) for other in self.tables)

    def wants_directly(self, alarm: Alarm, labels: Labels) -> bool:
        """Like `wants`, for the notice that the service can't work. If nobody asks for it, everybody gets it."""
        is_unclaimed = alarm.rule == STATUS_RULE and not any(one.wants(STATUS_RULE) for one in self.tables)
        return is_unclaimed or self.wants(alarm, labels)


def routing_gaps(
    tables: Sequence[Notify], sites: Mapping[str, Labels], has_sensors: Callable[[str], bool]
) -> Iterator[tuple[str, str]]:
    """Yield a key and a text for each sign of a typo in `sites` or `labels`, which would keep alarms from somebody."""
    for number, table in enumerate(tables, 1):
        key = f"destination {number} matches no site"
        if unknown := [one for one in table.sites if sites and one not in sites and not fnmatch.filter(sites, one)]:
            yield key, f"Destination {number} names sites that do not exist: {listing(unknown[:10], len(unknown))}."
        elif sites and not any(table.has_site(*site) for site in sites.items()):
            yield key, f"Destination {number} gets the alarms of no site."
    if tables and not any(table.has_all_sites for table in tables):
        left = sorted(
            site for site in filter(has_sensors, sites) if not any(one.has_site(site, sites[site]) for one in tables)
        )
        if left:
            yield "sites without a destination", f"No destination gets the alarms of {listing(left[:10], len(left))}."


def _rank(table: Notify, alarm: Alarm, labels: Labels) -> int | None:
    """An alarm goes to the destinations with the lowest rank, and never to one without a rank."""
    if alarm.site and not table.has_site(alarm.site, labels):
        return None
    if table.wants(alarm.rule):
        return 0 if alarm.site or table.has_all_sites else 1
    if any(map(table.wants, alarm.unapplied_rules)):
        return 0 if alarm.topic else 2
    return None
