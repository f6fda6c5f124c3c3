"""Says what a rule about states lacks, and which line completes it. It does no I/O.

states.py defines when a rule is incomplete. The line is only advice: the operator knows which words are normal.
"""

import json
from collections import Counter
from collections.abc import Iterator
from typing import Final

from tidegate_alarms.plan import quoted
from tidegate_alarms.rules import GuardRule, Rule
from tidegate_alarms.states import Raw
from tidegate_alarms.wording import listing

_WORDS_MAX: Final = 8


def incomplete_parts(rule: Rule) -> Iterator[Rule]:
    """Yield the rule if it lacks `normal`, and its guard if that lacks `off`."""
    return (one for one in (rule, rule.guard_rule) if one and one.states.is_incomplete)


def missing_key(part: Rule) -> str:
    """Return the key that completes a rule or a guard."""
    return "off" if isinstance(part, GuardRule) else "normal"


def problem(part: Rule) -> str:
    """Say what is wrong with an incomplete rule or guard."""
    if isinstance(part, GuardRule):
        return f"The rule {part.name!r} lacks `off` in its `while`, so no word turns its guard off."
    return f"The rule {part.name!r} lacks `normal`, so no word clears its alarms."


def words_seen(part: Rule, words: Counter[Raw], *, with_counts: bool) -> str:
    """List the words that an incomplete rule or guard does not know."""
    if not words:
        return f"It has seen no word other than {part.states.describe()}."
    shown = [quoted(word) + (f" ({count:,})" if with_counts else "") for word, count in words.most_common(_WORDS_MAX)]
    return f"Besides {part.states.describe()}, it has seen {listing(shown, len(words))}."


def remedy(part: Rule, words: Counter[Raw]) -> str:
    """Propose the line to add. It has only the commonest word, and none like `E01`, because it may be pasted unread."""
    plain = (word for word, _ in words.most_common() if not (isinstance(word, str) and _is_like_code(word)))
    line = f"`{missing_key(part)} = {json.dumps([next(plain, '...')], ensure_ascii=False)}`"
    if isinstance(part, GuardRule):
        return f"Add {line} to its `while`, with each word under which the rule does not apply, and no error code."
    return (
        f"Add {line} to the rule, with each word that means all is well, and no error code. "
        "If the rule is about an event, such as a button's press, add `momentary = true` instead."
    )


def _is_like_code(word: str) -> bool:
    return any(map(str.isdigit, word)) and any(map(str.isalpha, word))
