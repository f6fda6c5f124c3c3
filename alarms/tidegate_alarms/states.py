"""Compares the states that a rule lists with those that a sensor sends. It does no I/O."""

from typing import Any

from tidegate_values.payloads.scalars import number_of

Raw = bool | int | float | str | None


def problem_of_states(state: object, others: object, name: str) -> str:
    """Say what is wrong with the setting `state`, and with the one named `name` that lists the other states."""
    for given, setting in ((state, "state"), (others, name)):
        if given is not None and not (listed(given) and all(isinstance(s, str | int | float) for s in listed(given))):
            return f'needs a text, a number or a boolean as its {setting}, or a list such as ["open", "jammed"]'
    if others is not None and state is None:
        return f"has {name}, which belongs to a state"
    if both := [one for one in listed(others) if state_key(one, number_of(one)) in keys_of(listed(state))]:
        return f"has {both[0]!r} in {name}, but it means the same as one of its states"
    return ""


def listed(given: Any) -> list[Raw]:
    """Return the states of a setting that takes one or several."""
    return given if isinstance(given, list) else [] if given is None else [given]


def keys_of(states: list[Raw]) -> set[float | str]:
    """Return what these states are compared by."""
    return {state_key(one, number_of(one)) for one in states}


def kinds_of(raw: Raw, number: float | None) -> tuple[str, ...]:
    """A boolean is a number. A word that stands for one, such as `open`, is of both kinds."""
    if number is None:
        return ("word",)
    word = raw.strip().lower() if isinstance(raw, str) else ""
    return ("word", "number") if word.isalpha() and word not in ("true", "false") else ("number",)


def state_key(raw: Raw, number: float | None) -> float | str:
    """`true`, `ON` and 1 are the same state."""
    return str(raw).strip().casefold() if number is None else number
