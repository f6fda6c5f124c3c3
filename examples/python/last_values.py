"""Prints the last payload of each device, and again whenever events arrive.

Run it in the folder that has reports.properties. See `tidegate manual data/python`.
"""

import asyncio

from tidegate import Login, Table


async def main() -> None:
    """Follow the stream until the program is stopped."""
    login = Login.from_properties("reports.properties")
    async with Table("events", core=login.core, login=login, key=lambda event: event.device_id) as last:
        while True:
            for (edge, device), event in last.items():
                print(edge, device, event.payload)
            await last.changed()


asyncio.run(main())
