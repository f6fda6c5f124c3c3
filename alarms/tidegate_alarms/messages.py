"""Composes a notification that can be read on a phone. It does no I/O.

A message has a paragraph for each alarm, or for each storm of alarms of one kind. While the message is too long, its
longest paragraph is replaced by a shorter version. So a storm gives way, and the other alarms stay. What the
rules tell the recipient to do follows once for each rule, and is shortened only when the paragraphs can't be.
"""

import re
from collections import defaultdict
from collections.abc import Container, Iterator, Sequence
from datetime import UTC, tzinfo
from typing import Final, NamedTuple

from tidegate.alarms import STATUS_RULE, Alarm
from tidegate_admin.units import number_of
from tidegate_alarms.episodes import REPLACED
from tidegate_alarms.severities import LEVELS
from tidegate_alarms.storms import kind_of, summaries
from tidegate_alarms.wording import Wording, listing, one_line, printable, shortened

BODY_BYTES_MAX: Final = 1800
"""Nobody reads more on a phone, whatever the destination takes."""
ADVICE: Final = "What to do"
"""A line that begins so has only the operator's own text."""
_TITLE_BYTES_MAX: Final = 250
_TITLE_NAMES_MAX: Final = 20
_COUNT_BYTES: Final = len(", and 99,999 more\n")
_STORM_MIN: Final = 5
_PARAGRAPHS_MAX: Final = 40
_ACTIVE: Final = re.compile(r"@(?=\S)|<(?=\S)|:(?=//)|\](?=\()")
"""In a chat, these start a mention, a tag or a link. A zero-width space after them prevents that."""
_SENTENCE_END: Final = re.compile(r"(?<=\.) ")
_LIMIT: Final = re.compile(r" (above|below) (-?[0-9]+(?:\.[0-9]+)?(?:e[+-][0-9]+)?)")
_DESTRUCTIVE: Final = "tidegate site remove"
"""An alarm's record has its advice only as text, so the advice to remove a site is found by the command's name."""


class Message(NamedTuple):
    """A notification in plain text."""

    title: str
    body: str
    has_raise: bool


