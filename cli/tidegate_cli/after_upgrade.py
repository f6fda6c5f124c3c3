"""Restarts a machine's services on a new version. The Debian packages run it whenever they are installed."""

import asyncio
import sys

import typer

from tidegate_admin.install.upgrade import upgrade_services
from tidegate_wire.errors import TidegateError


async def _report_progress() -> None:
    async for line in upgrade_services():
        typer.echo(line)


if __name__ == "__main__":
    try:
        asyncio.run(_report_progress())
    except TidegateError as error:
        sys.exit(f"error: {error}\nhint: {error.hint}")
