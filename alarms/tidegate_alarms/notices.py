"""Sums up by rule what the table of outcomes shows to be wrong. It does no I/O.

A sensor that does not fit its rule is reported once. Its series remembers the notice that has named it, and that notice
stays open while it has any sensor. A sensor that stops fitting later gets a further notice, so none hides another.
An incomplete rule has one notice instead, because its sensors stop fitting whenever they are normal.
"""

import fnmatch
import heapq
from collections import Counter, defaultdict
from collections.abc import Collection, Container, Iterable, Iterator, Sequence
from functools import reduce
from itertools import count
from operator import or_
from typing import Final

from tidegate.alarms import STATUS_RULE, Alarm
from tidegate_admin.units import number_of
from tidegate_alarms import incomplete
from tidegate_alarms.memory import key_of
from tidegate_alarms.outcomes import Mismatch, Row, Table
from tidegate_alarms.plan import quoted
from tidegate_alarms.problems import Problem
from tidegate_alarms.rules import GuardRule, Rule
from tidegate_alarms.states import Raw
from tidegate_alarms.wording import Wording, listing, shortened, with_topic
from tidegate_values.payloads.scalars import number_of as read_number
lazy from tidegate_alarms.settings import Offline

INCOMPLETE: Final = "is incomplete"
"""The end of the key of a notice about an incomplete rule."""
_EXAMPLES_MAX: Final = 8
_NAMES_MAX: Final = 3
_SENSORS_MAX: Final = 20
_SENSOR_CHARS_MAX: Final = 130
_UNREACHED: Final = "alarms: sites without a destination"
_ROUTING_HINT: Final = "Check rules, severity, sites and labels in the [[notify]] tables."


def about_rules(table: Table, open_keys: Container[str] = (), alarms: Iterable[Alarm] = ()) -> Iterator[Problem]:
    """Yield the rules that match nothing, are incomplete, or can't judge a sensor. `open_keys` has the open notices.

    After a restore, a series has forgotten its notice. It then rejoins the one among the open `alarms` that names it.
    """
    named = {
        (one.unapplied_rules, f"{sensor} at {one.site}" if one.site else sensor): one.field
        for one in alarms
        if one.sites
        for sensor in one.unwatched_sensors
    }
    used = table.rules_in_use()
    for name, why in _why_unused(table, [rule for rule in table.engine.rules if rule.name not in used]):
        yield Problem(f"rule:{name} matches nothing", f"The rule {name!r} matches nothing: {why}.", rules=(name,))
    for name, topics in (one for one in table.unmatched_topics().items() if one[0] in used):
        text = f"The rule {name!r} has found no sensor on {listing(topics[:_EXAMPLES_MAX], len(topics))}."
        hint = "Correct or remove that in its list of topics. A topic filter's wildcards are + and #."
        yield Problem(f"rule:{name} has a topic that matches nothing", text, rules=(name,), hint=hint)
    notices: defaultdict[tuple[str, str], list[Row]] = defaultdict(list)
    lacking: defaultdict[tuple[str, str], list[Row]] = defaultdict(list)
    for row in (_until_normal(table, one) for one in table.mismatches()):
        rule, series = row[:2]
        if any(incomplete.incomplete_parts(rule)):
            site, key = _key_of(table, row, INCOMPLETE)
            if key in open_keys or not table.is_muted(series):
                lacking[key, site].append(row)
        if row.mismatch is None:
            if not row.why and (memory := series.memory_of(rule)):
                memory.notice = ""
            continue
        memory = series.remember(rule)
        if named and memory.notice not in open_keys:
            memory.notice = named.get(((rule.name,), _names([row], "")[0]), memory.notice)
        if memory.notice not in open_keys and table.is_muted(series):
            memory.notice = ""
            continue
        if not memory.notice:
            _, first = _key_of(table, row, "is not applied")
            keys = (f"{first} ({number})" if number > 1 else first for number in count(1))
            memory.notice = next(key for key in keys if key not in open_keys)
        notices[memory.notice, series.site if memory.notice.startswith("alarms:") else ""].append(row)
    yield from (_not_applied(key, site, rows) for (key, site), rows in notices.items())
    yield from (_incomplete(table, key, site, rows) for (key, site), rows in lacking.items())


