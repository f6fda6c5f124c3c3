"""Prints the time up to which the core has each site's events, without reading the events.

Run it in the folder that has reports.properties. See `tidegate manual data/completeness`.
"""

import asyncio

from tidegate import CompletenessTracker, Login


async def main() -> None:
    """Print one line for each site."""
    login = Login.from_properties("reports.properties")
    async with CompletenessTracker("events", core=login.core, login=login) as tracker:
        for site, time in (await tracker.complete_up_to()).items():
            if time is None:
                print(f"nothing is certain yet for {site}")
            else:
                print(f"the core has all that {site} received before {time}")


asyncio.run(main())
