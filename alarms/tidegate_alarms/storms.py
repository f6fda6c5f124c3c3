"""Sums up many alarms of one kind by site. It does no I/O."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from tidegate.alarms import STATUS_RULE
from tidegate_admin.units import number_of
from tidegate_alarms.wording import Wording, distinct_names, listing, local_time, shortened

_SITES_MAX: Final = 60
_LINES_MAX: Final = 50
_OUTAGE_LINES_MAX: Final = 8
_NAMES_MAX: Final = (40, 24, 16, 12, 8, 5, 3, 2, 1)
"""How many sensors of each site, and then how many sites, the shorter and shorter summaries name."""


class _Named(NamedTuple):
    wording: Wording
    name: str
    """What tells it from the other alarms of its storm."""


_Details = Callable[[_Named], Sequence[str]]


def kind_of(one: Wording) -> str:
    """Return the heading under which an alarm is summed up with others."""
    has_subject = one.is_about_sensor or one.alarm.site or one.alarm.sites
    return f"{one.state}: {shortened(one.problem) if has_subject else 'gateway problems'}{one.mark}"


def summaries(storm: Sequence[Wording]) -> Iterator[list[str]]:
    """Yield the lines of shorter and shorter summaries. Each names the first alarm, which should be the newest."""
    lines_max = _LINES_MAX if storm[0].is_about_sensor else _OUTAGE_LINES_MAX
    return (lines for lines in _summaries(storm) if len(lines) <= lines_max)


def _summaries(storm: Sequence[Wording]) -> Iterator[list[str]]:
    by_site: defaultdict[str, list[_Named]] = defaultdict(list)
    for one in _named(storm):
        by_site[one.wording.alarm.site].append(one)
    first, *others = by_site.values()
    sites = [first, *sorted(others, key=len)]  # a site with one alarm probably has a cause of its own
    heading = _heading(storm, len(sites))
    yield [heading, *_site_lines(sites, _SITES_MAX, _NAMES_MAX[0], _values)]
    for names_max in _NAMES_MAX:
        yield [heading, *_site_lines(sites, _SITES_MAX, names_max)]
    for sites_max in _NAMES_MAX:
        rest = [site[0].wording.alarm.site for site in sites[sites_max:_SITES_MAX]]
        also = [f"Also at {listing(rest, len(sites) - sites_max)}."] if rest else []
        yield [heading, *_site_lines(sites[:sites_max], sites_max, 1), *also]
    for sites_max in _NAMES_MAX:
        yield [heading, *_site_lines(sites, sites_max, 1)]
    yield [f"{storm[0].subject()}, and {len(storm) - 1:,} more"]


def _named(storm: Sequence[Wording]) -> Iterator[_Named]:
    """Two probes of one device differ only in their fields."""
    alarms, fields = [one.alarm for one in storm], defaultdict[tuple[str, str], set[str]](set)
    names = distinct_names(alarms)
    for alarm, name in zip(alarms, names, strict=True):
        fields[alarm.site, name].add(alarm.field)
    for one, name in zip(storm, names, strict=True):
        probe = f" {shortened(one.alarm.field)}" if name and len(fields[one.alarm.site, name]) > 1 else ""
        yield _Named(one, shortened(name or one.problem) + probe)


def _heading(storm: Sequence[Wording], site_count: int) -> str:
    alarms, zone = [one.alarm for one in storm], storm[0].zone
    text = kind_of(storm[0]) + (f", {len(storm):,} alarms" if len(storm) > site_count else "")
    if alarms[0].site:
        text += f" at {alarms[0].site if site_count == 1 else number_of(site_count, 'sites')}"
    text += f". The first began at {local_time(min(one.began_ms for one in alarms), zone)}"
    if ends_ms := [one.ended_ms for one in alarms if one.ended_ms is not None]:
        return f"{text}, and the last ended at {local_time(max(ends_ms), zone)}."
    if reasons := sorted({one.reason for one in alarms if one.reason}):
        return f"{text}. No end was seen: {listing(reasons[:2], len(reasons))}."
    if (unwatched := sum(one.unwatched_count for one in alarms)) > 1:
        return f"{text}. In all, {unwatched:,} sensors are not watched."
    if rules := sorted({rule for one in alarms for rule in one.unapplied_rules}):
        return f"{text}. These rules are not applied: {listing(rules[:3], len(rules))}."
    if alarms[0].rule != STATUS_RULE and len({one.text for one in alarms}) == 1:
        return f"{text}: {shortened(alarms[0].text)}."
    return f"{text}."


def _site_lines(
    sites: Sequence[Sequence[_Named]], sites_max: int, names_max: int, details: _Details = lambda _: ()
) -> Iterator[str]:
    """Sites of which the same is said share a line."""
    by_text: defaultdict[str, list[str]] = defaultdict(list)
    for site in sites[:sites_max]:
        by_text[_of_site(site, names_max, details)].append(site[0].wording.alarm.site)
    for text, names in by_text.items():
        where = ", ".join(sorted(names, key=lambda name: (len(name), name)))
        yield ": ".join(filter(None, [f"At each of {where}" if text and len(names) > 1 else where, text]))
    if len(sites) > sites_max:
        yield f"And {number_of(len(sites) - sites_max, 'more sites')}."


def _of_site(alarms: Sequence[_Named], names_max: int, details: _Details) -> str:
    if (first := alarms[0].wording).alarm.site and not first.is_about_sensor:
        return first.unwatched(names_max)
    names: Counter[str] = Counter()
    for one in alarms:
        name = f"{one.name} ({more})" if (more := ", ".join(details(one))) else one.name
        if name not in names and len(names) == names_max:
            break
        names[name] += 1
    entries = [name if count == 1 else f"{name} ({count:,} times)" for name, count in names.items()]
    return listing(entries, len(entries) + len(alarms) - names.total())


def _values(named: _Named) -> list[str]:
    details = [reading] if (reading := (one := named.wording).reading) else []
    if one.is_new and one.alarm.ended_ms is not None:
        times_ms = one.alarm.began_ms, one.alarm.ended_ms
        details.append(" to ".join(local_time(time_ms, one.zone, "%a %H:%M") for time_ms in times_ms))
    return details