def about_destinations(table: Table, known_sites: Collection[str]) -> Iterator[Problem]:
    """Yield the rules whose alarms no destination asks for, and each sign of a typo in `sites` or `labels`."""
    routing, rules, unreached = table.routing, table.engine.rules_at(), set()
    for number, one in enumerate(routing.tables if known_sites else (), 1):
        key, which = f"alarms: destination {number} matches no site", f"{number}{f' ({one.name})' if one.name else ''}"
        if unknown := [name for name in one.sites if not (name in known_sites or fnmatch.filter(known_sites, name))]:
            text = f"Destination {which} names sites that do not exist: {listing(unknown[:10], len(unknown))}."
            yield Problem(key, text, rules=rules, hint=_ROUTING_HINT)
        elif not any(one.has_site(site, routing.labels.get(site, {})) for site in known_sites):
            yield Problem(key, f"Destination {which} gets the alarms of no site.", rules=rules, hint=_ROUTING_HINT)
    for rule, used in table.rules_in_use().items() if routing.tables else ():
        if rule not in table.engine.by_name:  # a series may remember a rule that was removed
            continue
        audiences = {site: routing.of_rule(table.engine.by_name[rule], site) for site in used}
        if sites := sorted(site for site, one in audiences.items() if not one.is_chosen):
            instead = [audiences[site].names for site in sites]
            unreached |= {site for site, names in zip(sites, instead, strict=True) if not names}
            text = f"No destination asks for the alarms of {rule!r} at {listing(sites[:10], len(sites))}."
            key = f"rule:{rule} has no destination"
            yield Problem(key, f"{text} {_instead(instead)}", rules=(rule,), hint=_ROUTING_HINT, sites=tuple(sites))
    if unreached:  # then only single sites' people can be told, so it names no site
        text = f"Nobody gets some alarms of {number_of(len(unreached), 'sites')}, which `tidegate status` names."
        yield Problem(_UNREACHED, text, rules=rules, hint=_ROUTING_HINT)


def about_outages(offline: Sequence[Offline], table: Table, known_sites: Collection[str]) -> Iterator[Problem]:
    """Yield the `[[offline]]` tables that fit no site, which is the sign of a typo."""
    for number, one in enumerate(offline if known_sites else (), 1):
        if not any(one.match.has(site, table.routing.labels.get(site, {})) for site in known_sites):
            text, hint = (
                f"The [[offline]] table {number} fits no site.",
                "Check sites and labels in that [[offline]] table.",
            )
            yield Problem(f"alarms: offline table {number} matches no site", text, hint=hint)


def for_status(table: Table, alarms: Collection[Alarm]) -> dict[str, str]:
    """Return what `tidegate status` must show of these open alarms, by the kind of problem."""
    of_sensors, found = [one for one in alarms if one.topic or one.rule != STATUS_RULE], {}
    if stray := [one for one in of_sensors if not table.routing.of_alarm(one).is_chosen]:
        instead = _instead([table.routing.of_alarm(one).names for one in stray])
        what = number_of(len(stray), "open alarms")
        found["alarms without a destination"] = f"No destination asks for {what}. {instead} {_examples(stray)}"
    for alarm in alarms:
        is_own = alarm.field.startswith(("rule:", "alarms: ", f"alarms:{alarm.site} "))
        if alarm.rule == STATUS_RULE and is_own and not alarm.topic and alarm.field != _UNREACHED:
            found[alarm.field] = alarm.text
    return found


def _examples(alarms: Sequence[Alarm]) -> str:
    names = [f"{shortened(one.display_name)} at {one.site} ({Wording(one).problem})" for one in alarms[:_NAMES_MAX]]
    return f"That concerns {listing(names, len(alarms))}."


def _instead(recipients: Collection[tuple[str, ...]]) -> str:
    if not (names := sorted({name for own in recipients for name in own})):
        return "Nobody gets them."
    return f"They go to {listing(names[:_NAMES_MAX], len(names))} instead{'' if all(recipients) else ', or to nobody'}."


def _name(subject: Alarm) -> str:
    return shortened(with_topic(subject), _SENSOR_CHARS_MAX)


def _key_of(table: Table, row: Row, trouble: str) -> tuple[str, str]:
    """Return the site and the key of a row's notice. A site's own people get a notice that names no other site."""
    site, key = row.series.site, f"rule:{row.rule.name} {trouble}"
    is_local = table.routing.of_rule(row.rule, site, is_notice=True).is_local
    return (site, f"alarms:{site} {key}") if is_local else ("", key)


