"""Counts the values that rules about states have seen, for `tidegate alarms try`. It does no I/O."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import product
from typing import Final

from tidegate_alarms.memory import key_of
from tidegate_alarms.plan import quoted
from tidegate_alarms.rules import Rule
from tidegate_alarms.series import Series
from tidegate_values.payloads import Value

_WORDS_MAX: Final = 30
"""The most different values with one verdict."""
_OF_GUARD: Final = ("its guard holds in", "its guard does not hold in", "its guard is unknown in")


class WordsSeen:
    """How often each rule has seen each value, by its verdict."""

    def __init__(self) -> None:
        self._counts: defaultdict[tuple[str, bool | None], Counter[str]] = defaultdict(Counter)

    def take(self, grouped: Mapping[Series, Sequence[Value]]) -> None:
        """Take the values of one message."""
        for series, values in grouped.items():
            for rule, value in product(series.plan.states, values):
                sample, _ = series.plan.sample_of(value, series.past)
                _, raw, number, flaw, _ = sample
                is_judged = not flaw or (sample.is_usable and rule.heeds(raw, number))
                counts = self._counts[
                    key_of(rule), rule.is_alarming(raw, number, is_raised=False) if is_judged else None
                ]
                counts[word if (word := quoted(raw)) in counts or len(counts) < _WORDS_MAX else "others"] += 1

    def describe(self, rule: Rule) -> Iterator[str]:
        """Yield a line for each verdict of a rule and of its guard."""
        others = "taken for normal" if rule.normal is None else "normal"
        for own, headings in ((rule, ("alarming", others, "not judged")), (rule.guard_rule, _OF_GUARD)):
            for verdict, heading in zip((True, False, None), headings, strict=True):
                if own and (counts := self._counts.get((key_of(own), verdict))):
                    yield f"{heading}: {', '.join(f'{word} ({count:,})' for word, count in counts.most_common())}"
