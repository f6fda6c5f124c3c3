"""Decides whether a word that varies among a list's records is a state of one sensor, and so not their name."""

import re
from collections.abc import Collection, Sequence
from typing import Any, Final

from tidegate_values.payloads.keys import spelling_of
from tidegate_values.payloads.scalars import is_word, number_of

_STATE_KEY: Final = re.compile(r"(?:state|status|mode|event|alarm|alert|action)$")
_STATE_WORD: Final = re.compile(
    r"wet|dry|(?:no)?(?:leak|leakage|motion|alarm)|normal|ok|alert|fault|error|close|opened|triggered|clear|cleared"
    r"|idle|running|stopped|occupied|vacant|(?:un)?locked|(?:in)?active|detected|pressed|released"
)


def is_state(key: str, readings: Sequence[dict[str, Any]], beside: Collection[str]) -> bool:
    """Judge a key of records that all have different times. `readings` are their members without times and names.

    A name needs something to name, so a word that stands alone is a state. Beside other members, the key or the words
    must be those of a state, or the records must repeat the fields `beside` their list, as a history does.
    """
    keys = {name for one in readings for name in one}
    words = [one[key] for one in readings if key in one]
    if not all(isinstance(word, str | bool | None) for word in words):
        return False
    if keys == {key} or keys.issubset(beside) or _STATE_KEY.search(spelling_of(key)):
        return True
    # A psychrometer has a wet and a dry bulb.
    return "bulb" not in spelling_of(key) and any(_is_state_word(word) for word in words)


def _is_state_word(word: object) -> bool:
    is_boolean = is_word(word) and number_of(word) is not None
    return is_boolean or (isinstance(word, str) and _STATE_WORD.fullmatch(spelling_of(word)) is not None)