def _unknown_words(table: Table, row: Row, part: Rule) -> list[Raw]:
    """Return the states that a row's rule, or else its guard, has seen and does not know."""
    deferred = table.engine.sites()[row.series.site].deferred
    senders = deferred.guards_of(row.series, row.rule) if isinstance(part, GuardRule) else [row.series]
    return [word for one in senders for word in one.words if part.states.verdict(word, read_number(word)) is None]


def _until_normal(table: Table, row: Row) -> Row:
    """Keep a sensor in its notice until it sends the opposite of a state such as `open`.

    A door that says `close` fits its rule whenever it is open, and would otherwise get a new notice each time.
    """
    if row.why or row.is_off or not ((memory := row.series.memory_of(row.rule)) and memory.notice):
        return row
    own = None if row.state == "normal" else row.rule
    for part, who, mismatch in ((own, "it", Mismatch.WORD), (row.rule.guard_rule, "its guard", Mismatch.GUARD)):
        is_switch = part and part.states.may_lack_normal and not part.states.is_incomplete
        if part and is_switch and (words := _unknown_words(table, row, part)):
            return row._replace(why=f"{who} has sent {quoted(words[-1])}, which is not listed", mismatch=mismatch)
    return row


def _incomplete(table: Table, key: str, site: str, rows: Sequence[Row]) -> Problem:
    rule, texts, hints = rows[0].rule, [], []
    for part in incomplete.incomplete_parts(rule):
        words = Counter(word for row in rows for word in _unknown_words(table, row, part))
        texts += [incomplete.problem(part), incomplete.words_seen(part, words, with_counts=False)]
        hints.append(incomplete.remedy(part, words))
    names = _names(sorted(rows, key=lambda row: not row.why)[:_NAMES_MAX], site)
    return Problem(
        key,
        f"{' '.join(texts)} That concerns {listing(names, len(rows))}.",
        site,
        rules=(rule.name,),
        hint=" ".join(hints),
        sites=tuple(sorted({row.series.site for row in rows})),
    )


def _names(rows: Sequence[Row], site: str) -> list[str]:
    return [_name(row.series.subject()) + ("" if site else f" at {row.series.site}") for row in rows]


def _not_applied(key: str, site: str, rows: Sequence[Row]) -> Problem:
    name, by_reason = rows[0].rule.name, defaultdict[str, list[Row]](list)
    for row in rows:
        by_reason[row.why].append(row)
    reasons = sorted(by_reason.items(), key=lambda reason: -len(reason[1]))[:_NAMES_MAX]
    examples = " ".join(f"{listing(_names(own[:_NAMES_MAX], site), len(own))}: {why}." for why, own in reasons)
    return Problem(
        key,
        f"The rule {name!r} can't judge {number_of(len(rows), 'sensors')}{site and f' at {site}'}. {examples}",
        site,
        rules=(name,),
        hint=f"In the rule {name!r}, {(reasons[0][1][0].mismatch or Mismatch.FIELD).value}",
        sites=tuple(sorted({row.series.site for row in rows})),
        sensors=tuple(_names(rows[:_SENSORS_MAX], site)),
        sensor_count=len(rows),
    )


def _why_unused(table: Table, rules: Sequence[Rule]) -> Iterator[tuple[str, str]]:
    if not rules:
        return
    index, sites = table.engine.index, table.engine.sites().values()
    at_sites = set(map(key_of, index.chosen(reduce(or_, (site.rules for site in sites), 0))))
    examples: defaultdict[str, set[str]] = defaultdict(set)
    with_field = {key_of(rule) for one in index.sets.values() for plan in one.values() for rule in plan.rules}
    for one in index.sets.values():
        first = heapq.nsmallest(_EXAMPLES_MAX, filter(None, one))
        for rule in one.rules:
            examples[key_of(rule)].update(first)
    for rule in rules:
        topic, field = " or ".join(rule.topics), " or ".join(rule.field_patterns)
        if sites and rule.name not in at_sites:
            yield rule.name, "no site fits its sites and labels"
        elif rule.name not in examples:
            hint = "; a topic filter's wildcards are + and #" if "*" in topic else ""
            yield rule.name, f"no event has had a topic that matches {topic}{hint}"
        elif rule.name in with_field:
            yield rule.name, f"no sensor on {topic} has sent a good value for {field} within forget_after"
        else:
            names = ", ".join(map(quoted, heapq.nsmallest(_EXAMPLES_MAX, examples[rule.name])))
            found = f"they have {names}" if names else "`tidegate mapping try` shows how they are read"
            yield rule.name, f"no event on {topic} has a good value named {field}; {found}"
