"""Counts the values that rules about states have seen, for `alarms try` and `alarms install`. It does no I/O."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import product
from typing import Final

from tidegate_alarms.memory import key_of
from tidegate_alarms.plan import quoted
from tidegate_alarms.rules import Rule
from tidegate_alarms.series import Series
from tidegate_alarms.states import Raw
from tidegate_values.payloads import Value

_WORDS_MAX: Final = 30
"""The most different values with one verdict."""
_OF_GUARD: Final = ("its guard holds in", "its guard does not hold in", "its guard is unknown in")


class WordsSeen:
    """How often each rule has seen each value, by its verdict."""

    def __init__(self) -> None:
        self._counts: defaultdict[tuple[str, bool | None], Counter[str]] = defaultdict(Counter)
        self._unknown: defaultdict[str, Counter[Raw]] = defaultdict(Counter)

    def take(self, grouped: Mapping[Series, Sequence[Value]]) -> None:
        """Take the values of one message."""
        for series, values in grouped.items():
            for rule, value in product(series.plan.states, values):
                sample, _ = series.plan.sample_of(value, series.past)
                _, raw, number, flaw, _ = sample
                is_judged = not flaw or (sample.is_usable and rule.heeds(raw, number))
                verdict = rule.states.verdict(raw, number) if is_judged else None
                counts, unknown = self._counts[key_of(rule), verdict], self._unknown[key_of(rule)]
                if verdict is None and not flaw and (raw in unknown or len(unknown) < _WORDS_MAX):
                    unknown[raw] += 1
                counts[word if (word := quoted(raw)) in counts or len(counts) < _WORDS_MAX else "others"] += 1

    def unknown(self, rule: Rule) -> Counter[Raw] | None:
        """Return the usable states that a rule or a guard does not list, or None if it has seen no value at all."""
        return self._unknown.get(key_of(rule))

    def describe(self, rule: Rule) -> Iterator[str]:
        """Yield a line for each verdict of a rule and of its guard."""
        for own, headings in ((rule, ("alarming", "normal", "not judged")), (rule.guard_rule, _OF_GUARD)):
            for verdict, heading in zip((True, False, None), headings, strict=True):
                if own and (counts := self._counts.get((key_of(own), verdict))):
                    yield f"{heading}: {', '.join(f'{word} ({count:,})' for word, count in counts.most_common())}"
