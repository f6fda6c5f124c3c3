"""Compares the states that a rule lists with those that a sensor sends. It does no I/O.

A state is alarming or normal only if the rule says so, because nothing else tells `dry` from the error code `E01`. The
one exception is a boolean, whose opposite needs no declaration. Any other state is unknown.

A rule that has no normal state at all is incomplete. `tidegate alarms install` refuses a new one, but older ones must
keep working. Their alarms can't clear, so episodes.py replaces the open alarm each time the alarming state returns.
"""

from typing import Any

from tidegate_values.payloads.scalars import is_word, number_of
from tidegate_values.quality import is_about_link, is_placeholder

Raw = bool | int | float | str | None


class States:
    """The settings `state`, `normal` and `momentary` of a rule, or `state` and `off` of a guard."""

    def __init__(self, state: object, normal: object, *, is_momentary: bool = False) -> None:
        self.alarming, self.normal, self._is_momentary = _listed(state), _listed(normal), is_momentary
        self._alarming_keys, normal_keys = _keys_of(self.alarming), _keys_of(self.normal)
        # Beside a code such as 2, the numbers 0 and 1 are codes too.
        has_codes = any(key not in (0, 1) for key in self._alarming_keys | normal_keys if not isinstance(key, str))
        booleans = (number_of(one) for one in self.alarming if is_word(one) or not has_codes)
        self._normal_keys = normal_keys | ({1 - one for one in booleans if one is not None} - self._alarming_keys)

        self.is_incomplete = bool(self.alarming) and not (self._normal_keys or is_momentary)
        self.are_numeric = not any(isinstance(key, str) for key in self._alarming_keys)
        """Whether each alarming state is a number, a boolean, or a word such as `open` that stands for one."""
        self.may_lack_normal = not (self.normal or all(isinstance(one, bool) for one in self.alarming))
        """Whether an unknown state may be the sensor's normal one. Some doors say `close`, and not `closed`."""

    def verdict(self, raw: Raw, number: float | None) -> bool | None:
        """Return whether a value is alarming, or None if it is unknown."""
        if (key := _key(raw, number)) in self._alarming_keys or (isinstance(raw, str) and raw in self.alarming):
            return True
        is_normal = not is_placeholder(raw) if self._is_momentary else raw is not None and key in self._normal_keys
        return False if is_normal else None

    def heeds(self, raw: Raw, number: float | None, *, is_bare: bool) -> bool:
        """Whether a value counts although it is probably no measurement. It does if the rule lists it."""
        verdict = self.verdict(raw, number)
        if is_about_link(raw):  # a bare `offline` may be a last will, which may raise
            return bool(is_bare and number == 0 and verdict) or any(map(is_about_link, self.alarming + self.normal))
        return bool(verdict or (isinstance(raw, str) and _key(raw, number) in _keys_of(self.normal)))

    def describe(self) -> str:
        """List the alarming states."""
        return " or ".join(str(one).lower() if isinstance(one, bool) else str(one) for one in self.alarming)


def problem_of_states(state: object, others: object, name: str) -> str:
    """Say what is wrong with the setting `state`, and with the one named `name` that lists the other states."""
    for given, setting in ((state, "state"), (others, name)):
        if given is not None and not (_listed(given) and all(isinstance(s, str | int | float) for s in _listed(given))):
            return f'needs a text, a number or a boolean as its {setting}, or a list such as ["open", "jammed"]'
    if others is not None and state is None:
        return f"has {name}, which belongs to a state"
    if both := [one for one in _listed(others) if _key(one, number_of(one)) in _keys_of(_listed(state))]:
        return f"has {both[0]!r} in {name}, but it means the same as one of its states"
    return ""


def _listed(given: Any) -> list[Raw]:
    """Return the states of a setting that takes one or several."""
    return given if isinstance(given, list) else [] if given is None else [given]


def _keys_of(states: list[Raw]) -> set[float | str]:
    return {_key(one, number_of(one)) for one in states}


def _key(raw: Raw, number: float | None) -> float | str:
    """Return what a state is compared by. `true`, `ON` and 1 are the same state."""
    return str(raw).strip().casefold() if number is None else number
