"""Decides which destinations get an alarm. It does no I/O."""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from tidegate.alarms import STATUS_RULE, Alarm
from tidegate_alarms.rules import Rule
from tidegate_alarms.severities import LEVELS
from tidegate_runtime.desired.scope import Labels
lazy from tidegate_alarms.notify import Notify

type _Notify = Notify  # without this alias, a field of that type would load the lazy import

_FALLBACK: Final = 4
"""From this rank on, a destination gets an alarm only because none has asked for it."""


class Audience(NamedTuple):
    """The destinations that get an alarm."""

    names: tuple[str, ...]
    is_chosen: bool
    """Whether their settings ask for it. Otherwise they get it in place of those who should, or there are none."""
    is_local: bool
    """Whether `sites` or `labels` limits any of them."""


class Route(NamedTuple):
    """One `[[notify]]` table among all of them."""

    table: _Notify
    tables: Sequence[_Notify]

    def wants(self, alarm: Alarm, labels: Labels) -> bool:
        """Whether the destination gets an alarm of a site with these labels."""
        rank = _rank(self.table, alarm, labels)
        if not rank:
            return rank is not None
        return not any(_rank(other, alarm, labels) in range(rank) for other in self.tables)

    def wants_directly(self, alarm: Alarm, labels: Labels) -> bool:
        """Like `wants`, for the notice that the service can't work. If nobody asks for it, everybody gets it."""
        is_unclaimed = alarm.rule == STATUS_RULE and not any(
            one.wants(STATUS_RULE) and alarm.severity in one.severities for one in self.tables
        )
        return is_unclaimed or self.wants(alarm, labels)


class Routing:
    """All `[[notify]]` tables, and the labels of the sites."""

    def __init__(self, tables: Sequence[Notify], labels: Mapping[str, Labels]) -> None:
        self.tables, self.labels = tables, labels
        self._known: dict[object, Audience] = {}
        self._groups: dict[str, int] = {}

    def of_alarm(self, alarm: Alarm) -> Audience:
        """Return who gets an alarm."""
        kind = alarm.rule, alarm.severity, alarm.unapplied_rules
        key = kind, self._group(alarm.site), bool(alarm.topic), bool(alarm.sites)
        if key not in self._known:
            ranks = [_rank(one, alarm, self.labels.get(alarm.site, {})) for one in self.tables]
            best = min((rank for rank in ranks if rank is not None), default=_FALLBACK)
            chosen = [(at, one) for at, one in enumerate(self.tables, 1) if ranks[at - 1] == best]
            names = tuple(one.name or f"destination {at}" for at, one in chosen)
            self._known[key] = Audience(names, best < _FALLBACK, not all(one.has_all_sites for _, one in chosen))
        return self._known[key]

    def of_rule(self, rule: Rule, site: str, *, is_notice: bool = False) -> Audience:
        """Return who gets a rule's alarms at a site, or the notice that the rule is not applied there."""
        if (key := (rule.name, self._group(site), is_notice)) not in self._known:
            alarm = Alarm(
                id="",
                state="raised",
                rule=rule.name,
                severity=rule.severity,
                text="",
                site=site,
                began_ms=0,
                raised_ms=0,
            )
            notice = alarm.model_copy(update={"rule": STATUS_RULE, "unapplied_rules": (rule.name,)})
            self._known[key] = self.of_alarm(notice if is_notice else alarm)
        return self._known[key]

    def _group(self, site: str) -> int:
        """Return a bit for each table that has a site. Sites with the same tables share their audiences."""
        if site not in self._groups:
            labels = self.labels.get(site, {})
            self._groups[site] = sum(one.has_site(site, labels) << at for at, one in enumerate(self.tables))
        return self._groups[site] if site else -1


def _rank(table: Notify, alarm: Alarm, labels: Labels) -> int | None:
    """An alarm goes to the destinations with the lowest rank, and never to one without a rank.

    Among the fallbacks, those come first whose severities are nearest to the alarm's, so that a pager is the last to
    get a mere notice.
    """
    if not (table.has_all_sites or (table.has_site(alarm.site, labels) if alarm.site else not alarm.sites)):
        return None
    is_detour = not (alarm.site or table.has_all_sites)  # the alarm belongs to no site, and the table to some
    distance = min(abs(LEVELS[one] - LEVELS[alarm.severity]) for one in table.severities)
    wants_rule, wants_unapplied = table.wants(alarm.rule), any(map(table.wants, alarm.unapplied_rules))
    if wants_rule and not distance:
        return int(is_detour)
    if wants_unapplied and not distance:
        return 0 if alarm.topic else 2 + is_detour
    if table.wants(STATUS_RULE):
        return _FALLBACK + 2 * distance
    return _FALLBACK + 2 * distance + 1 if table.has_all_sites or wants_rule or wants_unapplied else None
