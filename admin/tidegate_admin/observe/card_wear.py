"""Describes an SD card's expected life, and how to extend it."""

from typing import Final

from tidegate_wire.uplink.card_life import card_life_years

_YEARS_WANTED: Final = 5


def describe_life(years: float) -> str:
    """Return a life such as `about 4 months`."""
    if years > 100:
        return "more than 100 years"
    if years >= 1:
        return f"about {years:.1f} years"
    return f"about {12 * years:.0f} months" if 12 * years >= 2 else f"about {max(2, 365 * years):.0f} days"


def wear_remedy(card_bytes: int, *, budget_gb_day: float) -> str:
    """Return what an operator can do about a card that wears too fast. A budget of 0 means none."""
    suitable_gb_day = (card_life_years(1e9, card_bytes) or 0) / _YEARS_WANTED
    if 0 < budget_gb_day <= suitable_gb_day:
        limit = "raise commit_interval_ms_max"
    else:
        limit = f"set disk_write_budget_gb_day = {suitable_gb_day:.2g}"
    return f"use an SSD or a larger card, publish fast readings at QoS 0, or {limit}, which delays PUBACKs"