def compose(records: Sequence[Alarm], bytes_max: int, *, zone: tzinfo = UTC, reminded: Container[str] = ()) -> Message:
    """Word the last record of each alarm, in a body of at most `bytes_max` bytes. `reminded` has the reminders' ids."""
    raised = {alarm.id for alarm in records if alarm.state == "raised"}
    alarms = [
        Wording(
            _without_hint(alarm),
            zone,
            is_new=alarm.id in raised and alarm.id not in reminded,
            is_reminder=alarm.state == "raised" and alarm.id in reminded,
        )
        for alarm in {alarm.id: alarm for alarm in records}.values()
    ]
    # The alarm that replaces another is the news. A closing that comes without it must not look like good news.
    has_raise = bool(raised) or any(alarm.reason == REPLACED for alarm in records)
    alarms = [one for one in alarms if one.is_new or one.alarm.reason != REPLACED or not raised]
    groups, bytes_max = _grouped(alarms), min(bytes_max, BODY_BYTES_MAX)
    if advice := _advice(groups):
        shortest = sum(_size(_inert(group[0].subject())) + _COUNT_BYTES for group in groups[:_PARAGRAPHS_MAX])
        body = _body(groups, max(bytes_max - _size(advice) - 1, min(shortest, bytes_max // 2)))
        body += "\n" + _truncated(advice, bytes_max - _size(body) - 1)
    else:
        body = _body(groups, bytes_max)
    # A bridge's trouble comes first, because it explains why sites are offline.
    firsts = sorted((group[0].alarm for group in groups), key=lambda alarm: not alarm.field.startswith("bridge:"))
    hints = (alarm.hint for alarm in firsts if alarm.state == "raised")
    if hint := next(filter(None, hints), ""):
        with_hint = f"{body}\nFor the operator: {_inert(hint)}"
        body = with_hint if _size(with_hint) <= bytes_max else body
    return Message(_truncated(_inert(_title(groups, alarms)), _TITLE_BYTES_MAX), body, has_raise)


def _advice(groups: Sequence[Sequence[Wording]]) -> str:
    """Return the messages of the rules whose alarms are new or open. The operator's links and addresses stay usable."""
    alarms = [one for group in groups for one in group]
    has_others = len({one.alarm.rule for one in alarms}) > 1
    by_rule = {
        one.alarm.rule: one_line(one.alarm.message)
        for one in alarms
        if one.alarm.message and (one.is_new or one.alarm.state == "raised")
    }
    return "\n".join(
        f"{ADVICE} about {printable(rule)}: {text}" if has_others else f"{ADVICE}: {text}"
        for rule, text in by_rule.items()
    )


def _without_hint(alarm: Alarm) -> Alarm:
    """Take the hint out of the text, and drop the advice to remove a site, which is wrong in nearly every outage."""
    if alarm.rule != STATUS_RULE:
        return alarm.model_copy(update={"text": alarm.text.replace(f". {alarm.hint}", "")}) if alarm.hint else alarm
    text = _SENTENCE_END.split(alarm.text.removesuffix(alarm.hint).strip())
    hint = _SENTENCE_END.split(alarm.hint)
    if not (alarm.hint or alarm.topic) and alarm.field.startswith("edge:"):  # a record of 0.4.0 does not mark its hint
        hint = [one for one in text[1:] if "run `" in one.lower()]
        text = [one for one in text if one not in hint]
    if alarm.unwatched_count and alarm.field.endswith(" offline"):  # the rest assumes that the edge has power
        text = text[:1]
    kept = {
        name: " ".join(one for one in sentences if _DESTRUCTIVE not in one)
        for name, sentences in (("text", text), ("hint", hint))
    }
    return alarm.model_copy(update=kept)


def _grouped(alarms: Sequence[Wording]) -> list[list[Wording]]:
    """Return each paragraph's alarms, newest first. The gravest and rarest news leads, and the newest alarm follows."""
    newest_first = sorted(alarms, key=lambda one: (one.alarm.written_ms, one.alarm.raised_ms))[::-1]
    kinds: defaultdict[str, list[Wording]] = defaultdict(list)
    for one in newest_first:
        kinds[kind_of(one)].append(one)
    groups: list[list[Wording]] = []
    for kind in sorted(kinds.values(), key=lambda kind: (_rank(kind[0]), len(kind), not kind[0].is_about_sensor)):
        groups += [[kind[0], *sorted(kind[1:], key=_mildness)]] if len(kind) >= _STORM_MIN else [[one] for one in kind]
    newest = min(newest_first, key=_rank)
    return [groups[0], *sorted(groups[1:], key=lambda group: group[0] is not newest)]


def _mildness(one: Wording) -> float:
    """Return less for a value that is further beyond its limit. A record has the limits only in its text."""
    if (peak := one.alarm.peak) is None:
        return 0
    limits = _LIMIT.findall(one.alarm.text)
    return min(((float(limit) - peak) * (1 if side == "above" else -1) for side, limit in limits), default=0)


def _rank(one: Wording) -> tuple[bool, bool, int]:
    return not one.is_new, one.alarm.state != "raised", -LEVELS[one.alarm.severity]


def _title(groups: Sequence[Sequence[Wording]], alarms: Sequence[Wording]) -> str:
    first = groups[0]
    sites = {one.alarm.site for one in first}
    if len(sites) > 1 and not first[0].is_about_sensor:
        title, others = f"{kind_of(first[0])} at {len(sites):,} sites", len(alarms) - len(first)
    else:
        title, others = min(first, key=_mildness).subject(), len(alarms) - 1
    title += f", and {number_of(others, 'more alarms')}" if others else ""
    names = _other_problems(groups)
    for count in range(min(len(names), _TITLE_NAMES_MAX), 0, -1):
        if _size(_inert(longer := f"{title}, including {listing(names[:count], len(names))}")) <= _TITLE_BYTES_MAX:
            return longer
    return title


def _other_problems(groups: Sequence[Sequence[Wording]]) -> list[str]:
    """Name the problems other than the first, in the order of the body. One that is over must not pass for open."""
    leaders = [group[0] for group in groups]
    has_open = {one.problem for one in leaders if one.alarm.state == "raised"}
    return [
        shortened(problem) + (" (no longer open)" if has_open and problem not in has_open else "")
        for problem in list(dict.fromkeys(one.problem for one in leaders))[1:]
    ]


def _body(groups: Sequence[Sequence[Wording]], bytes_max: int) -> str:
    shorter = dict(enumerate(map(_versions, groups[:_PARAGRAPHS_MAX])))
    paragraphs = [next(versions) for versions in shorter.values()]
    while True:
        left_out = sum(map(len, groups[len(paragraphs) :]))
        ending = f"\nAnd {left_out:,} more." if left_out else ""
        text, room = "\n".join(paragraphs), bytes_max - len(ending)
        if _size(text) <= room:
            return text + ending
        if shorter:
            longest = max(shorter, key=lambda index: _size(paragraphs[index]))
            if version := next(shorter[longest], ""):
                paragraphs[longest] = min(paragraphs[longest], version, key=_size)
            else:
                del shorter[longest]
        elif len(paragraphs) > 2:
            paragraphs.pop()
        else:  # the title has the first paragraph's subject, so the second one gets the room
            last = _truncated(paragraphs[-1], room if len(paragraphs) == 1 else room * 3 // 4)
            return "\n".join([*(_truncated(one, room - _size(last) - 1) for one in paragraphs[:-1]), last]) + ending


def _versions(group: Sequence[Wording]) -> Iterator[str]:
    """Yield a paragraph in shorter and shorter versions."""
    if len(group) > 1:
        yield from ("\n".join(map(_inert, lines)) for lines in summaries(group))
        return
    (one,) = group
    yield _inert(one.line())
    if one.unwatched(0):
        for names_max in (12, 6, 3, 1):
            yield _inert(one.subject(names_max))
    else:
        yield _inert(f"{one.subject()}. {one.period()}")
    yield _inert(one.subject())


def _size(text: str) -> int:
    return len(text.encode())


def _truncated(text: str, bytes_max: int) -> str:
    return text if _size(text) <= bytes_max else text.encode()[: bytes_max - _size("…")].decode(errors="ignore") + "…"


def _inert(line: str) -> str:
    return _ACTIVE.sub("\\g<0>\u200b", printable(line))
