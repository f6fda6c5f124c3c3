"""Defines the kinds of value that several tables of the settings have: durations, lists of names, and labels."""

from typing import Annotated, Any

from pydantic import AfterValidator, BeforeValidator

from tidegate.errors import ConfigError
from tidegate_admin.fleet.sites.labels import Selector
from tidegate_admin.units import parse_duration_ms
from tidegate_runtime.desired.scope import Match


def duration_ms(text: str | None) -> int:
    """Return the length of a `Duration`, or 0 if it is unset."""
    return 0 if text is None or text in ("0s", "0m") else parse_duration_ms(text, "")


def _checked_duration(given: object) -> object:
    try:
        if isinstance(given, str) and duration_ms(given) >= 0:
            return given
    except ConfigError:
        pass
    raise ValueError(
        f'{given!r} is not a duration: write a number and a unit in quotes, such as "90s", "10m" or "1d12h"'
    )


def sites_with(names: tuple[str, ...], labels: dict[str, Any]) -> Match:
    """Return the sites that the settings `sites` and `labels` choose."""
    return Match(frozenset(names), Selector.from_table(labels).values if labels else {})


def _checked_labels(labels: dict[str, Any]) -> dict[str, Any]:
    try:
        sites_with((), labels)
    except ConfigError as error:
        raise ValueError(str(error)) from error
    return labels


LabelTable = Annotated[dict[str, Any], AfterValidator(_checked_labels)]
Duration = Annotated[str, BeforeValidator(_checked_duration)]
Texts = Annotated[tuple[str, ...], BeforeValidator(lambda given: [given] if isinstance(given, str) else given)]
