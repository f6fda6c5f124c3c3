"""Defines how many sites a gateway can have. Every limit that grows with the fleet derives from this number."""

from typing import Final

SITES_MAX: Final = 250_000
"""The most sites in one gateway. A further one is refused when it is added, or when it joins."""

SITES_TRACKED_MAX: Final = SITES_MAX + SITES_MAX // 100
"""The size of a table of all sites. Bridges that admit sites at the same moment can exceed `SITES_MAX` by a few.

Sites that don't join are admitted without being counted. If they exceed this number, `status` reports that.
"""

SITES_MAX_HINT: Final = "remove unused sites with `tidegate site remove SITE`, or set up a second gateway"


def describe_full(what: str, sites: int) -> str:
    """Say why sites are refused. `what` is the refusal, such as `plant-7 can't join`."""
    return f"{what}, because a gateway can have at most {SITES_MAX:,} sites, and this one has {sites:,}"
