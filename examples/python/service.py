"""Prints events as they arrive, and continues at its group's last commit after a restart.

Run it in the folder that has reports.properties. See `tidegate manual data/python`.
"""

import asyncio

from tidegate import Consumer, Login


async def main() -> None:
    """Read until the program is stopped."""
    login = Login.from_properties("reports.properties")
    async with Consumer("events", core=login.core, login=login, group="reports", auto_commit=True) as consumer:
        async for event in consumer:
            print(event.device_id, event.payload)


asyncio.run(main())
