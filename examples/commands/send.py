"""Sends a command to one valve, and then one to all devices of its site.

Run it in the folder that has control.properties. See `tidegate manual sites/command-programs`.
"""

import asyncio

from tidegate import Gateway, Login


async def main() -> None:
    """Send both commands, and print their outcomes."""
    login = Login.from_properties("control.properties")
    async with Gateway(login.core, login=login) as gateway:
        outcome = await gateway.command("plant-7", "valve-3", {"open": False})
        print(outcome.status)

        sent = await gateway.send(["plant-7"], "*", "report")
        async for outcome in sent.outcomes(timeout_s=60):
            print(outcome.edge, outcome.device, outcome.status)


asyncio.run(main())
